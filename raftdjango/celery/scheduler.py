"""A scheduler for `celery beat` that runs on every machine and is active on one.

The active scheduler holds a lock of `raftdjango.locks`. In one transaction it writes the due tasks
to the outbox and stores their due times, and that transaction commits only if it still holds the
lock. So each due time gets exactly one row in the outbox, even if the scheduler dies. Then the
scheduler's `Sender` takes the tasks of the outbox, and those of `on_change`, to the broker.
"""

from __future__ import annotations

import heapq
import logging
import math
import time
from contextlib import contextmanager
from copy import copy
from datetime import datetime, timedelta
from itertools import islice, repeat
from typing import TYPE_CHECKING, Any
from uuid import NAMESPACE_URL, uuid5

from celery import schedules
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, close_old_connections, router, transaction
from django.utils import timezone
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler

from raftdjango.celery.due_times import DueEntry
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import build_message
from raftdjango.celery.pauses import Pauses
from raftdjango.celery.sender import Sender, set_transport_defaults
from raftdjango.celery.subscribing import Upkeep
from raftdjango.conf import replicated_aliases
from raftdjango.exceptions import LockLost
from raftdjango.locks import HeldLock
from raftdjango.models import LockPlace

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from celery.canvas import Signature

logger = logging.getLogger("raftdjango.celery")

LOCK_NAME = "celery beat"
LEASE_S = 6.0
"""How long the other schedulers wait for an active one that has died."""
RENEW_S = 2.0
TICK_S = 0.25
"""The interval at which the local database is polled for the outbox, the schedule and the lock."""
ERROR_PAUSE_S = 2.0
"""The pause after a database error or the loss of the lock."""
BROKER_WAIT_S = 1.0
"""How long the broker may hold up a renewal of the lease, and the pause after it has failed."""
HAND_OVER_S = 30.0
"""A scheduler that the broker has failed for this long makes way: another may reach the broker."""
UPKEEP_S = 30.0
"""The interval at which the subscriptions of `on_change` are looked after."""
CATCH_UP = timedelta(minutes=10)
BATCH = 200
ANNOUNCED_MAX = 1000
"""How many tasks a scheduler remembers having passed to `apply_entry()`."""


