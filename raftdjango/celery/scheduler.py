"""A `celery beat` scheduler that runs on every machine but is active on only one at a time.

The active scheduler holds a named lock from `raftdjango.locks`. It writes due tasks to the outbox
and stores their due times in a single transaction, which commits only if the lock is still held.
Each due time therefore produces exactly one outbox row, even if the scheduler dies. The scheduler's
`Sender` then publishes the outbox and the `@on_change` tasks to the broker.

The active scheduler renews its lease only while it has work, so an idle site writes nothing. See
`standby.py` for when another scheduler takes over.

The scheduler polls the local database without waiting for current data. An outdated schedule does
no harm, because the transaction reads each due task's row again, and commits only if it is current.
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
from operator import itemgetter
from typing import TYPE_CHECKING, Any

from celery import schedules
from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.db import Error, close_old_connections, connections, router, transaction
from django.utils import timezone
from django.utils.functional import cached_property
from django_celery_beat.models import PeriodicTask
from django_celery_beat.schedulers import DatabaseScheduler

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.celery import scheduler_lock, unit_status
from raftdjango.celery.changes import declared_listeners
from raftdjango.celery.defined_tasks import follow_settings
from raftdjango.celery.due_times import DueEntry
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import build_message
from raftdjango.celery.sender import Sender, set_transport_defaults
from raftdjango.celery.standby import Standby
from raftdjango.celery.subscribing import SubscriptionMaintainer
from raftdjango.conf import replicated_aliases
from raftdjango.events.sources import local_database
from raftdjango.exceptions import LockLost
from raftdjango.models import LockPlace

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from celery.canvas import Signature

    from raftdjango.locks import HeldLock

logger = logging.getLogger("raftdjango.celery")

RENEWAL_INTERVAL_S = 2.0
"""Interval between renewals of the lease while work is pending."""
TICK_INTERVAL_S = 0.25
"""Interval for polling the local database for changes to the outbox, schedule and lock."""
RETRY_DELAY_S = 2.0
"""Delay before the next tick after a database error or the loss of the lock."""
BROKER_TIMEOUT_S = 1.0
"""Maximum time for which waiting on the broker may delay a lease renewal.

