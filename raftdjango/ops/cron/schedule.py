"""Parse a schedule in cron's syntax, find its due times, and translate it for a systemd timer.

The timer only starts `raftonce`, which then claims the most recent due time. A timer may therefore
fire late or too often without running a job twice.

When the clocks go forward, a skipped time of day is due an hour later. When they go back, a
repeated time of day is due only the first time. A job that runs every hour is not affected.
croniter and cronsim move a skipped 02:30 to 03:00 instead. All machines must agree on a due time,
even during an upgrade, or they would each run the job.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, time, timedelta
from itertools import product
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from datetime import tzinfo

WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
LEAP_YEAR = 2028
ITEM_PATTERN = re.compile(r"(?:\*|(\w+)-(\w+))(?:/([1-9]\d?))?", re.ASCII)


class Field(NamedTuple):
    """One of the five fields of a schedule."""

    label: str
    first: int
    last: int
    names: tuple[str, ...] = ()

    def parse(self, text: str) -> frozenset[int]:
        """Return the values that a comma-separated list of values and ranges selects."""
        return frozenset(value for item in text.split(",") for value in self._parse_item(item))

    def _parse_item(self, item: str) -> Iterable[int]:
        match = ITEM_PATTERN.fullmatch(item)
        if match is None:
            return [self._parse_value(item)]
        first = self._parse_value(match[1]) if match[1] else self.first
        last = self._parse_value(match[2]) if match[2] else self.last
        step = int(match[3] or 1)
        if first > last or step > self.last + 1:
            raise ValueError(f"{item!r} is not a valid range for the {self.label}.")
        return range(first, last + 1, step)

    def _parse_value(self, text: str) -> int:
        if text in self.names:
            return self.first + self.names.index(text)
        if not text.isdecimal() or not self.first <= int(text) <= self.last:
            raise ValueError(
                f"The {self.label} must be from {self.first} to {self.last}, not {text!r}."
            )
        return int(text)


FIELDS = (
    Field("minute", 0, 59),
    Field("hour", 0, 23),
    Field("day of the month", 1, 31),
    Field("month", 1, 12, MONTHS),
    Field("day of the week", 0, 7, WEEKDAYS),
)


@dataclass(frozen=True)
class Schedule:
    """The times at which a job is due."""

    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    """Sunday is 0."""

    @classmethod
    def parse(cls, text: str) -> Schedule:
        """Parse the five time fields of a crontab line. Raise `ValueError` if they are invalid."""
        words = text.lower().split()
        if len(words) != len(FIELDS):
            raise ValueError(
                "A schedule needs five fields, as in '30 2 * * *': the minute, the hour, the day "
                "of the month, the month and the day of the week."
            )
        minutes, hours, days, months, weekdays = map(Field.parse, FIELDS, words)
        schedule = cls(minutes, hours, days, months, frozenset(day % 7 for day in weekdays))
        # Cron requires either field to match, whereas systemd and Celery require both.
        if len(days) < 31 and len(schedule.weekdays) < 7:
            raise ValueError("Restrict the day of the month or the day of the week, but not both.")
        if not any(map(schedule._includes, _days_of(LEAP_YEAR))):
            raise ValueError("None of the selected months has that day.")
        return schedule

    def last_due(self, now: float, zone: tzinfo) -> float:
        """Return the most recent due time. Both `now` and the result are Unix times."""
        zone = self._effective_zone(now, zone)
        day = datetime.fromtimestamp(now, zone).date()
        while not (past := [due for due in self._due_times(day, zone) if due <= now]):
            day -= timedelta(days=1)
        return max(past)

    def next_due(self, now: float, zone: tzinfo) -> float:
        """Return the first due time after `now`. Both `now` and the result are Unix times."""
        zone = self._effective_zone(now, zone)
        day = datetime.fromtimestamp(now, zone).date()
        while not (future := [due for due in self._due_times(day, zone) if due > now]):
            day += timedelta(days=1)
        return min(future)

    def calendar_events(self, now: float, zone: tzinfo) -> list[str]:
        """Return values for `OnCalendar=` that make a timer fire at every due time."""
        zone = self._effective_zone(now, zone)
        events = [self._format(zone)]
        # systemd omits a time of day that does not exist.
        for month, hour in _skipped_hours(datetime.fromtimestamp(now, zone).year, zone):
            if month in self.months and hour in self.hours:
                later = replace(self, months=frozenset([month]), hours=frozenset([(hour + 1) % 24]))
                events.append(later._format(zone))
        return events

    def _effective_zone(self, now: float, zone: tzinfo) -> tzinfo:
        """Return UTC if that selects the same times, so that no hour is skipped or repeated."""
        sizes = len(self.hours), len(self.days), len(self.months), len(self.weekdays)
        minutes = {datetime.fromtimestamp(now, item).minute for item in (zone, UTC)}
        return UTC if sizes == (24, 31, 12, 7) and len(minutes) == 1 else zone

    def _includes(self, day: date) -> bool:
        weekday = day.isoweekday() % 7
        return day.day in self.days and day.month in self.months and weekday in self.weekdays

    def _due_times(self, day: date, zone: tzinfo) -> Iterator[float]:
        if self._includes(day):
            for hour, minute in product(self.hours, self.minutes):
                yield datetime.combine(day, time(hour, minute), zone).timestamp()

    def _format(self, zone: tzinfo) -> str:
        event = (
            f"*-{_join(self.months, 12)}-{_join(self.days, 31)} "
            f"{_join(self.hours, 24)}:{_join(self.minutes, 60)}:00 {zone}"
        )
        if len(self.weekdays) == len(WEEKDAYS):
            return event
        return f"{','.join(WEEKDAYS[day].title() for day in sorted(self.weekdays))} {event}"


def _join(values: frozenset[int], total: int) -> str:
    return "*" if len(values) == total else ",".join(f"{value:02}" for value in sorted(values))


def _days_of(year: int) -> Iterator[date]:
    return (date(year, 1, 1) + timedelta(days=number) for number in range(366))


def _skipped_hours(year: int, zone: tzinfo) -> Iterator[tuple[int, int]]:
    """Yield the month and the hour at which the clocks go forward, if they do."""
    for day, hour in product(_days_of(year), range(24)):
        moment = datetime.combine(day, time(hour), zone)
        if moment.timestamp() > moment.replace(fold=1).timestamp():
            yield day.month, hour
