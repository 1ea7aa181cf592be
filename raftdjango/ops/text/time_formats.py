"""Finds every date and time that a string could mean. `times.py` then applies the time zone.

Choosing the wrong interpretation could restore a database to the wrong day. This parser therefore
rejects input that contains an unknown word, and returns all interpretations of ambiguous input. The
parsers in dateparser, dateutil and `email.utils` silently pick a single interpretation. The first
two read "03.04.2026" as March 4, and reject "14:02 Europe/Berlin" and the times in access logs.
"""

from __future__ import annotations

import re
import unicodedata
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from functools import cache
from itertools import permutations, product
from typing import TYPE_CHECKING, NamedTuple

from django.conf import global_settings, settings
from django.utils import dates, formats, translation

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

_SUBSTITUTIONS = (
    (r"^(?:date|last-modified): ", ""),
    (r"(\d{4}-\d\d-\d\d|today|yesterday)t(?=\d|$)", r"\1 "),
    (r"(/\d{4}):", r"\1 "),  # 27/Dec/2026:09:05:07
    (r"(\d{4})[年년] ?(\d\d?)[月월] ?(\d\d?)[日일]", r"\1-\2-\3 "),
    (r"(?<=\d)(?:st|nd|rd|th)\b", ""),
    (r"([+-]\d{4}) \([^()\d]*\)$", r"\1"),  # +0100 (CET)
    (r"""[\[\]()"']""", " "),
)
"""Patterns and replacements that simplify the input before parsing."""
_TIME_OF_DAY = re.compile(
    r"(?<![\w:./+-])(?:(?P<word>noon|midnight)\b|(?P<hour>\d\d?)(?=:\d\d| ?[ap]\.? ?m\b)"
    r"(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?(?![\d:])"
    r"(?: ?(?P<half>[ap])\.? ?m\b\.?)?)",
    re.IGNORECASE,
)
_ZONE = re.compile(
    r"(?<![^ ])(?:(?:utc|gmt)?[+-][\d:]+|[a-z_]+/[a-z][\w/+-]*)(?![^ ,])|^[ ,]*[a-z]{1,5}(?![^ ,])",
    re.IGNORECASE,
)
_NUMERIC_DATE = re.compile(r"\d+([./-]) ?\d\d?(?:\1 ?\d+)?")
_FILLER_WORDS = {"at", "on", "of", "um", "uhr", "de", "a", "à", "às", "las", "г", "р"}  # noqa: RUF001
_DAYS_AGO = {"today": 0, "yesterday": 1}


class ParsedTime(NamedTuple):
    """The possible meanings of a time string, before a time zone is applied."""

    candidates: set[tuple[date | int, time]]
    """Pairs of a day and a time of day. The day is a date, or a number of days before today."""
    zone: str | None = None
    """The time zone name, abbreviation or offset given in the text, if any."""


def parse_common_formats(text: str, today: date) -> ParsedTime:
    """Return all interpretations of `text`. The result is empty if the format is not recognized."""
    text = _normalize(text)
    for pattern, replacement in _SUBSTITUTIONS:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE)
    text = text.strip()
    zone = None
    time_of_day = time()
    match = _TIME_OF_DAY.search(text)
    if match:
        time_of_day = _parse_time_of_day(match)
        zone, remainder = _extract_zone(text[match.end() :])
        text = f"{text[: match.start()]} {remainder}"
    days = _parse_days(text.casefold(), today, has_time=bool(match))
    if match and (match["word"] or "").lower() == "midnight" and days == {1}:
        # "Midnight yesterday" could be the start or the end of that day. With a date, "midnight"
        # is unambiguous, because that is how the Django admin displays 00:00.
        days = {0, 1}
    return ParsedTime({(day, time_of_day) for day in days}, zone)


