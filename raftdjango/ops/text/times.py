"""Parses times entered by the operator, and formats times in a form that the parser accepts."""

from __future__ import annotations

import re
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError, available_timezones

from django.conf import settings
from django.utils.translation import gettext

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.text.time_formats import ParsedTime, parse_admin_format, parse_common_formats

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import tzinfo

_SECONDS_BY_UNIT = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 604_800),
}
_AMOUNT = r"(\d+(?:\.\d+)?|an?\b) ?([a-z]+) ?"
_RELATIVE_TIME = re.compile(rf"(?:{_AMOUNT})+ ago", re.ASCII)
_CAPITAL_M = re.compile(r"M(?![A-Za-z])")
"""As a unit, "M" is a month in systemd and a minute elsewhere, so it is not accepted."""
_UNIX_TIME = re.compile(r"@\d{1,12}(?:\.\d{1,9})?", re.ASCII)
_OFFSET = re.compile(r"(?:utc|gmt)?([+-])(\d\d|\d(?!\d))(?::?([0-5]\d))?", re.ASCII | re.IGNORECASE)
_SYSTEM_LOG_TIME = re.compile(
    r"\[?(?:\w+\.? \d\d?|\d{4}/\d\d/\d\d|\w+ \w+ \d\d?) \d\d:\d\d:\d\d(?:\.\d+)?(?: \d{4})?]?"
)
"""Matches timestamps from journalctl and from the nginx and Apache error logs.

These timestamps do not include a time zone. They use the system time zone, which may differ from
`TIME_ZONE`.
"""
_MISSING_AM_PM = re.compile(r" \d{4} (?:0\d|1[0-2]):\d\d:\d\d  \S")
"""Matches the output of `date` in locales such as id_ID, which use a 12-hour clock but have no
a.m. or p.m. marker. Such a time is ambiguous."""
MACHINE_ZONE = Path("/etc/localtime")
_INDEX = re.compile(r"\d{1,18}|\d{1,3}(,\d{3}){1,5}", re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def parse_index(text: str) -> int | None:
    """Parse a log index. Return None if the text is not a whole number."""
    return int(text.replace(",", "")) if _INDEX.fullmatch(text.strip()) else None


def is_system_log_time(text: str) -> bool:
    """Return whether the meaning of a time depends on the system's time zone."""
    return bool(_SYSTEM_LOG_TIME.fullmatch(" ".join(text.split())))


def parse_time(text: str, now_ms: int) -> int:
    """Parse a time and return it in milliseconds since the Unix epoch.

    Raise `OperationAborted` if the time is invalid, ambiguous or in the future.
    """
    # This pattern relies on a double space, so it must be checked before whitespace is collapsed.
    is_missing_am_pm = _MISSING_AM_PM.search(text)
    text = " ".join(text.split())
    try:
        if is_missing_am_pm:
            raise ValueError(text)
        time_ms = _parse(text, now_ms)
        formatted = format_time(time_ms)
    except (ValueError, OverflowError, OSError, ZoneInfoNotFoundError) as error:
        raise OperationAborted(
            gettext(
                '"%(text)s" is not a recognized time. Use a format such as 14:02, 14:02:59, '
                '"yesterday 23:50", "2026-12-26 14:02", 2026-12-26T14:02+01:00 or '
                '"10 minutes ago". You can also paste a timestamp from the admin or from a log, '
                "without the surrounding text."
            )
            % {"text": text}
        ) from error
    if time_ms > now_ms:
        raise OperationAborted(
            gettext(
                '"%(text)s" means %(time)s, which is in the future. The current time is %(now)s. '
                'Add a day or a time zone, for example "yesterday 23:50" or "14:02 Europe/Berlin".'
            )
            % {"text": text, "time": formatted, "now": format_time(now_ms - now_ms % 1000)}
        )
    return time_ms


def local_time(time_ms: int) -> datetime:
    """Convert a Unix time in milliseconds to a datetime in the project's time zone."""
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(_project_zone())


def format_time(time_ms: int) -> str:
    """Format a time in the project's time zone, for example "2026-12-26 14:02:00+01:00"."""
    return local_time(time_ms).isoformat(" ", "milliseconds" if time_ms % 1000 else "seconds")


def explain_time(time_ms: int) -> str:
    """Format a time with the name of its zone, and add this computer's local time if it differs."""
    moment = local_time(time_ms)
    text = f"{format_time(time_ms)} in the site's time zone ({moment.tzinfo})"
    own = moment.astimezone(_machine_zone())
    if own.utcoffset() != moment.utcoffset():
        text += f", which is {own.isoformat(' ', 'seconds')} on this computer"
    return text


def _project_zone() -> tzinfo | None:
    """Return the zone set by `TIME_ZONE`, or None to make `datetime` use the system zone."""
    return ZoneInfo(settings.TIME_ZONE) if settings.TIME_ZONE else None


def _machine_zone() -> tzinfo:
    """Return the time zone that other programs on this machine use.

    The zone is read from a file because Django overrides `TZ` in its own process.
    """
    try:
        with MACHINE_ZONE.open("rb") as file:
            return ZoneInfo.from_file(file)
    except (OSError, ValueError):
        return UTC


def _to_unix_ms(value: datetime) -> int:
    return (value.astimezone(UTC) - _EPOCH) // _MILLISECOND


def _parse(text: str, now_ms: int) -> int:
    if text.lower() == "now":
        return now_ms
    if _UNIX_TIME.fullmatch(text):
        return int(Decimal(text[1:]) * 1000)
    seconds_ago = _parse_seconds_ago(text)
    if seconds_ago is not None:
        return now_ms - round(1000 * seconds_ago)
    zones = [_project_zone()]
    if is_system_log_time(text):
        zones.append(_machine_zone())
    try:
        parsed = parse_common_formats(text, local_time(now_ms).date())
        interpretations = _apply_zones(parsed, zones, now_ms)
    except ValueError:
        interpretations = _apply_zones(parse_admin_format(text), zones, now_ms)
    return _unique_time_ms(text, interpretations, now_ms)


def _parse_seconds_ago(text: str) -> float | None:
    """Convert a relative time such as "1h 30m ago" to seconds. Return None for other input."""
    if _CAPITAL_M.search(text):
        return None
    text = text.lower()
    if not _RELATIVE_TIME.fullmatch(text):
        return None
    amounts = re.findall(_AMOUNT, text.removesuffix(" ago"))
    if not all(unit in _SECONDS_BY_UNIT for _, unit in amounts):
        return None
    return sum(
        (1.0 if amount.startswith("a") else float(amount)) * _SECONDS_BY_UNIT[unit]
        for amount, unit in amounts
    )


def _unique_time_ms(text: str, interpretations: list[list[datetime]], now_ms: int) -> int:
    """Return the time on which all interpretations agree, or raise `OperationAborted`.

    If every possible time is in the future, return the earliest, which the caller then rejects.
    """
    if not all(interpretations):
        raise OperationAborted(
            gettext(
                'The time "%(text)s" does not exist, because it was skipped when the clocks were '
                "set forward. Specify an earlier or later time."
            )
            % {"text": text}
        )
    # When the clocks are set back, a repeated time is unambiguous until its second occurrence. All
    # other interpretations count even if they are in the future. Otherwise, a typo in today's time
    # could silently select a day in another month.
    times_by_ms = {
        _to_unix_ms(occurrence): occurrence
        for occurrences in reversed(interpretations)
        for occurrence in occurrences
        if occurrence is occurrences[0] or _to_unix_ms(occurrence) <= now_ms
    }
    if len(times_by_ms) == 1 or min(times_by_ms) > now_ms:
        return min(times_by_ms)
    times = [times_by_ms[time_ms] for time_ms in sorted(times_by_ms)]
    raise _ambiguity_error(text, times, is_repeated_hour=len(interpretations) == 1)


def _ambiguity_error(
    text: str, times: list[datetime], *, is_repeated_hour: bool
) -> OperationAborted:
    if is_repeated_hour:
        message = gettext(
            'The time "%(text)s" occurred twice because the clocks were set back. Use %(first)s '
            "for the first occurrence or %(others)s for the second."
        )
    elif is_system_log_time(text):
        message = gettext(
            '"%(text)s" could mean %(first)s or %(others)s, because the logs on this machine use a '
            "different time zone from TIME_ZONE. Specify which time you mean."
        )
    else:
        message = gettext(
            '"%(text)s" could mean %(first)s or %(others)s. Specify which time you mean.'
        )
    first, *others = [f'"{value.isoformat(" ")}"' for value in times]
    return OperationAborted(
        message % {"text": text, "first": first, "others": gettext(" or ").join(others)}
    )


def _apply_zones(
    parsed: ParsedTime, default_zones: list[tzinfo | None], now_ms: int
) -> list[list[datetime]]:
    """Return the occurrences of each candidate time in each possible time zone.

    The first of `default_zones` must be the project's zone. Raise `ValueError` if there is no
    interpretation.
    """
    interpretations: list[list[datetime]] = []
    for day, time_of_day in parsed.candidates:
        occurrences_in = partial(_occurrences, day, time_of_day, now_ms=now_ms)
        if parsed.zone:
            interpretations += _apply_named_zone(parsed.zone, default_zones[0], occurrences_in)
        else:
            interpretations += map(occurrences_in, default_zones)
    if not interpretations:
        raise ValueError(parsed)
    return interpretations


def _apply_named_zone(
    name: str,
    project_zone: tzinfo | None,
    occurrences_in: Callable[[tzinfo | None], list[datetime]],
) -> list[list[datetime]]:
    """Return the occurrences in each zone that `name` could mean. Prefer the project's zone."""
    abbreviation = name.upper()
    in_project_zone = [
        value for value in occurrences_in(project_zone) if value.tzname() == abbreviation
    ]
    if in_project_zone:
        return [in_project_zone]
    if zone := _parse_zone(name):
        return [occurrences_in(zone)]
    return _apply_abbreviation(abbreviation, occurrences_in)


def _parse_zone(name: str) -> tzinfo | None:
    """Return the time zone for a UTC offset or a full zone name, or None for an abbreviation."""
    if name.upper() in {"Z", "UT", "UTC", "GMT"}:
        return UTC
    if match := _OFFSET.fullmatch(name):
        sign, hours, minutes = match.groups()
        offset = timedelta(hours=int(hours), minutes=int(minutes or 0))
        if sign == "+":
            return timezone(offset)
        if offset > timedelta(hours=12) or minutes not in {None, "00", "30"}:
            # No time zone has such an offset. The text is probably a range, like "14:02-14:05".
            raise ValueError(name)
        return timezone(-offset)
    # Don't pass abbreviations to ZoneInfo. The zone named "CET" observes daylight saving time,
    # whereas the abbreviation denotes a fixed offset.
    return ZoneInfo(name) if "/" in name else None


def _apply_abbreviation(
    abbreviation: str, occurrences_in: Callable[[tzinfo], list[datetime]]
) -> list[list[datetime]]:
    """Return the occurrences in every time zone that an abbreviation could refer to.

    Return an empty list if no zone uses the abbreviation on the date being parsed.
    """
    exact_matches = []
    loose_matches = []
    for zone in _all_zones():
        occurrences = occurrences_in(zone)
        if matching := [value for value in occurrences if value.tzname() == abbreviation]:
            exact_matches.append(matching)
        elif occurrences and abbreviation == _standard_time_name(occurrences[0]):
            # For example, people often write "EST" in summer when they mean New York time.
            loose_matches.append(occurrences)
    if not exact_matches:
        return []
    return exact_matches + loose_matches


def _standard_time_name(value: datetime) -> str | None:
    """Return the abbreviation that a datetime's zone uses outside daylight saving time."""
    seasons = [value.replace(month=month, day=1) for month in (1, 7)]
    return min(seasons, key=lambda season: season.utcoffset() or timedelta()).tzname()


@cache
def _all_zones() -> list[ZoneInfo]:
    return [ZoneInfo(name) for name in sorted(available_timezones())]


def _occurrences(
    day: date | int, time_of_day: time, zone: tzinfo | None, now_ms: int
) -> list[datetime]:
    """Return the instants at which this wall-clock time occurs in a time zone.

    There is normally exactly one instant, but a daylight saving time transition can skip or repeat
    a time.
    """
    if isinstance(day, int):
        day = local_time(now_ms).astimezone(zone).date() - timedelta(days=day)
    wall_time = datetime.combine(day, time_of_day)
    instants = {wall_time.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    local_times = [instant.astimezone(zone) for instant in sorted(instants)]
    return [value for value in local_times if value.replace(tzinfo=None) == wall_time]