This is also the retry delay after a broker error.
"""
STEP_DOWN_TIMEOUT_S = 30.0
"""If sending keeps failing for this long, the scheduler steps down to let a standby take over."""
SUBSCRIPTION_CHECK_INTERVAL_S = 30.0
"""Interval at which `@on_change` subscriptions are checked and, if necessary, renewed."""
CATCH_UP = timedelta(minutes=10)
BATCH_SIZE = 200
APPLIED_SIGNATURES_MAX = 1000
"""Maximum size of the cache of signatures that have been processed by `apply_entry()`."""


class Scheduler(DatabaseScheduler):  # type: ignore[misc]
    """A highly available django-celery-beat scheduler that triggers each scheduled run once."""

    Entry = DueEntry
    _last_timestamp: datetime | None = None
    catch_up = CATCH_UP
    """How far back the scheduler catches up on missed runs.

    All runs missed within this period are sent late. If a task has only older missed runs, just the
    most recent is sent.
    """

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        self._using = _scheduler_alias()
        self._lock: HeldLock | None = None
        self._renewed_at = 0.0
        self._answered_token = 0
        """The lock's last token when this scheduler last answered a request for a renewal."""
        self._defined_names: set[str] = set()
        """The names of the periodic tasks that the settings define."""
        self._pause_tracker = PauseTracker()
        self._subscriptions = SubscriptionMaintainer(self._using)
        self._next_subscription_check_at = 0.0
        self._is_ticking = False
        self._was_interrupted = False
        self._applied_signatures: dict[str, Signature] = {}
        """Recent signatures by task ID, including any changes made during `apply_entry()`."""
        self._send_errors: dict[str, Exception] = {}
        """Errors caught by `apply_async()`, keyed by task ID. `_publish()` re-raises them."""
        super().__init__(*args, **kwargs)
        set_transport_defaults(self.app)
        self._sender = Sender(self._using, self.app, self._publish)

    # -- Methods called by celery beat ---------------------------------------------------------

    def setup_schedule(self) -> None:
        """Do nothing. `beat_schedule` is saved only when this scheduler becomes active."""

    def sync(self) -> None:
        """Do nothing. Due times are saved in the transaction that adds tasks to the outbox."""

    def tick(self, *args: Any, **kwargs: Any) -> float:
        """Send due tasks if this scheduler is active, and return the delay until the next tick."""
        try:
            self._is_ticking = True
            return self._tick()
        finally:
            self._is_ticking = False
            if self._was_interrupted:
                self.close()
                # Beat's signal handler has already raised `SystemExit`, but the exception is lost
                # if the signal arrived during an SQLite callback.
                raise SystemExit

    @untraced()
    @unchecked()
    def _tick(self) -> float:
        started_at = time.monotonic()
        try:
            self._maintain_subscriptions()
            if not self._is_active():
                self._sender.record()
                unit_status.report(unit_status.STANDBY)
                return TICK_INTERVAL_S
            has_more_due = self._write_due_tasks()
            sent_count = self._deliver()
            unit_status.report(unit_status.ACTIVE)
            if sent_count or has_more_due:
                return 0.0
            failure_duration_s = self._sender.failure_duration_s()
            if failure_duration_s < STEP_DOWN_TIMEOUT_S:
                return BROKER_TIMEOUT_S if failure_duration_s else TICK_INTERVAL_S
            logger.info(
                "This scheduler cannot reach the broker and is stepping down so that another "
                "scheduler can take over."
            )
            self._release_lock()
        except LockLost:
            self._lock = None
            self._sender.stop()
            logger.warning(
                "This scheduler could not renew its lock in time and is now on standby. Another "
                "scheduler may have taken over."
            )
        except Error as error:
            logger.warning("This scheduler cannot send tasks right now and will retry: %s", error)
            unit_status.report_failure(error)
            close_old_connections()
            if time.monotonic() - started_at > RETRY_DELAY_S:
                # Rejoin the queue for the write lock at once. Otherwise, a standby could get that
                # lock first, take over, and send the tasks that this scheduler has not recorded.
                return 0.0
        return RETRY_DELAY_S

    def close(self) -> None:
        """Release the lock so that another scheduler can take over immediately."""
        # Beat calls this method from its signal handler, possibly in the middle of a write. In that
        # case, `tick()` calls it again after the write has finished.
        self._was_interrupted = self._is_ticking
        if self._was_interrupted:
            return
        self._release_lock()
        self._sender.close()
        super().close()

    def _release_lock(self) -> None:
        lock = self._lock
        self._lock = None
        if lock is not None:
            try:
                self._sender.stop(timeout_s=BROKER_TIMEOUT_S)
                self._sender.record()
                lock.leave()
            except Error as error:
                logger.warning(
                    "This scheduler could not release its lock. Another scheduler can take over "
                    "when the lease expires, within %g seconds. The error was: %s",
                    scheduler_lock.LEASE_S,
                    error,
                )

    def schedule_changed(self) -> bool:
        """Return whether the schedule was edited since it was loaded.

        Any difference between the timestamps counts as a change, because an edit can have an
        earlier timestamp if it was made on a machine whose clock is behind.
        """
        return self._read_timestamp() != self._last_timestamp

    def _read_timestamp(self) -> datetime | None:
        """Return the time of the schedule's last edit."""
        # This runs on every tick, and `Changes.last_change()` would cost far more than its query.
        sql = f"SELECT last_update FROM {self.Changes._meta.db_table} WHERE ident = 1"  # noqa: S608
        with local_database(self._using) as database:
            rows = database.execute(sql).fetchall()
        timestamp: datetime | None = rows[0][0] if rows else None
        if timestamp is not None and timezone.is_naive(timestamp):
            timestamp = timezone.make_aware(timestamp, connections[self._using].timezone)
        return timestamp

    def all_as_schedule(self) -> dict[str, DueEntry]:
        """Load all enabled tasks. Unlike the base class, don't filter crontabs by hour."""
        if self._lock is not None:  # A restore may have brought back a task that was removed.
            follow_settings(self._defined_names, self._lock)
        timestamp = self.Changes.last_change()
        # `QuerySet.update()` doesn't set the timestamp, so default to the current time.
        changed_at = self.now()
        if timestamp not in (None, self._last_timestamp):
            changed_at = min(changed_at, timestamp)
        entries = {}
        for task in self._pause_tracker.enabled_tasks(changed_at):
            with _log_task_errors(task.name):
                entries[task.name] = self.Entry(task, app=self.app)
        self._last_timestamp = timestamp
        return entries

    def now(self) -> datetime:
        """Return the current time, as used to decide which tasks are due."""
        return timezone.now()

    # -- Locking -------------------------------------------------------------------------------

    def _is_active(self) -> bool:
        """Return whether this scheduler holds the lock, after taking over if it should."""
        holder = scheduler_lock.read_holder(self._using)
        if self._lock is not None:
            if holder is not None and holder.token == self._lock.token:
                if holder.last_token != self._answered_token:
                    self._renew(self._lock)
                    self._answered_token = holder.last_token
                return True
            logger.info("This scheduler no longer holds the lock, and is now on standby.")
            self._lock = None
            self._sender.stop()
        if holder and not self._standby.should_take_over(
            holder, self._read_timestamp(), self.now()
        ):
            return False
        return self._take_over()

    @cached_property
    def _standby(self) -> Standby:
        return Standby(
            self._using,
            self.app,
            settings=self._settings_description,
            has_unsent_tasks=self._sender.has_unsent_tasks,
        )

    @cached_property
    def _settings_description(self) -> str:
        """A text that differs between schedulers that would store or send different tasks."""
        return scheduler_lock.describe_settings(
            sorted(self._names_in_settings()),
            sorted(self.app.conf.beat_schedule.items(), key=itemgetter(0)),
            sorted(listener.key for listener in declared_listeners),
        )

    def _take_over(self) -> bool:
        """Try to acquire the lock, and return whether this scheduler is now active."""
        lock = scheduler_lock.new_slot(self._using)
        if lock.is_taken():
            return False
        started_at = time.monotonic()
        lock.join()
        try:
            if not lock.is_first():
                return False
            # Discard cached state, since another scheduler may have been active in the meantime.
            self._pause_tracker = PauseTracker()
            self._last_timestamp = None
            self._schedule = self.all_as_schedule()
            self._store_settings(lock)
            scheduler_lock.announce_settings(lock, self._settings_description)
            self._lock = lock
            self._renewed_at = started_at
            self._answered_token = lock.token
        finally:
            # If activation failed or was interrupted by a signal, leave the lock's queue.
            if self._lock is None:
                lock.leave()
        logger.info("This scheduler is now active, with fencing token %d.", lock.token)
        return True

    def _names_in_settings(self) -> set[str]:
        """Return the names of the periodic tasks that the settings define."""
        names = set(self.app.conf.beat_schedule)
        if self.app.conf.result_expires:
            names.add("celery.backend_cleanup")
        return names

    def _store_settings(self, lock: HeldLock) -> None:
        """Store the tasks that the settings define, and disable those that have been removed."""
        names = self._names_in_settings()
        self._defined_names = names
        # Saving an entry can overwrite its row's note, and a new row has no note yet.
        follow_settings(names, lock)
        super().setup_schedule()
        follow_settings(names, lock)

    def _renew(self, lock: HeldLock) -> None:
        started_at = time.monotonic()
        lock.renew()
        self._renewed_at = started_at

    # -- Due tasks -----------------------------------------------------------------------------

    def _write_due_tasks(self) -> bool:
        """Write one batch of due tasks to the outbox, and return whether more may be due."""
        now = self.now()
        runs_per_entry = [
            zip(repeat(entry), entry.due_times(now, self.catch_up))
            for entry in self.schedule.values()
            if entry.next_due is not None and entry.next_due <= now
        ]
        runs = list(islice(heapq.merge(*runs_per_entry, key=itemgetter(1)), BATCH_SIZE))
        if runs and not self._write_batch(runs):
            self._schedule = self.all_as_schedule()
        return len(runs) == BATCH_SIZE

    def _write_batch(self, runs: Sequence[tuple[DueEntry, datetime]]) -> bool:
        """Write tasks to the outbox and store their due times, in one transaction.

        Skip tasks that have been edited since the schedule was loaded. Return True if no task was
        skipped for that reason.
        """
        assert self._lock is not None
        started_at = time.monotonic()
        with transaction.atomic(using=self._using):
            keys = {entry.model.pk for entry, _ in runs}
            tasks = PeriodicTask.objects.select_for_update().in_bulk(keys)
            valid_runs = [
                (entry, due)
                for entry, due in runs
                if _is_unchanged(tasks.get(entry.model.pk), entry)
            ]
            _save_runs(tasks, valid_runs)
            Message.objects.bulk_create(self._build_messages(valid_runs))
            self._lock.confirm()
        self._renewed_at = started_at
        for entry, due in valid_runs:
            entry.mark_sent(due)
        return len(valid_runs) == len(runs)

    def _build_messages(self, runs: Sequence[tuple[DueEntry, datetime]]) -> list[Message]:
        """Return unsaved outbox rows for the given runs, omitting expired and invalid runs."""
        messages = []
        for entry, due in runs:
            if not self._is_too_late(entry, due):
                with _log_task_errors(entry.name):
                    messages.append(self._build_message(entry, due))
        return messages

    def _is_too_late(self, entry: DueEntry, due: datetime) -> bool:
        late_s = (self.now() - due).total_seconds()
        deadline = self.app.conf.beat_cron_starting_deadline
        if deadline is None or not isinstance(entry.schedule, schedules.crontab):
            deadline = math.inf
        if entry.model.expire_seconds is not None:
            deadline = min(deadline, entry.model.expire_seconds)
        return bool(late_s > deadline)

    def _build_message(self, entry: DueEntry, due: datetime) -> Message:
        assert self._lock is not None
        headers = {
            **entry.options.get("headers", {}),
            "celery_beat_task": True,
            "due": due.isoformat(),
            "fencing_token": self._lock.token,
        }
        options = {**entry.options, "headers": headers, "task_id": entry.task_id(due)}
        if entry.model.expire_seconds is not None:
            options["expires"] = due + timedelta(seconds=entry.model.expire_seconds)
        signature = self.app.signature(entry.task, args=entry.args, kwargs=entry.kwargs, **options)
        message, _ = build_message(signature)
        return message

    # -- Outbox --------------------------------------------------------------------------------

    def _publish(self, signature: Signature) -> None:
        """Publish an outbox task. This method runs in the sender's thread.

        Monitoring tools such as Sentry wrap `apply_entry()` to start a trace and a check-in. A
        periodic task is therefore published through that method, but only on the first attempt.
        """
        headers = signature.options.get("headers") or {}
        loaded_entry = (self._schedule or {}).get(headers.get("periodic_task_name", ""))
        if loaded_entry is None or signature.id in self._applied_signatures:
            self._applied_signatures.get(signature.id, signature).apply_async()
            return
        # Use a copy, because monitoring tools modify the entry.
        entry = self.Entry(copy(loaded_entry.model), app=self.app)
        entry.task = signature.task
        entry.args = signature.args
        entry.kwargs = signature.kwargs
        entry.options = signature.options
        self.apply_entry(entry, producer=None)
        if (error := self._send_errors.pop(signature.id, None)) is not None:
            raise error

    def apply_async(self, entry: DueEntry, *args: Any, **kwargs: Any) -> Any:
        """Publish an entry on behalf of `apply_entry()`.

        Errors are saved for `_publish()`, because `apply_entry()` would log them and drop the task.
        """
        task_id = entry.options.get("task_id")
        if task_id is None:  # The entry is not from the outbox.
            return super().apply_async(entry, *args, **kwargs)
        signature = self.app.signature(entry.task, entry.args, entry.kwargs, entry.options)
        self._applied_signatures[task_id] = signature
        if len(self._applied_signatures) > APPLIED_SIGNATURES_MAX:
            oldest_task_id = next(iter(self._applied_signatures))
            del self._applied_signatures[oldest_task_id]
        try:
            return signature.apply_async()
        except Exception as error:
            self._send_errors[task_id] = error
            return None

    def _maintain_subscriptions(self) -> None:
        if time.monotonic() >= self._next_subscription_check_at:
            # Schedule the next check first, so that a persistent error doesn't abort every tick.
            self._next_subscription_check_at = time.monotonic() + SUBSCRIPTION_CHECK_INTERVAL_S
            if not self._subscriptions.run():
                self._next_subscription_check_at = time.monotonic() + RETRY_DELAY_S

    def _deliver(self) -> int:
        """Send outbox tasks while the lease is valid, and return the number sent."""
        assert self._lock is not None
        if self._sender.is_idle() and not self._sender.has_unsent_tasks():
            return 0
        if time.monotonic() - self._renewed_at >= RENEWAL_INTERVAL_S:
            self._renew(self._lock)
        return self._sender.deliver(
            send_deadline=self._renewed_at + scheduler_lock.LEASE_S,
            wait_deadline=self._renewed_at + RENEWAL_INTERVAL_S + BROKER_TIMEOUT_S,
        )