def parse_admin_format(text: str) -> ParsedTime:
    """Return the times that the project's `DATETIME_FORMAT` renders as this text.

    Django cannot parse its display formats, so this function formats every time that can be built
    from the numbers in the text and compares the result with the text.
    """
    text = _normalize(text).casefold()
    candidates: set[tuple[date | int, time]] = set()
    numbers = {int(digits) for digits in re.findall(r"\d{1,4}", text)}
    if len(numbers) > 6:
        return ParsedTime(candidates)
    with translation.override(settings.LANGUAGE_CODE):
        for fields in _datetime_fields(numbers):
            with suppress(ValueError):
                value = datetime(*fields)
                if _normalize(formats.date_format(value, "DATETIME_FORMAT")).casefold() == text:
                    candidates.add((value.date(), value.time()))
    return ParsedTime(candidates)


def _datetime_fields(numbers: set[int]) -> Iterator[tuple[int, int, int, int, int, int]]:
    """Yield each (year, month, day, hour, minute, second) tuple that uses all of `numbers`."""
    small_numbers = {number for number in numbers if number < 60} | {0}
    years = numbers - small_numbers
    hours = {number % 12 + offset for number in small_numbers for offset in (0, 12)}
    has_seconds = re.search(r"(?<!\\)s", formats.get_format("DATETIME_FORMAT"))
    seconds = small_numbers if has_seconds else {0}
    for fields in product(years, range(1, 13), small_numbers, hours, small_numbers, seconds):
        hour_12 = fields[3] % 12 or 12
        if numbers <= {*fields, hour_12}:
            yield fields


