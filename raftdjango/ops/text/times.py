"""Reads times as people type or paste them, and writes them so that they can be typed again."""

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
from raftdjango.ops.text.time_formats import Written, read_as_admin, read_time

if TYPE_CHECKING:
    from collections.abc import Callable
    from datetime import tzinfo

_UNITS_S = {
    **dict.fromkeys(("s", "sec", "secs", "second", "seconds"), 1),
    **dict.fromkeys(("m", "min", "mins", "minute", "minutes"), 60),
    **dict.fromkeys(("h", "hr", "hrs", "hour", "hours"), 3600),
    **dict.fromkeys(("d", "day", "days"), 86_400),
    **dict.fromkeys(("w", "week", "weeks"), 604_800),
}
_AMOUNT = r"(\d+(?:\.\d+)?|an?\b) ?([a-z]+) ?"
_AGO = re.compile(rf"(?:{_AMOUNT})+ ago", re.ASCII)
_UNIX = re.compile(r"@\d{1,12}(?:\.\d{1,9})?", re.ASCII)
_OFFSET = re.compile(r"(?:utc|gmt)?([+-])(\d\d|\d(?!\d))(?::?([0-5]\d))?", re.ASCII | re.IGNORECASE)
_MACHINE_LOG = re.compile(
    r"\[?(?:\w+\.? \d\d?|\d{4}/\d\d/\d\d|\w+ \w+ \d\d?) \d\d:\d\d:\d\d(?:\.\d+)?(?: \d{4})?]?"
)
"""The times of journalctl, and of the error logs of nginx and Apache. They do not say that they are
in the machine's zone."""
_NO_HALF = re.compile(r" \d{4} (?:0\d|1[0-2]):\d\d:\d\d  \S")
"""In a few locales, such as id_ID, `date` has twelve hours and nothing for a.m. and p.m."""
MACHINE_ZONE = Path("/etc/localtime")
_INDEX = re.compile(r"\d{1,18}|\d{1,3}(,\d{3}){1,5}", re.ASCII)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_MILLISECOND = timedelta(milliseconds=1)


def parse_index(text: str) -> int | None:
    """Return the log index that the text is, or None if it is no whole number."""
    return int(text.replace(",", "")) if _INDEX.fullmatch(text.strip()) else None


def parse_time(text: str, now_ms: int) -> int:
    """Return the time in milliseconds since 1970. Refuse one that is unclear or yet to come."""
    lacks_half, text = _NO_HALF.search(text), " ".join(text.split())
    try:
        if lacks_half:
            raise ValueError(text)
        time_ms = _parse(text, now_ms)
        shown = format_time(time_ms)
    except (ValueError, OverflowError, OSError, ZoneInfoNotFoundError) as error:
        raise OperationAborted(
            gettext(
                '"%(text)s" is not understood as a time. Write it like 14:02, 14:02:59, "yesterday '
                '23:50", "2026-12-26 14:02", 2026-12-26T14:02+01:00 or "10 minutes ago", '
                "or paste only the time from the admin or a log."
            )
            % {"text": text}
        ) from error
    if time_ms > now_ms:
        raise OperationAborted(
            gettext(
                '"%(text)s" is %(time)s, which is yet to come: it is %(now)s now. Add the day or '
                'the time zone that you mean, as in "yesterday 23:50" or "14:02 Europe/Berlin".'
            )
            % {"text": text, "time": shown, "now": format_time(now_ms - now_ms % 1000)}
        )
    return time_ms


def local_time(time_ms: int) -> datetime:
    """Return a time in the project's time zone."""
    return (_EPOCH + time_ms * _MILLISECOND).astimezone(_project_zone())


def format_time(time_ms: int) -> str:
    """Return a time in the project's time zone, such as "2026-12-26 14:02:00+01:00"."""
    return local_time(time_ms).isoformat(" ", "milliseconds" if time_ms % 1000 else "seconds")


def _project_zone() -> tzinfo | None:
    """Return the zone of `TIME_ZONE`. To `datetime`, None means that of the operating system."""
    return ZoneInfo(settings.TIME_ZONE) if settings.TIME_ZONE else None


def _machine_zone() -> tzinfo:
    """Return the zone of this machine's other programs. Django sets `TZ` for its own process."""
    try:
        with MACHINE_ZONE.open("rb") as file:
            return ZoneInfo.from_file(file)
    except (OSError, ValueError):
        return UTC


def _ms(moment: datetime) -> int:
    return (moment.astimezone(UTC) - _EPOCH) // _MILLISECOND