class Scheduler(DatabaseScheduler):  # type: ignore[misc]
    """Sends each due time of django-celery-beat's tasks once, whichever machines are up."""

    Entry = DueEntry
    _last_timestamp: datetime | None = None
    catch_up = CATCH_UP
    """Missed due times that are younger than this are sent late. Of a task's older ones, only the
    latest is sent, and only if it has no younger one.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._using = _scheduler_alias()
        self._lock: HeldLock | None = None
        self._renewed_at = 0.0
        self._pauses = Pauses()
        self._upkeep, self._upkeep_at = Upkeep(self._using), 0.0
        self._is_ticking = self._was_interrupted = False
        self._announced: dict[str, Signature] = {}
        """By task id, the latest tasks as `apply_entry()` passed them on."""
        self._send_errors: dict[str, Exception] = {}
        """By task id, the error that `apply_async()` has kept from `apply_entry()`."""
        super().__init__(*args, **kwargs)
        set_transport_defaults(self.app)
        self._sender = Sender(self._using, self.app, self._publish)

    # -- what celery beat calls ----------------------------------------------------------------

    def setup_schedule(self) -> None:
        """Do nothing: a scheduler writes `beat_schedule` only when it becomes active."""

    def sync(self) -> None:
        """Do nothing: due times are stored in the same transaction as their tasks."""

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send the due tasks if this scheduler is active. Return the seconds to the next tick."""
        try:
            self._is_ticking = True
            return self._tick()
        finally:
            self._is_ticking = False
            if self._was_interrupted:
                self.close()
                # Beat's signal handler raised this too, but a callback of SQLite may have swallowed
                # it.
                raise SystemExit

    def _tick(self) -> float:
        try:
            self._keep_subscriptions()
            if not self._is_active():
                self._sender.record()
                return TICK_S
            more = self._write_due()
            if self._deliver() or more:
                return 0.0
            if (failing_s := self._sender.failing_s()) < HAND_OVER_S:
                return BROKER_WAIT_S if failing_s else TICK_S
            logger.info("This scheduler makes way, in case another one can reach the broker.")
            self._leave()
        except LockLost:
            self._lock = None
            self._sender.stop()
            logger.warning(
                "This scheduler was cut off for too long, and another one may be active. This "
                "one waits."
            )
        except Error as error:
            logger.warning(
                "This scheduler cannot send tasks at the moment, and tries again: %s", error
            )
            close_old_connections()
        return ERROR_PAUSE_S

    def close(self) -> None:
        """Release the lock, so that another scheduler takes over at once."""
        # Beat calls this from its signal handler, perhaps in the middle of a write. In that case
        # `tick` calls it again when the write is over.
        self._was_interrupted = self._is_ticking
        if self._was_interrupted:
            return
        self._leave()
        self._sender.close()
        super().close()

    def _leave(self) -> None:
        lock, self._lock = self._lock, None
        if lock is not None:
            try:
                self._sender.stop(wait_s=BROKER_WAIT_S)
                self._sender.record()
                lock.leave()
            except Error as error:
                logger.warning(
                    "This scheduler could not tell the others that it ends. One of them goes on "
                    "in %g seconds: %s",
                    LEASE_S,
                    error,
                )

    def schedule_changed(self) -> bool:
        """Return whether the schedule was edited since it was loaded.

        Any other timestamp counts, not only a later one: it may come from another machine's clock.
        """
        return bool(self.Changes.last_change() != self._last_timestamp)

    def all_as_schedule(self) -> dict[str, DueEntry]:
        """Load all enabled tasks. The base class would leave out crontabs of other hours."""
        timestamp = self.Changes.last_change()
        # A plain `update()` leaves no timestamp, so such a change counts from now.
        changed_at = self.now()
        if timestamp not in (None, self._last_timestamp):
            changed_at = min(changed_at, timestamp)
        entries = {}
        for task in self._pauses.enabled_tasks(changed_at):
            with _others_go_on(task.name):
                entries[task.name] = self.Entry(task, app=self.app)
        self._last_timestamp = timestamp
        return entries

    def now(self) -> datetime:
        """Return the time with which due times are compared."""
        return timezone.now()

    # -- the lock ------------------------------------------------------------------------------

    def _is_active(self) -> bool:
        """Renew the lock or try to take it, and return whether this scheduler holds it."""
        if self._lock is not None:
            if time.monotonic() - self._renewed_at >= RENEW_S:
                self._renew(self._lock)
            return True
        lock = HeldLock(LOCK_NAME, using=self._using, lease_s=LEASE_S)
        if lock.is_taken():
            return False
        began = time.monotonic()
        lock.join()
        try:
            if not lock.is_first():
                return False
            # Another scheduler may have been active since this one last looked.
            self._pauses, self._last_timestamp = Pauses(), None
            self._schedule = self.all_as_schedule()
            super().setup_schedule()
            self._lock, self._renewed_at = lock, began
        finally:
            if self._lock is None:  # This includes a signal that stops the process meanwhile.
                lock.leave()
        logger.info("This scheduler is the active one, with the fencing token %d.", lock.token)
        return True

    def _renew(self, lock: HeldLock) -> None:
        began = time.monotonic()
        lock.renew()
        self._renewed_at = began

    # -- due tasks -----------------------------------------------------------------------------

    def _write_due(self) -> bool:
        """Write one batch of due tasks to the outbox, and return whether more are due."""
        now = self.now()
        overdue = [
            zip(repeat(entry), entry.due_times(now, self.catch_up))
            for entry in self.schedule.values()
            if entry.next_due is not None and entry.next_due <= now
        ]
        due = list(islice(heapq.merge(*overdue, key=lambda each: each[1]), BATCH))
        if due and not self._write_batch(due):
            self._schedule = self.all_as_schedule()
        return len(due) == BATCH

    def _write_batch(self, due: Sequence[tuple[DueEntry, datetime]]) -> bool:
        """Write tasks to the outbox and store their due times, in one transaction.

        Skip tasks that were edited since the schedule was loaded, and return whether there were
        none.
        """
        assert self._lock is not None
        with transaction.atomic(using=self._using):
            tasks = PeriodicTask.objects.select_for_update().in_bulk({e.model.pk for e, _ in due})
            sent = [each for each in due if _is_as_loaded(tasks.get(each[0].model.pk), each[0])]
            for entry, moment in sent:
                task = tasks[entry.model.pk]
                # django-celery-beat also clears `last_run_at` when it disables a task.
                task.last_run_at = None if entry.is_one_off else moment
                task.total_run_count += 1
                task.enabled = not entry.is_one_off
            PeriodicTask.objects.bulk_update(
                tasks.values(), ["last_run_at", "total_run_count", "enabled"]
            )
            messages = []
            for entry, moment in sent:
                if not self._is_too_late(entry, moment):
                    with _others_go_on(entry.name):
                        messages.append(self._message(entry, moment))
            Message.objects.bulk_create(messages)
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
        return build_message(call)[0]

    # -- the outbox ----------------------------------------------------------------------------

    def _publish(self, signature: Signature) -> None:
        """Publish a task of the outbox. This runs in the sender's thread.

        Monitoring tools such as Sentry wrap `apply_entry()` to start a trace and a check-in. So a
        periodic task passes through that method when it is published, but not again if publishing
        has to be repeated.
        """
        headers = signature.options.get("headers") or {}
        loaded = (self._schedule or {}).get(headers.get("periodic_task_name", ""))
        if loaded is None or signature.id in self._announced:
            self._announced.get(signature.id, signature).apply_async()
            return
        entry = self.Entry(copy(loaded.model), app=self.app)  # Those tools change the entry.
        entry.task = signature.task
        entry.args = signature.args
        entry.kwargs = signature.kwargs
        entry.options = signature.options
        self.apply_entry(entry, producer=None)
        if (error := self._send_errors.pop(signature.id, None)) is not None:
            raise error

    def apply_async(self, entry: DueEntry, *args: Any, **kwargs: Any) -> Any:
        """Publish an entry for `apply_entry()`, which would only log an error and drop the task."""
        task_id = entry.options.get("task_id")
        if task_id is None:  # The entry is not from the outbox.
            return super().apply_async(entry, *args, **kwargs)
        signature = self.app.signature(entry.task, entry.args, entry.kwargs, entry.options)
        self._announced[task_id] = signature
        if len(self._announced) > ANNOUNCED_MAX:
            del self._announced[next(iter(self._announced))]
        try:
            return signature.apply_async()
        except Exception as error:
            self._send_errors[task_id] = error
            return None

    def _keep_subscriptions(self) -> None:
        if time.monotonic() >= self._upkeep_at:
            self._upkeep_at = time.monotonic() + UPKEEP_S  # An error must not hold up every tick.
            if not self._upkeep.run():
                self._upkeep_at = time.monotonic() + ERROR_PAUSE_S

    def _deliver(self) -> int:
        """Send tasks of the outbox while the lease lasts, and return how many were sent."""
        assert self._lock is not None
        if time.monotonic() - self._renewed_at >= RENEW_S:
            self._renew(self._lock)
        return self._sender.deliver(
            until=self._renewed_at + LEASE_S, wait_until=self._renewed_at + RENEW_S + BROKER_WAIT_S
        )


def _is_as_loaded(task: PeriodicTask | None, entry: DueEntry) -> bool:
    return (
        task is not None
        and task.enabled
        and task.date_changed == entry.model.date_changed
        and task.last_run_at == entry.model.last_run_at
    )


@contextmanager
def _others_go_on(name: str) -> Iterator[None]:
    """Log the error of a periodic task whose row is wrong, so that it stops no other task."""
    try:
        yield
    except Error:
        raise
    except Exception as error:
        logger.error("%s cannot be sent: %r. Correct it in the admin.", name, error)


def _scheduler_alias() -> str:
    """Return the replicated database that has the schedule, the outbox and the lock, or refuse."""
    if not settings.USE_TZ:
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler needs USE_TZ = True: without it a due time means "
            "another moment on a machine of another time zone, and two moments when summer time "
            "ends."
        )
    aliases = {router.db_for_write(model) for model in (PeriodicTask, Message, LockPlace)}
    if len(aliases) > 1 or not aliases <= set(replicated_aliases()):
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler needs the tables of django_celery_beat, "
            "raftdjango.celery and raftdjango in one replicated database; they are in "
            f"{', '.join(sorted(aliases))}. Change DATABASE_ROUTERS."
        )
    return aliases.pop()
