"""Finds the times at which a crontab matches the clock of its time zone.

Celery only parses the fields. Its own calculation depends on its version: before 5.7 it ignores the
crontab's time zone unless it is asked in that zone, and all versions skip an hour when summer time
ends.
"""

from __future__ import annotations

from bisect import bisect_right
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from itertools import islice, product
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery.schedules import crontab

SEARCHED_DAYS = 41 * 366
"""The rarest date, 29 February on a given day of the week, comes at least once in 40 years."""


def next_match(schedule: crontab, after: datetime) -> datetime:
    """Return the first time after `after` that the crontab names, in UTC."""
    zone, hours, minutes = schedule.tz, frozenset(schedule.hour), frozenset(schedule.minute)
    after = after.astimezone(UTC)

    def first_of_each_day() -> Iterator[datetime]:
        for day in _days(schedule, after.astimezone(zone).date() - timedelta(days=1)):
            times = _times_of_day(day, zone, hours, minutes)
            if (position := bisect_right(times, after)) < len(times):
                yield times[position]

    # Two days overlap where the clocks are changed around midnight.
    if found := list(islice(first_of_each_day(), 2)):
        return min(found)
    raise ValueError("the calendar has no such date")


def _days(schedule: crontab, first: date) -> Iterator[date]:
    """Yield the matching days. Unlike cron, Celery wants both kinds of day to match."""
    for day in map(date.fromordinal, range(first.toordinal(), first.toordinal() + SEARCHED_DAYS)):
        if (
            day.month in schedule.month_of_year
            and day.day in schedule.day_of_month
            and day.isoweekday() % 7 in schedule.day_of_week
        ):
            yield day


@lru_cache(maxsize=512)
def _times_of_day(
    day: date, zone: tzinfo, hours: frozenset[int], minutes: frozenset[int]
) -> list[datetime]:
    """Return the due times of one day in UTC, in order.

    A time that the clocks skip counts as if they had not been changed yet. A time that they repeat
    counts once, except that a crontab for every hour keeps its pace.
    """
    times = set()
    for hour, minute in product(hours, minutes):
        local = datetime.combine(day, time(hour, minute), zone)
        times.add(first := local.astimezone(UTC))
        if len(hours) == 24:
            times.add(max(first, local.replace(fold=1).astimezone(UTC)))
    return sorted(times)
