"""Calculates when a crontab schedule is next due, in the schedule's own time zone.

Celery is used only to parse the crontab fields, because its own calculation is unreliable. Versions
before 5.7 ignore the crontab's time zone unless the input time is in that zone, and all versions
skip an hour when daylight saving time ends.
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

SEARCH_DAYS_MAX = 41 * 366
"""Number of days to search for a match.

The rarest possible match, February 29 on a specific weekday, occurs at least once every 40 years.
"""


def next_match(schedule: crontab, after: datetime) -> datetime:
    """Return the first time after `after` that matches the crontab, in UTC."""
    zone = schedule.tz
    hours = frozenset(schedule.hour)
    minutes = frozenset(schedule.minute)
    after = after.astimezone(UTC)

    def first_of_each_day() -> Iterator[datetime]:
        for day in _matching_days(schedule, after.astimezone(zone).date() - timedelta(days=1)):
            times = _times_of_day(day, zone, hours, minutes)
            if (position := bisect_right(times, after)) < len(times):
                yield times[position]

    # Compare two days, because consecutive days overlap if the clocks change around midnight.
    if candidates := list(islice(first_of_each_day(), 2)):
        return min(candidates)
    raise ValueError("The crontab does not match any calendar date.")


def _matching_days(schedule: crontab, first: date) -> Iterator[date]:
    """Yield the days that match the crontab, starting from `first`.

    Unlike cron, Celery requires both the day of the month and the day of the week to match.
    """
    for day in map(date.fromordinal, range(first.toordinal(), first.toordinal() + SEARCH_DAYS_MAX)):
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
    """Return the sorted due times of one day, in UTC.

    A local time that is skipped by a daylight saving change is interpreted with the UTC offset from
    before the change. A local time that occurs twice is due only the first time, unless the crontab
    matches every hour, in which case it is due both times.
    """
    times = set()
    for hour, minute in product(hours, minutes):
        local = datetime.combine(day, time(hour, minute), zone)
        first = local.astimezone(UTC)
        times.add(first)
        if len(hours) == 24:
            times.add(max(first, local.replace(fold=1).astimezone(UTC)))
    return sorted(times)