def _save_runs(tasks: dict[int, PeriodicTask], runs: Sequence[tuple[DueEntry, datetime]]) -> None:
    """Store the due time and run count of each task, and disable one-off tasks."""
    for entry, due in runs:
        task = tasks[entry.model.pk]
        # Like django-celery-beat, clear `last_run_at` when disabling a task.
        task.last_run_at = None if entry.is_one_off else due
        task.total_run_count += 1
        task.enabled = not entry.is_one_off
    PeriodicTask.objects.bulk_update(tasks.values(), ["last_run_at", "total_run_count", "enabled"])


def _is_unchanged(task: PeriodicTask | None, entry: DueEntry) -> bool:
    """Return whether a task's row is still enabled and unmodified since `entry` was loaded."""
    return (
        task is not None
        and task.enabled
        and task.date_changed == entry.model.date_changed
        and task.last_run_at == entry.model.last_run_at
    )


@contextmanager
def _log_task_errors(name: str) -> Iterator[None]:
    """Log and suppress errors from an invalid periodic task, so that other tasks still run."""
    try:
        yield
    except Error:
        raise
    except Exception as error:
        logger.error(
            "The periodic task %s cannot be sent: %r. Correct the task in the admin.", name, error
        )


def _scheduler_alias() -> str:
    """Return the alias of the replicated database that stores the schedule, outbox and lock.

    Raise `ImproperlyConfigured` if the project's settings don't support the scheduler.
    """
    if not settings.USE_TZ:
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler requires USE_TZ = True. Naive due times are ambiguous if "
            "machines are in different time zones, and also when daylight saving time ends."
        )
    aliases = {router.db_for_write(model) for model in (PeriodicTask, Message, LockPlace)}
    if len(aliases) > 1 or not aliases <= set(replicated_aliases()):
        raise ImproperlyConfigured(
            "raftdjango.celery.Scheduler requires the tables of django_celery_beat, "
            "raftdjango.celery and raftdjango to be in one replicated database, but they are "
            f"routed to {', '.join(sorted(aliases))}. Check your DATABASE_ROUTERS setting."
        )
    return aliases.pop()


