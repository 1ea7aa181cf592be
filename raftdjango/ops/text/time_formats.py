"""Finds all days and the time of day that a text may mean. `times.py` adds the zone.

Every word must be known, and no reading is preferred to another. The parsers of dateutil and of
`email.utils` cannot say that a text has two readings: they choose one.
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

_RESPELLINGS = (
    (r"^(?:date|last-modified): ", ""),
    (r"(\d{4}-\d\d-\d\d|today|yesterday)t(?=\d|$)", r"\1 "),
    (r"(/\d{4}):", r"\1 "),  # 27/Dec/2026:09:05:07
    (r"(\d{4})[年년] ?(\d\d?)[月월] ?(\d\d?)[日일]", r"\1-\2-\3 "),
    (r"(?<=\d)(?:st|nd|rd|th)\b", ""),
    (r"([+-]\d{4}) \([^()\d]*\)$", r"\1"),  # +0100 (CET)
    (r"""[\[\]()"']""", " "),
)
_CLOCK = re.compile(
    r"(?<![\w:./+-])(?:(?P<word>noon|midnight)\b|(?P<hour>\d\d?)(?=:\d\d| ?[ap]\.? ?m\b)"
    r"(?::(?P<minute>\d\d)(?::(?P<second>\d\d)(?:[.,](?P<fraction>\d+))?)?)?(?![\d:])"
    r"(?: ?(?P<half>[ap])\.? ?m\b\.?)?)",
    re.IGNORECASE,
)
_ZONE = re.compile(
    r"(?<![^ ])(?:(?:utc|gmt)?[+-][\d:]+|[a-z_]+/[a-z][\w/+-]*)(?![^ ,])|^[ ,]*[a-z]{1,5}(?![^ ,])",
    re.IGNORECASE,
)
_NUMERIC = re.compile(r"\d+([./-]) ?\d\d?(?:\1 ?\d+)?")
_FILLERS = {"at", "on", "of", "um", "uhr", "de", "a", "à", "às", "las", "г", "р"}  # noqa: RUF001
_DAYS_BACK = {"today": 0, "yesterday": 1}


class Written(NamedTuple):
    """What a text says about the calendar and the clock."""

    readings: set[tuple[date | int, time]]
    """Each has a date, or else how many days it is before today."""
    zone: str = ""


def read_time(text: str, today: date) -> Written:
    """Return the readings of a text. It may have none."""
    text = _normalized(text)
    for pattern, replacement in _RESPELLINGS:
        text = re.sub(pattern, replacement, text, flags=re.IGNORECASE)
    text, zone, clock = text.strip(), "", time()
    if parts := _CLOCK.search(text):
        rest, clock = text[parts.end() :], _clock(parts)
        if (found := _ZONE.search(rest)) and not _is_english(name := found[0].strip(" ,")):
            zone, rest = name, f"{rest[: found.start()]} {rest[found.end() :]}"
        text = f"{text[: parts.start()]} {rest}"
    days = _days(text.casefold(), today, has_clock=bool(parts))
    if parts and (parts["word"] or "").lower() == "midnight" and days == {1}:
        days = {0, 1}  # Either end of yesterday. With a date it is the admin's word for 00:00.
    return Written({(day, clock) for day in days}, zone)


def read_as_admin(text: str) -> Written:
    """Return the times for which the project's `DATETIME_FORMAT` gives this very text."""
    text, readings = _normalized(text).casefold(), set[tuple[date | int, time]]()
    numbers = {int(each) for each in re.findall(r"\d{1,4}", text)}
    if len(numbers) > 6:
        return Written(readings)
    small = {each for each in numbers if each < 60} | {0}
    hours = {each % 12 + half for each in small for half in (0, 12)}
    with translation.override(settings.LANGUAGE_CODE):
        has_seconds = re.search(r"(?<!\\)s", formats.get_format("DATETIME_FORMAT"))
        seconds = small if has_seconds else {0}
        for values in product(numbers - small, range(1, 13), small, hours, small, seconds):
            if numbers <= {*values, values[3] % 12 or 12}:
                with suppress(ValueError):
                    wall = datetime(*values)
                    if _normalized(formats.date_format(wall, "DATETIME_FORMAT")).casefold() == text:
                        readings.add((wall.date(), wall.time()))
    return Written(readings)


def _normalized(text: str) -> str:
    return " ".join(unicodedata.normalize("NFKC", text).split())