def _parse(text: str, now_ms: int) -> int:
    lower = text.lower()
    if lower == "now":
        return now_ms
    if _UNIX.fullmatch(text):
        return int(Decimal(text[1:]) * 1000)
    if _AGO.fullmatch(lower):
        amounts = re.findall(_AMOUNT, lower.removesuffix(" ago"))
        if all(unit in _UNITS_S for _, unit in amounts):
            seconds = sum(float(n if n[0] != "a" else 1) * _UNITS_S[unit] for n, unit in amounts)
            return now_ms - round(1000 * seconds)
    zones = [_project_zone(), *([_machine_zone()] if _MACHINE_LOG.fullmatch(text) else [])]
    try:
        found = _moments(read_time(text, local_time(now_ms).date()), zones, now_ms)
    except ValueError:
        found = _moments(read_as_admin(text), zones, now_ms)
    return _only_one(text, found, now_ms)


def _only_one(text: str, found: list[list[datetime]], now_ms: int) -> int:
    """Return the moment on which all readings agree, or else refuse the text."""
    if not all(found):
        raise OperationAborted(
            gettext(
                'There was no "%(text)s": the clocks were put forward then. Name an earlier or a '
                "later time."
            )
            % {"text": text}
        )
    # A repeated hour is clear until it is repeated. Other readings count even if they are yet to
    # come: who mistypes today's time must not get a day of another month.
    moments = {
        _ms(each): each
        for times in reversed(found)
        for each in times
        if each is times[0] or _ms(each) <= now_ms
    }
    if len(moments) == 1 or min(moments) > now_ms:
        return min(moments)
    shown = [f'"{moments[ms].isoformat(" ")}"' for ms in sorted(moments)]
    if len(found) == 1:
        message = gettext(
            '"%(text)s" happened twice, since the clocks were put back. Write %(first)s for the '
            "first time, or %(others)s for the second."
        )
    elif _MACHINE_LOG.fullmatch(text):
        message = gettext(
            '"%(text)s" may be %(first)s or %(others)s, since the logs of this machine have another '
            "time zone than TIME_ZONE. Write the one that you mean."
        )
    else:
        message = gettext('"%(text)s" may be %(first)s or %(others)s. Write the one that you mean.')
    raise OperationAborted(
        message % {"text": text, "first": shown[0], "others": gettext(" or ").join(shown[1:])}
    )


def _moments(written: Written, zones: list[tzinfo | None], now_ms: int) -> list[list[datetime]]:
    """Return the times of each reading in each zone. Raise `ValueError` if there is no reading."""
    found: list[list[datetime]] = []
    name = written.zone
    for day, clock in written.readings:
        times = partial(_times, day, clock, now_ms=now_ms)
        if not name:
            found += map(times, zones)
        elif own := [each for each in times(zones[0]) if each.tzname() == name.upper()]:
            found.append(own)
        elif zone := _zone(name):
            found.append(times(zone))
        else:
            found += _abbreviated(name.upper(), times)
    if not found:
        raise ValueError(written)
    return found


def _zone(name: str) -> tzinfo | None:
    """Return the zone of an offset or a full name, and None for an abbreviation."""
    if name.upper() in {"Z", "UT", "UTC", "GMT"}:
        return UTC
    if offset := _OFFSET.fullmatch(name):
        length = timedelta(hours=int(offset[2]), minutes=int(offset[3] or 0))
        if offset[1] == "-" and (
            length > timedelta(hours=12) or offset[3] not in {None, "00", "30"}
        ):
            raise ValueError(name)  # No place has such an offset: 14:02-14:05 is a span of time.
        return timezone(-length if offset[1] == "-" else length)
    # The zone "CET" has summer time, which the abbreviation has not.
    return ZoneInfo(name) if "/" in name else None


def _abbreviated(name: str, times: Callable[[tzinfo], list[datetime]]) -> list[list[datetime]]:
    """Return the times in all zones that have an abbreviation, if any has it on that day."""
    exact, loose = [], []
    for zone in _all_zones():
        found = times(zone)
        if named := [each for each in found if each.tzname() == name]:
            exact.append(named)
        elif found and name == _winter_name(found[0]):
            loose.append(found)  # People also write EST in summer, and mean New York's clocks.
    return exact and exact + loose


def _winter_name(moment: datetime) -> str | None:
    """Return what the moment's zone is called while it has no summer time."""
    seasons = [moment.replace(month=month, day=1) for month in (1, 7)]
    return min(seasons, key=lambda each: each.utcoffset() or timedelta()).tzname()


@cache
def _all_zones() -> list[ZoneInfo]:
    return [ZoneInfo(name) for name in sorted(available_timezones())]


def _times(day: date | int, clock: time, zone: tzinfo | None, now_ms: int) -> list[datetime]:
    """Return the times at which the zone's clocks show this: one, or none or two at a change."""
    if isinstance(day, int):
        day = local_time(now_ms).astimezone(zone).date() - timedelta(days=day)
    shown = datetime.combine(day, clock)
    instants = {shown.replace(tzinfo=zone, fold=fold).astimezone(UTC) for fold in (0, 1)}
    times = [each.astimezone(zone) for each in sorted(instants)]
    return [each for each in times if each.replace(tzinfo=None) == shown]