def _normalize(text: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", text).split())


def _parse_time_of_day(match: re.Match[str]) -> time:
    if match["word"]:
        return time(12 if match["word"].lower() == "noon" else 0)
    hour = int(match["hour"] or 0)
    minute = int(match["minute"] or 0)
    second = int(match["second"] or 0)
    microsecond = int((match["fraction"] or "").ljust(6, "0")[:6])
    if match["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour %= 12
        if match["half"].lower() == "p":
            hour += 12
    return time(hour, minute, second, microsecond)


def _extract_zone(text: str) -> tuple[str | None, str]:
    """Split the text that follows the time of day into a time zone (or None) and the remainder."""
    match = _ZONE.search(text)
    if not match:
        return None, text
    name = match[0].strip(" ,")
    if _is_date_word(name):
        return None, text
    return name, f"{text[: match.start()]} {text[match.end() :]}"


def _is_date_word(word: str) -> bool:
    """Return whether a word that looks like a time zone abbreviation is part of the date."""
    word = word.lower()
    if word in {"on", "uhr", *_DAYS_AGO}:
        return True
    return any(_match_name(word, names) for names in _month_and_weekday_names("en"))


def _parse_days(text: str, today: date, *, has_time: bool) -> set[date | int]:
    """Return the days that the date portion of the input could refer to."""
    if re.search(r"[^\w ,./-]", text):
        return set()
    words = [word for word in re.findall(r"[^\W\d]+", text) if word not in _FILLER_WORDS]
    numbers = re.findall(r"\d+", text)
    if not numbers:
        return _parse_relative_day(words, has_time=has_time)
    if len(words) > 2:
        return set()
    # On its own, "14.02" could be a time of day rather than a date.
    is_date = has_time or any(len(number) == 4 for number in numbers)
    return _parse_dates(text, words, numbers, today, requires_month_name=not is_date)


def _parse_relative_day(words: list[str], *, has_time: bool) -> set[date | int]:
    if len(words) == 1 and words[0] in _DAYS_AGO:
        return {_DAYS_AGO[words[0]]}
    if has_time and not words:
        return {0}
    return set()


def _parse_dates(
    text: str, words: list[str], numbers: list[str], today: date, *, requires_month_name: bool
) -> set[date | int]:
    """Return the possible dates, trying English, the project's language, and then all languages."""
    # Trying all languages can give several dates. For example, "listopad" is November in Polish
    # but October in Croatian.
    all_languages = [code for code, _ in global_settings.LANGUAGES] if words else []
    for languages in (["en"], [settings.LANGUAGE_CODE], all_languages):
        days: set[date | int] = {
            day
            for month, weekday in _months_and_weekdays(words, languages)
            for day in _dates_from_numbers(text, numbers, month, today)
            if (month or not requires_month_name) and weekday in {None, day.weekday()}
        }
        if days:
            return days
    return set()


def _months_and_weekdays(
    words: list[str], languages: list[str]
) -> set[tuple[int | None, int | None]]:
    """Return the possible (month, weekday) pairs for `words`, which has at most two items."""
    pairs: set[tuple[int | None, int | None]] = set()
    padded_words = [*words, "", ""][:2]
    for language in languages:
        month_names, weekday_names = _month_and_weekday_names(language)
        for month_word, weekday_word in permutations(padded_words):
            months = _match_name(month_word, month_names) if month_word else [None]
            weekdays = _match_name(weekday_word, weekday_names) if weekday_word else [None]
            pairs.update(product(months, weekdays))
    return pairs


def _match_name(word: str, names: Mapping[int, set[str]]) -> list[int]:
    """Return the numbers of the months or weekdays whose names match the word.

    A word with at least three letters also matches as a prefix of a name.
    """
    return [
        number
        for number, spellings in names.items()
        if any(name.startswith(word) if len(word) > 2 else name == word for name in spellings)
    ]


@cache
def _month_and_weekday_names(language: str) -> tuple[dict[int, set[str]], dict[int, set[str]]]:
    """Return Django's month names and weekday names in a language, each keyed by number."""

    def spellings(*tables: Mapping[int, object]) -> dict[int, set[str]]:
        return {
            number: {_normalize(str(table[number])).casefold().rstrip(".") for table in tables}
            for number in tables[0]
        }

    with translation.override(language):
        return (
            spellings(dates.MONTHS, dates.MONTHS_3, dates.MONTHS_ALT, dates.MONTHS_AP),
            spellings(dates.WEEKDAYS, dates.WEEKDAYS_ABBR),
        )


def _dates_from_numbers(
    text: str, numbers: list[str], month: int | None, today: date
) -> Iterator[date]:
    """Yield the valid dates that result from reading the numbers in each conventional order."""
    widths = [max(len(number), 2) for number in numbers]
    for order in _field_orders(text, numbers, has_month_name=month is not None):
        if [4 if field == "Y" else 2 for field in order] != widths:
            continue
        fields = {"m": month or 0} | dict(zip(order, map(int, numbers), strict=True))
        with suppress(ValueError):
            day = _make_date(fields, today)
            # A two-digit year is accepted only if it is the current or the previous year.
            if "y" not in order or today.year - 1 <= day.year <= today.year:
                yield day


def _field_orders(text: str, numbers: list[str], *, has_month_name: bool) -> list[str]:
    """Return the possible orders of the numbers in a date, as strings of `strftime()` codes."""
    if has_month_name:
        orders = ["d", "dY", "Yd"]
        # Two digits could be an hour, so treat them as a year only in forms such as 24-Dec-26.
        if re.search(r"\d[/-]\w+[/-]\d", text):
            orders.append("dy")
        return orders
    match = _NUMERIC_DATE.search(text)
    if not match or re.findall(r"\d+", match[0]) != numbers:
        return []
    orders = ["Ymd", "ymd", "dmY", "dmy", "dm"]
    input_formats = formats.get_format("DATE_INPUT_FORMATS", settings.LANGUAGE_CODE)
    if match[1] == "." and "%d.%m.%Y" in input_formats:
        # In the project's locale, a date such as 03.04.2026 never starts with the month.
        return orders
    return [*orders, "mdY", "mdy", "md"]


def _make_date(fields: Mapping[str, int], today: date) -> date:
    """Build a date from fields keyed by `strftime()` code. Raise `ValueError` for invalid dates."""
    if "Y" in fields:
        return date(fields["Y"], fields["m"], fields["d"])
    if "y" in fields:
        return date(2000 + fields["y"], fields["m"], fields["d"])
    day = date(today.year, fields["m"], fields["d"])
    if day - today > timedelta(days=183):
        # For example, a December date that is entered in January refers to the previous year.
        return day.replace(year=today.year - 1)
    return day
