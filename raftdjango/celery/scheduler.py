"""`celery beat` on every machine, one of them active.

The active scheduler has a lock of `raftdjango.locks`.  It writes due tasks to the outbox, in one transaction
with the last due times, which commits only if it still has the lock.  So each due time gets one message, also if
the scheduler dies.  Then it sends the tasks in the outbox.
"""

from __future__ import annotations

import logging
import math
import time
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from uuid import NAMESPACE_URL, uuid5

from celery import schedules
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, close_old_connections, router, transaction
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler
from kombu.exceptions import OperationalError

from raftdjango.celery.entries import DueEntry
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import deliver, message_of
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import LockLost
from raftdjango.locks import HeldLock
from raftdjango.models import LockPlace

if TYPE_CHECKING:
    from collections.abc import Sequence

logger = logging.getLogger("raftdjango.celery")

LOCK = "celery beat"
LEASE_S = 6.0
"""How long the others wait for an active scheduler that died."""
RENEW_S = 2.0
TICK_S = 0.25
"""Between two looks at the local database for tasks in the outbox, a change of the schedule, a free lock."""
PAUSE_S = 2.0
"""After an error of the cluster or the broker."""
CATCH_UP = timedelta(minutes=10)
BATCH = 200


class Scheduler(DatabaseScheduler):  # type: ignore[misc]
    """Sends each due time of django-celery-beat's periodic tasks once, whichever machines live."""

    Entry = DueEntry
    _last_timestamp: datetime | None = None
    catch_up = CATCH_UP
    """Due times that no scheduler could send are sent late if they are younger; of older ones only the latest."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._using = _database()
        self._lock: HeldLock | None = None
        self._renewed_at = 0.0
        self._broker_is_away = False
        self._is_ticking = self._was_interrupted = False
        super().__init__(*args, **kwargs)
        if self.app.connection_for_write().transport.driver_type == "amqp":
            # Else a task leaves the outbox before RabbitMQ has it on disk.  In place, since a setting with
            # Django's prefix would hide an assignment.
            self.app.conf.broker_transport_options.setdefault("confirm_publish", True)

    # -- what celery beat calls ----------------------------------------------------------------

    def setup_schedule(self) -> None:
        """Nothing yet: the active scheduler alone writes the entries of `beat_schedule`."""

    def sync(self) -> None:
        """Nothing: last due times are written with the tasks."""

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send what is due, if this scheduler is the active one; seconds until the next look."""
        try:
            self._is_ticking = True
            return self._tick()
        finally:
            self._is_ticking = False
            if self._was_interrupted:
                self.close()
                raise SystemExit  # As beat's handler did; a callback of SQLite may have swallowed that.

    def _tick(self) -> float:
        try:
            if not self._is_active():
                return TICK_S
            more = self._write_due()
            return 0.0 if self._deliver() or more else TICK_S
        except LockLost:
            self._lock = None
            logger.warning(
                "This scheduler was cut off for too long, and another one may be active. This one waits."
            )
        except Error as error:
            logger.warning(
                "This scheduler cannot send tasks at the moment, and tries again: %s", error
            )
            close_old_connections()
        return PAUSE_S

    def close(self) -> None:
        """Have another scheduler go on at once."""
        # Beat calls this from its signal handler, perhaps in the middle of a write: `tick` calls it again.
        self._was_interrupted = self._is_ticking
        if self._was_interrupted:
            return
        lock, self._lock = self._lock, None
        if lock is not None:
            try:
                lock.leave()
            except Error as error:
                logger.warning(
                    "This scheduler could not tell the others that it ends. One of them goes on in %g seconds: %s",
                    LEASE_S,
                    error,
                )
        super().close()

    def schedule_changed(self) -> bool:
        """Whether a user has edited it.  Which time is later does not tell: it may be another machine's."""
        before, self._last_timestamp = self._last_timestamp, self.Changes.last_change()
        return bool(before != self._last_timestamp)

    def enabled_models_qs(self) -> Any:
        """All of them: the base class leaves out crontabs of other hours, and looks again later."""
        return self.Model.objects.enabled()

    def now(self) -> datetime:
        """The time that schedules go by."""
        return timezone.now()

    # -- one of them is active -----------------------------------------------------------------

    def _is_active(self) -> bool:
        if self._lock is not None:
            if time.monotonic() - self._renewed_at >= RENEW_S:
                self._renew(self._lock)
            return True
        lock = HeldLock(LOCK, using=self._using, lease_s=LEASE_S)
        if lock.is_taken():
            return False
        began = time.monotonic()
        lock.join()
        try:
            if not lock.is_first():
                return False
            super().setup_schedule()
            self._schedule = self.all_as_schedule()
            self._lock, self._renewed_at = lock, began
        finally:
            if self._lock is None:  # Also if this process is stopped meanwhile.
                lock.leave()
        logger.info("This scheduler is the active one, with the fencing token %d.", lock.token)
        return True

    def _renew(self, lock: HeldLock) -> None:
        began = time.monotonic()
        lock.renew()
        self._renewed_at = began

    # -- what is due ---------------------------------------------------------------------------

    def _write_due(self) -> bool:
        """Write messages for all that is due; whether there is more."""
        now = self.now()
        due = [
            (entry, moment)
            for entry in self.schedule.values()
            if entry.next_due is not None and entry.next_due <= now
            for moment in entry.due_times(now, self.catch_up)
        ]
        due.sort(key=lambda each: each[1])
        if due and not self._write(due[:BATCH]):
            self._schedule = self.all_as_schedule()
        return len(due) > BATCH

    def _write(self, due: Sequence[tuple[DueEntry, datetime]]) -> bool:
        """Write them to the outbox; whether the schedule was still the same."""
        assert self._lock is not None
        sent = []
        with transaction.atomic(using=self._using):
            tasks = PeriodicTask.objects.select_for_update().in_bulk({e.model.pk for e, _ in due})
            for entry, moment in due:
                task = tasks.get(entry.model.pk)
                if (
                    task is not None
                    and task.enabled
                    and task.date_changed == entry.model.date_changed
                ):
                    # Empty where the task is switched off, as django-celery-beat has it.
                    task.last_run_at = None if task.one_off else moment
                    task.total_run_count += 1
                    task.enabled = not task.one_off
                    sent.append((entry, moment))
            PeriodicTask.objects.bulk_update(
                tasks.values(), ["last_run_at", "total_run_count", "enabled"]
            )
            Message.objects.bulk_create(
                self._message(*each) for each in sent if not self._is_too_late(*each)
            )
            self._lock.confirm()
        for entry, moment in sent:
            entry.was_sent(moment)
        return len(sent) == len(due)

    def _is_too_late(self, entry: DueEntry, due: datetime) -> bool:
        late_s = (self.now() - due).total_seconds()
        deadline = self.app.conf.beat_cron_starting_deadline
        if deadline is None or not isinstance(entry.schedule, schedules.crontab):
            deadline = math.inf
        expire_seconds = entry.model.expire_seconds
        return bool(late_s > min(deadline, math.inf if expire_seconds is None else expire_seconds))

    def _message(self, entry: DueEntry, due: datetime) -> Message:
        assert self._lock is not None
        key = f"{entry.name} {due.isoformat()}"
        headers = {
            **entry.options.get("headers", {}),
            "celery_beat_task": True,
            "due": due.isoformat(),
            "fencing_token": self._lock.token,
        }
        options = {**entry.options, "headers": headers, "task_id": str(uuid5(NAMESPACE_URL, key))}
        if entry.model.expire_seconds is not None:
            options["expires"] = due + timedelta(seconds=entry.model.expire_seconds)
        call = self.app.signature(entry.task, args=entry.args, kwargs=entry.kwargs, **options)
        return message_of(call)[0]

    # -- the outbox ----------------------------------------------------------------------------

    def _deliver(self) -> int:
        """Send from the outbox; how many.  Only while the lease lasts."""
        assert self._lock is not None
        if not Message.objects.filter(error="").exists():
            return 0
        if time.monotonic() - self._renewed_at >= RENEW_S:
            self._renew(self._lock)
        try:
            sent = deliver(self._using, until=self._renewed_at + LEASE_S)
        except (OperationalError, OSError) as error:
            if not self._broker_is_away:
                logger.warning(
                    "Celery's broker cannot be reached. Tasks wait in the outbox, and are sent once it is back: %s",
                    error,
                )
            self._broker_is_away = True
            return 0
        if self._broker_is_away:
            logger.warning("Celery's broker is back.")
        self._broker_is_away = False
        return sent


def _database() -> str:
    """The replicated database that has the schedule, the outbox and the lock."""
    if not settings.USE_TZ:
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler needs USE_TZ = True: without it a due time means another moment "
            "on a machine of another time zone, and two moments when summer time ends."
        )
    aliases = {router.db_for_write(model) for model in (PeriodicTask, Message, LockPlace)}
    if len(aliases) > 1 or not aliases <= set(replicated_aliases()):
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler needs the tables of django_celery_beat, raftdjango.celery and "
            f"raftdjango in one replicated database; they are in {', '.join(sorted(aliases))}. Change "
            "DATABASE_ROUTERS."
        )
    return aliases.pop()
