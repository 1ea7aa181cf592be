"""Computes the exact due times of periodic tasks, with the same result on every machine.

django-celery-beat stores in `last_run_at` when a task was last sent. Here that field holds the time
at which the task was *due*. So the next due time follows from the row alone: a scheduler that takes
over computes the same one, and skips none.
"""

from __future__ import annotations

import logging
from bisect import bisect_left
from datetime import UTC, datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any

from celery import schedules
from django_celery_beat.clockedschedule import clocked
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import ModelEntry

from raftdjango.celery.crontabs import next_match

if TYPE_CHECKING:
    from collections.abc import Iterator

logger = logging.getLogger("raftdjango.celery")

SECOND = timedelta(seconds=1)
MINUTE = timedelta(minutes=1)


class DueEntry(ModelEntry):  # type: ignore[misc]
    """The schedule entry for one `PeriodicTask` row."""

    def __init__(self, model: PeriodicTask, app: Any = None) -> None:
        stored = model.last_run_at
        super().__init__(model, app=app)
        # The base class invents a time if the task has never run. Undo that.
        self.last_run_at = model.last_run_at = stored

    @property
    def is_one_off(self) -> bool:
        """Whether the task has only one due time."""
        return self.model.one_off or isinstance(self.schedule, clocked)

    @cached_property
    def next_due(self) -> datetime | None:
        """The first due time after the last one that was sent, or None if there is none."""
        if self.is_one_off and self.model.last_run_at is not None:
            return None
        return self._due_after(self._counts_from)

    def was_sent(self, due: datetime) -> None:
        """Note in memory that this due time was sent, so that `next_due` moves on."""
        self.last_run_at = self.model.last_run_at = due
        self.__dict__.pop("next_due", None)

    def due_times(self, now: datetime, catch_up: timedelta) -> Iterator[datetime]:
        """Yield the unsent due times up to `now` that are younger than `catch_up`.

        If there are only older ones, yield the latest of those.
        """
        due = self.next_due
        if due is not None and due <= now - catch_up and not self.is_one_off:
            young = self._due_after(now - catch_up)
            due = young if young is not None and young <= now else self._latest(now - catch_up)
        while due is not None and due <= now:
            yield due
            due = None if self.is_one_off else self._due_after(due)

    def _latest(self, until: datetime) -> datetime | None:
        """Return the last unsent due time up to `until`, by bisection: millions may have passed."""
        begin = self._counts_from

        def none_follows(seconds: int) -> bool:
            due = self._due_after(begin + seconds * SECOND)
            return due is None or due > until

        seconds = bisect_left(range((until - begin) // SECOND + 1), True, key=none_follows)  # noqa: FBT003
        return self._due_after(begin + (seconds - 1) * SECOND)

    @property
    def _counts_from(self) -> datetime:
        """The time after which the next due time is sought, in UTC."""
        model = self.model
        begin: datetime = model.last_run_at or model.date_changed
        if model.start_time is not None and (
            model.last_run_at is None or model.last_run_at < model.start_time
        ):
            # Go one step back, so that the start time itself can be the first due time.
            return model.start_time.astimezone(UTC) - self._step  # type: ignore[no-any-return]
        # Adding in local time would miscount at a change to or from summer time.
        return begin.astimezone(UTC)

    @property
    def _step(self) -> timedelta:
        """The length of an interval, and the least distance of two due times."""
        return max(getattr(self.schedule, "run_every", SECOND), SECOND)

    def _due_after(self, last: datetime) -> datetime | None:
        """Return the first due time after `last`, or None if the task expires first or has none."""
        try:
            due = self._scheduled_after(last.astimezone(UTC))
        except Exception as error:
            # As in celery beat, one broken schedule must not stop the others.
            logger.error(
                "%s never runs, since the next time of %r cannot be found: %s. Correct it in the "
                "admin.",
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
            return last + self._step - (last - self._counts_from) % self._step
        if isinstance(schedule, schedules.solar):
            last += MINUTE  # A search that begins right at an event may find it again.
        # Other schedules only say how long it is from now to the next run.
        schedule.nowfun = lambda: last
        return last + max(schedule.remaining_estimate(last), SECOND)

    @classmethod
    def from_entry(cls, name: str, app: Any = None, **entry: Any) -> DueEntry:
        """Return the entry for an item of `beat_schedule`, and write its row if it has changed."""
        same = PeriodicTask.objects.filter(name=name, **cls._unpack_fields(**entry)).first()
        return cls(same, app=app) if same else super().from_entry(name, app=app, **entry)

    @classmethod
    def to_model_schedule(cls, schedule: Any) -> tuple[Any, str]:
        """Return a schedule's row, which is written if new, and its field in `PeriodicTask`."""
        schedule = schedules.maybe_schedule(schedule)
        for kind, model, field in cls.model_schedules:
            if isinstance(schedule, kind):
                row = model.from_schedule(schedule)
                if row.pk is None:
                    row.save()
                return row, field
        raise ValueError(f"{schedule!r} is no schedule that the database can keep.")