class PauseTracker:
    """Tracks which periodic tasks are disabled and re-enabled while a scheduler is active.

    A task's due times are calculated from `last_run_at`, falling back to `start_time` or
    `date_changed`. Neither the admin actions nor `update(enabled=...)` record when a task is
    re-enabled, so the scheduler detects the change and records the time itself.
    """

    def __init__(self) -> None:
        self._enabled_tasks_by_pk: dict[int, PeriodicTask] = {}
        self._disabled_pks: set[int] = set()

    def enabled_tasks(self, changed_at: datetime) -> list[PeriodicTask]:
        """Update the rows of tasks that were disabled or re-enabled, and return the enabled tasks.

        `changed_at` is the time of the most recent change to the schedule.
        """
        # Load only the primary keys of disabled tasks, since old one-off tasks can accumulate.
        paused = PeriodicTask.objects.filter(enabled=False)
        disabled = set(paused.values_list("pk", flat=True))
        # Clearing `last_run_at` lets a later scheduler detect that the task was disabled. Most ways
        # of disabling a task have already cleared it.
        with_last_run = paused.exclude(last_run_at=None)
        if with_last_run.exists():
            with_last_run.update(last_run_at=None)
        tasks = PeriodicTask.objects.filter(enabled=True)
        enabled = tasks.select_related("interval", "crontab", "solar", "clocked").in_bulk()
        # A task may have been enabled or disabled between the two queries.
        disabled |= self._enabled_tasks_by_pk.keys() - enabled.keys()
        for key, task in enabled.items():
            last_known_run = self._enabled_tasks_by_pk.get(key, task).last_run_at
            has_run = task.total_run_count > 0 or last_known_run is not None
            if key in self._disabled_pks or (has_run and task.last_run_at is None):
                # Use the latest timestamp, because `changed_at` may have been set by a machine with
                # a slow clock.
                _resume(task, max(changed_at, task.date_changed, last_known_run or changed_at))
        self._enabled_tasks_by_pk = enabled
        self._disabled_pks = disabled - enabled.keys()
        return list(enabled.values())


def _resume(task: PeriodicTask, since: datetime) -> None:
    """Restart a task's schedule from `since`, updating both the row and the `task` instance."""
    fields: dict[str, object]
    if (task.total_run_count or task.start_time) and not task.one_off:
        fields = {"last_run_at": since}
    else:
        # django-celery-beat also resets the run count of a one-off task.
        fields = {"last_run_at": None, "date_changed": since, "total_run_count": 0}
    # Don't overwrite a concurrent edit. Such an edit makes the scheduler reload the schedule.
    PeriodicTask.objects.filter(
        pk=task.pk, enabled=True, date_changed=task.date_changed, last_run_at=task.last_run_at
    ).update(**fields)
    for name, value in fields.items():
        setattr(task, name, value)
