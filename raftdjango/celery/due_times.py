"""Computes the exact due times of periodic tasks, with the same result on every machine.

django-celery-beat uses `last_run_at` for the time at which a task was last sent. raftdjango stores
the time at which the task was *due* instead. The next due time therefore depends only on the row,
so a scheduler that takes over computes the same time and doesn't skip a run.
"""

from __future__ import annotations

import logging
from bisect import bisect_left, bisect_right
from datetime import UTC, date, datetime, time, timedelta, tzinfo
from functools import lru_cache
from itertools import islice, product
from typing import TYPE_CHECKING, Any, NoReturn
from uuid import NAMESPACE_URL, uuid5

from celery import schedules
from django.db import Error
from django.utils.functional import cached_property
from django_celery_beat.clockedschedule import clocked
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import ModelEntry

from raftdjango.celery.defined_tasks import own_description

if TYPE_CHECKING:
    from collections.abc import Iterator

    from celery.schedules import crontab

logger = logging.getLogger("raftdjango.celery")

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)

SEARCH_DAYS_MAX = 41 * 366
"""Number of days to search for a match.

The rarest possible match, February 29 on a specific weekday, occurs at least once every 40 years.
"""


class DueEntry(ModelEntry):  # type: ignore[misc]
    """The schedule entry for one `PeriodicTask` row."""

    def __init__(self, model: PeriodicTask, app: Any = None) -> None:
        last_run_at = model.last_run_at
        super().__init__(model, app=app)
        # Restore the stored value, which the base class overwrites if the task has never run.
        self.last_run_at = last_run_at
        model.last_run_at = last_run_at

    @property
    def is_one_off(self) -> bool:
        """Whether the task has only one due time."""
        return self.model.one_off or isinstance(self.schedule, clocked)

    @cached_property
    def next_due(self) -> datetime | None:
        """The earliest due time that has not been sent, or None if the task is never due again."""
        if self.is_one_off and self.model.last_run_at is not None:
            return None
        return self._due_after(self._reference_time)

    def task_id(self, due: datetime) -> str:
        """Return the id of the task for a due time, which is the same on every machine."""
        return str(uuid5(NAMESPACE_URL, f"{self.name} {due.isoformat()}"))

    def mark_sent(self, due: datetime) -> None:
        """Advance `next_due` past the given due time, without writing to the database."""
        self.last_run_at = due
        self.model.last_run_at = due
        self.__dict__.pop("next_due", None)

    def due_times(self, now: datetime, catch_up: timedelta) -> Iterator[datetime]:
        """Yield the unsent due times that fall within the `catch_up` period before `now`.

        If all missed due times are older than that period, yield only the most recent.
        """
        due = self.next_due
        if due is not None and due <= now - catch_up and not self.is_one_off:
            due = self._due_after(now - catch_up)
            if due is None or due > now:
                due = self.last_due_until(now - catch_up)
        while due is not None and due <= now:
            yield due
            due = None if self.is_one_off else self._due_after(due)

    def last_due_until(self, until: datetime) -> datetime | None:
        """Return the last unsent due time that is not later than `until`.

        This uses binary search because millions of due times may have been missed.
        """
        start = self._reference_time

        def is_past_last_due(seconds: int) -> bool:
            due = self._due_after(start + seconds * SECOND)
            return due is None or due > until

        offsets = range((until - start) // SECOND + 1)
        seconds = bisect_left(offsets, True, key=is_past_last_due)  # noqa: FBT003
        return self._due_after(start + (seconds - 1) * SECOND)

    @property
    def _reference_time(self) -> datetime:
        """The time from which the next due time is calculated, in UTC."""
        model = self.model
        reference: datetime = model.last_run_at or model.date_changed
        if model.start_time is not None and (
            model.last_run_at is None or model.last_run_at < model.start_time
        ):
            # Go back one step so that the start time itself can be the first due time.
            return model.start_time.astimezone(UTC) - self._step  # type: ignore[no-any-return]
        # Use UTC because arithmetic in local time is wrong across a daylight saving change.
        return reference.astimezone(UTC)

    @property
    def _step(self) -> timedelta:
        """The schedule's interval, with a default and minimum of one second."""
        return max(getattr(self.schedule, "run_every", SECOND), SECOND)

    def _due_after(self, last: datetime) -> datetime | None:
        """Return the first due time after `last`, or None if the task will not be due again."""
        try:
            due = self._scheduled_after(last.astimezone(UTC))
        except Exception as error:
            # As in celery beat, an invalid schedule must not prevent other tasks from running.
            logger.error(
                "The periodic task %s will never run because the next due time of its schedule %r "
                "cannot be calculated. Correct the schedule in the admin. The error was: %s",
                self.name,
                self.schedule,
                error,
            )
            return None
        expires = self.model.expires
        return due if expires is None or due < expires else None

    def _scheduled_after(self, last: datetime) -> datetime:
        schedule = self.schedule
        if isinstance(schedule, schedules.crontab):
            return next_match(schedule, last)
        if isinstance(schedule, schedules.schedule):
            return last + self._step - (last - self._reference_time) % self._step
        if isinstance(schedule, schedules.solar):
            # A search that starts exactly at a solar event could return the same event again.
            last += MINUTE
        # Other schedules only report the time until the next run, so pretend that the current time
        # is `last`.
        schedule.nowfun = lambda: last
        return last + max(schedule.remaining_estimate(last), SECOND)

    @classmethod
    def from_entry(cls, name: str, app: Any = None, **entry: Any) -> DueEntry:
        """Return the entry for a `beat_schedule` item, saving its row only if it has changed."""
        fields = cls._unpack_fields(**entry)
        description = fields.pop("description", None)
        task = PeriodicTask.objects.filter(name=name, **fields).first()
        if task and (description is None or str(description).strip() == own_description(task)):
            return cls(task, app=app)
        return super().from_entry(name, app=app, **entry)  # type: ignore[no-any-return]

    @classmethod
    def to_model_schedule(cls, schedule: Any) -> tuple[Any, str]:
        """Return a schedule's model instance and the name of the matching `PeriodicTask` field.

        The instance is saved only if it is new.
        """
        schedule = schedules.maybe_schedule(schedule)
        for schedule_class, model, field in cls.model_schedules:
            if isinstance(schedule, schedule_class):
                row = model.from_schedule(schedule)
                if row.pk is None:
                    row.save()
                return row, field
        raise ValueError(f"{schedule!r} is not a schedule that can be stored in the database.")


class _ReadOnlyEntry(DueEntry):
    """An entry that does not disable an invalid task, which would overwrite a concurrent edit."""

    def _disable(self, model: Any) -> NoReturn:
        raise ValueError(f"The periodic task {model.name} is invalid.")


def list_next_runs(app: Any = None) -> Iterator[tuple[datetime, str]]:
    """Yield the earliest unsent due time and the name of each enabled task, without writing."""
    tasks = PeriodicTask.objects.filter(enabled=True)
    for task in tasks.select_related("interval", "crontab", "solar", "clocked"):
        try:
            due = _ReadOnlyEntry(task, app=app).next_due
        except Error:
            raise
        except Exception:  # noqa: S112 - The active scheduler reports an invalid task.
            continue
        if due is not None:
            yield due, task.name


def next_match(schedule: crontab, after: datetime) -> datetime:
    """Return the first time after `after` that matches the crontab, in UTC.

    Celery is used only to parse the crontab fields, because its own calculation is unreliable.
    Versions before 5.7 ignore the crontab's time zone unless the input time is in that zone, and
    all versions skip an hour when daylight saving time ends.
    """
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