def _clock(parts: re.Match[str]) -> time:
    if parts["word"]:
        return time(12 if parts["word"].lower() == "noon" else 0)
    hour, minute, second = (int(parts[name] or 0) for name in ("hour", "minute", "second"))
    if parts["half"]:
        if not 1 <= hour <= 12:
            raise ValueError(hour)
        hour = hour % 12 + (12 if parts["half"].lower() == "p" else 0)
    return time(hour, minute, second, int((parts["fraction"] or "").ljust(6, "0")[:6]))


def _is_english(word: str) -> bool:
    """Return whether a word after the clock is a part of the day, and so names no zone."""
    word = word.lower()
    return word in {"on", "uhr", *_DAYS_BACK} or any(_meanings(word, each) for each in _names("en"))


def _days(text: str, today: date, *, has_clock: bool) -> set[date | int]:
    if re.search(r"[^\w ,./-]", text):
        return set()
    words = [word for word in re.findall(r"[^\W\d]+", text) if word not in _FILLERS]
    numbers = re.findall(r"\d+", text)
    if not numbers:
        return {back for word, back in _DAYS_BACK.items() if words == [word]} or (
            {0} if has_clock and not words else set()
        )
    if len(words) > 2:
        return set()
    # 14.02 may be a time of day.
    is_date = has_clock or any(len(each) == 4 for each in numbers)
    # "listopad" is November in Polish and October in Croatian, so foreign words may be unclear.
    everywhere = [code for code, _ in global_settings.LANGUAGES] if words else []
    for languages in (["en"], [settings.LANGUAGE_CODE], everywhere):
        days: set[date | int] = {
            day
            for month, weekday in {each for code in languages for each in _named(words, code)}
            for day in _dates(text, numbers, month, today)
            if (month or is_date) and weekday in {None, day.weekday()}
        }
        if days:
            return days
    return set()


def _named(words: list[str], language: str) -> Iterator[tuple[int | None, int | None]]:
    """Yield each month and weekday that the words may be in a language."""
    months, weekdays = _names(language)
    for month, weekday in permutations([*words, "", ""][:2]):
        yield from product(
            _meanings(month, months) if month else [None],
            _meanings(weekday, weekdays) if weekday else [None],
        )


def _meanings(word: str, names: Mapping[int, set[str]]) -> list[int]:
    """Return the numbers of which the word is a name, or three letters or more of one."""
    return [
        number
        for number, spellings in names.items()
        if any(each.startswith(word) if len(word) > 2 else each == word for each in spellings)
    ]


@cache
def _names(language: str) -> tuple[dict[int, set[str]], dict[int, set[str]]]:
    """Return Django's names of the months and of the weekdays, by their numbers."""

    def spellings(*tables: Mapping[int, object]) -> dict[int, set[str]]:
        return {
            number: {_normalized(str(each[number])).casefold().rstrip(".") for each in tables}
            for number in tables[0]
        }

    with translation.override(language):
        return (
            spellings(dates.MONTHS, dates.MONTHS_3, dates.MONTHS_ALT, dates.MONTHS_AP),
            spellings(dates.WEEKDAYS, dates.WEEKDAYS_ABBR),
        )


def _dates(text: str, numbers: list[str], month: int | None, today: date) -> Iterator[date]:
    """Yield the dates that the numbers give in each customary order."""
    if month is not None:
        orders = ["d", "dY", "Yd"]
        if re.search(r"\d[/-]\w+[/-]\d", text):  # Elsewhere two digits may be an hour.
            orders.append("dy")
    elif (numeric := _NUMERIC.search(text)) and re.findall(r"\d+", numeric[0]) == numbers:
        orders = ["Ymd", "ymd", "dmY", "dmy", "dm", "mdY", "mdy", "md"]
        inputs = formats.get_format("DATE_INPUT_FORMATS", settings.LANGUAGE_CODE)
        if numeric[1] == "." and "%d.%m.%Y" in inputs:  # Then 03.04.2026 is in April.
            orders = orders[:5]
    else:
        return
    for order in orders:
        if [4 if each == "Y" else 2 for each in order] != [max(len(n), 2) for n in numbers]:
            continue
        values = {"m": month or 0} | dict(zip(order, map(int, numbers), strict=True))
        year = values.get("Y", 2000 + values["y"] if "y" in values else today.year)
        with suppress(ValueError):
            day = date(year, values["m"], values["d"])
            if "y" not in order.lower() and day - today > timedelta(days=183):
                day = day.replace(year=year - 1)  # December, as seen from January.
            if "y" not in order or today.year - 1 <= year <= today.year:
                yield day
