"""Tracks the messages that a worker holds, and keeps the queue table in sync with them.

A single transaction writes everything that has happened since the previous transaction:
acknowledgments, tasks that are about to start, the lease renewal and newly prefetched messages. It
finishes by reading back which rows belong to the holder. An uncertain commit, a lost lease or a
restore therefore needs no special handling, because the next transaction reads the actual state.

A task normally needs two transactions to start: one prefetches the message, and the other marks it
as started once Celery has decoded it and a pool process is free. If a single message arrives while
a pool process is free, the first transaction marks it *in advance*, which saves the second. A task
that is marked as started is blamed if its worker dies, so the mark is withdrawn if the gate has not
selected the task within `POLL_INTERVAL_S`.

These transactions run in a dedicated thread, so the lease is renewed even while the worker's other
threads are busy. The thread retries indefinitely, so Celery never sees a broker failure. It reads
without waiting for current data, because only a commit lets a task start, and a commit fails if its
reads were stale.

The thread is woken when the queues or the leases change. While it holds no messages, it otherwise
sleeps until a scheduled task or a lease is due. While it holds messages, it also polls, because
Celery does not announce every event that lets a task start, such as a pool that has grown.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from collections import defaultdict, deque
from contextlib import ExitStack
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from django.db import Error, connections, transaction

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.tracing import untraced
from raftdjango.backends.sqlite3.write_lock import holding_lease
from raftdjango.celery import unit_status
from raftdjango.celery.broker import notices, poison_check, queues
from raftdjango.celery.broker.leases import Leases
from raftdjango.celery.broker.poison_check import PoisonCheck
from raftdjango.celery.models import QueuedTask, WorkerLease
from raftdjango.events.wakeups import on_table_change
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.transaction import transaction_mode
from raftdjango.utils.forks import fork_barrier

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from raftdjango.celery.broker.gate import TaskGate
    from raftdjango.celery.broker.queues import MessageKey
    from raftdjango.celery.models import Notice

logger = logging.getLogger("raftdjango.celery")

TABLES = (QueuedTask._meta.db_table, WorkerLease._meta.db_table)
POLL_INTERVAL_S = 0.02
"""Polling interval while the holder has messages."""
POLL_INTERVAL_S_MIN = 0.001
"""Polling interval right after a transaction, when a task may be about to finish.

The interval backs off to `POLL_INTERVAL_S` while there is nothing to write.
"""
IDLE_SLEEP_S_MAX = 1.0
"""Maximum sleep of an idle holder. This limits the delay if the system clock is changed."""
RETRY_DELAY_S = 0.5
REVOKED_POLL_INTERVAL_S = 10.0
"""Interval between checks for scheduled tasks that are in the worker's set of revoked tasks."""
HELD_MESSAGES_MAX = 1000
"""Default prefetch limit. This also limits the number of messages settled per transaction."""
REASON_LENGTH_MAX = 1000
"""Maximum length of a stored error message.

An exception can contain any amount of data, and an oversized transaction would never commit.
"""
NOTICES_MAX = 10_000
"""Maximum number of events and replies to buffer during an outage. The oldest are dropped first."""

_fork_lock = fork_barrier()
"""Prevents forking during a holder's SQLite calls.

A child process that is forked while another thread is using SQLite cannot open the database.
"""


class Disposition(Enum):
    """What to do with a message once the worker is done with it."""

    FINISHED = auto()
    """Delete the message."""
    RETURNED = auto()
    """Return the message to its queue."""
    REJECTED = auto()
    """Dead-letter the message."""
    DIED = auto()
    """Requeue or dead-letter the message, as decided by `queues.handle_death()`."""


@dataclass(eq=False)
class HeldMessage:
    """A message that a holder has prefetched."""

    key: MessageKey
    queue: str
    task_name: str
    deaths: int
    redelivered: bool
    payload: str
    poison_check: PoisonCheck | None = None
    state: int = queues.State.TAKEN
    """The desired state of the row, which may not have been committed yet."""
    row_state: int | None = queues.State.TAKEN
    """The state of the row after the last commit, or None if the row is no longer this holder's."""
    has_started: bool = False
    """Whether the task has been selected and marked as started, so that it may enter the pool."""
    pool_result: Any = None
    """The object that the pool returned when the task was submitted."""
    disposition: Disposition | None = None
    error_text: str = ""
    """A description of the error that the task failed with, if any."""
    raised_reject: bool = False
    """Whether the task failed by raising Celery's `Reject` exception."""

    @property
    def is_lost(self) -> bool:
        """Whether the row no longer belongs to this holder."""
        return self.row_state is None

    @property
    def is_marked_in_advance(self) -> bool:
        """Whether the row is marked as started although the gate has not selected the task."""
        return self.state == queues.State.TAKEN and self.row_state in queues.STARTED_STATES

    def set_disposition(self, disposition: Disposition) -> None:
        """Set the disposition unless it is already set."""
        if self.disposition is None:
            self.disposition = disposition


class Holder:
    """Prefetches and settles the messages of one channel.

    Only one thread may call `step()`. The other public methods can be called from any thread.
    """

    def __init__(
        self, using: str, wake: Callable[[], None], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.using = using
        self._wake_consumer = wake
        self._clock = clock
        self.name = f"{socket.gethostname()} (process {os.getpid()}, {os.urandom(4).hex()})"
        self.queues: list[str] = []
        self.prefetch_limit = 0
        """Maximum number of unacknowledged messages. If 0, `HELD_MESSAGES_MAX` is used."""
        self.gate: TaskGate | None = None
        self.held: dict[MessageKey, HeldMessage] = {}
        self.undelivered: deque[HeldMessage] = deque()
        """Prefetched messages that the channel has not yet delivered to a consumer."""
        self.notices: deque[Notice] = deque(maxlen=NOTICES_MAX)
        self.is_closed = False
        self._leases = Leases(using, self.name, clock)
        self._revoked_keys: list[MessageKey] = []
        """Revoked scheduled messages to prefetch early so that Celery can discard them."""
        self._next_revoked_poll_at = 0.0
        self._last_write_at = -POLL_INTERVAL_S
        self._rotation = 0
        """Round-robin counter that determines which queue is read first."""
        self._is_commit_uncertain = False
        self._is_lock_pending = False
        """Whether the last request for the write lock has not been granted."""
        self._work_available = threading.Event()
        self._listening = ExitStack()
        self._thread = threading.Thread(target=self._run, name="raftdjango-broker", daemon=True)

    def start(self) -> None:
        """Start the background thread."""
        # Listen here, because an error in the thread would leave a worker that consumes nothing.
        self._listening.enter_context(on_table_change(self.using, TABLES, self.notify))
        self._thread.start()

    def notify(self) -> None:
        """Wake the background thread so that it checks for pending writes immediately."""
        self._work_available.set()

    def settle(self, held: HeldMessage, disposition: Disposition) -> None:
        """Record what to do with a message. Only the first disposition takes effect."""
        held.set_disposition(disposition)
        self.notify()

    def mark_decoded(self, held: HeldMessage) -> None:
        """Record that a message was decoded without crashing the worker."""
        if held.poison_check is PoisonCheck.DECODING:
            held.poison_check = PoisonCheck.PASSED
            self.notify()

    def cancel(self, queue: str) -> None:
        """Stop consuming from a queue, and requeue any prefetched tasks that have not started."""
        self.queues = [name for name in self.queues if name != queue]
        self.notify()

    def close(self) -> None:
        """Stop prefetching, and let the thread exit once all held messages are settled."""
        self.queues = []
        self.is_closed = True
        self.notify()

    def join(self, timeout_s: float) -> bool:
        """Wait for the background thread to exit. Return False on timeout."""
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def has_pending_acks(self) -> bool:
        """Return whether any acknowledgment has not been committed yet."""
        return any(held.disposition is Disposition.FINISHED for held in self.messages())

    def messages(self) -> list[HeldMessage]:
        """Return the held messages as a new list, which any thread can safely iterate over."""
        return list(self.held.copy().values())

    @untraced()
    @unchecked()
    def _run(self) -> None:
        with self._listening:
            self._step_until_closed()
        self._close_connection()

    def _step_until_closed(self) -> None:
        poll_interval_s = POLL_INTERVAL_S_MIN
        sleep_s = 0.0
        has_warned = False
        while self._should_keep_running():
            self._work_available.wait(sleep_s)
            self._work_available.clear()
            try:
                with _fork_lock:
                    has_written = self._step_and_report()
                    idle_s = 0.0 if has_written else self._idle_time_s()
            except Exception as error:
                if not has_warned:
                    logger.warning(
                        "This worker cannot write to its broker and will keep retrying: %s",
                        error,
                        exc_info=not isinstance(error, Error),
                    )
                has_warned = True
                self._prepare_retry(error)
                sleep_s = 0.0
                continue
            if has_written and has_warned:
                has_warned = False
                logger.warning("This worker can write to its broker again.")
            poll_interval_s = (
                POLL_INTERVAL_S_MIN if has_written else min(1.5 * poll_interval_s, POLL_INTERVAL_S)
            )
            sleep_s = self._pause_if_idle(idle_s, poll_interval_s)

    def _step_and_report(self) -> bool:
        """Call `step()`, and tell systemd whether the worker can take tasks."""
        if self.gate is None or not self.queues:
            return self.step()
        try:
            has_written = self.step()
        except Exception as error:
            unit_status.report_failure(error)
            raise
        unit_status.report(unit_status.TAKING_TASKS)
        return has_written

    def _pause_if_idle(self, idle_s: float, poll_interval_s: float) -> float:
        """Ignore wake-ups briefly if the holder is idle. Return how long to wait for a wake-up.

        All queues share one table. Without the pause, an idle holder would query the database after
        every commit to another worker's queue.
        """
        if idle_s <= 0:
            return poll_interval_s
        pause_s = min(idle_s, poll_interval_s)
        time.sleep(pause_s)
        return idle_s - pause_s

    def _idle_time_s(self) -> float:
        """Return how long the thread can sleep unless it is woken. If not positive, it polls."""
        if self.held or self.notices:
            return 0.0
        due_at = self._leases.next_due_at()
        if self.gate is not None:
            due_at = min(due_at, self._next_revoked_poll_at)
        until_task_s = queues.seconds_until_due(self.using, self.queues)
        return min(due_at - self._clock(), until_task_s, IDLE_SLEEP_S_MAX)

    def _should_keep_running(self) -> bool:
        return bool(not self.is_closed or self.held or self.notices or self._is_commit_uncertain)

    def _prepare_retry(self, error: Exception) -> None:
        if isinstance(error, TransactionTooLarge):
            # Drop the pending notices so that an oversized reply cannot block tasks forever.
            self.notices.clear()
        self._close_connection()
        time.sleep(RETRY_DELAY_S)

    def _close_connection(self) -> None:
        with _fork_lock:
            connections[self.using].close()

    def step(self) -> bool:
        """Commit the pending changes if a write is due. Return whether a write was due."""
        if self.gate is not None:
            self.gate.select_tasks()
            self._start_marked_tasks()
            self._find_revoked(self.gate)
        self._release_unconsumed()
        if not self._is_write_due():
            return False
        has_timed_out = self._is_lock_pending
        self._is_lock_pending = True
        with (
            holding_lease(),
            transaction_mode("IMMEDIATE", self.using),
            transaction.atomic(self.using),
        ):
            replication_of(connections[self.using]).transaction.acquire_write_lock()
            self._is_lock_pending = False
            if has_timed_out:
                self._leases.extend_others()
            if self.gate is not None:
                # More tasks may have finished while this thread was waiting for the lock.
                self.gate.select_tasks()
            if not self._is_write_due():
                # Idle workers are woken together, and another worker has taken the task. That
                # worker needs the write lock again to start the task, so release the lock now.
                return False
            self._is_commit_uncertain = True
            self._withdraw_advance_marks()
            settled = self._write_dispositions()
            passed, to_decode = self._write_poison_checks()
            row_states, new_messages = self._write_held_messages(settled)
            posted_notices = list(self.notices.copy())[: notices.BATCH_SIZE]
            if posted_notices:
                notices.post(self.using, posted_notices)
        self._is_commit_uncertain = False
        self._last_write_at = self._clock()
        for _ in posted_notices:
            self.notices.popleft()
        self._revoked_keys = []
        self._reconcile(settled, row_states, new_messages)
        self._advance_poison_checks(passed, to_decode)
        self._wake_consumer()
        return True

    def _start_marked_tasks(self) -> None:
        """Start the selected tasks that were marked in advance, without another transaction.

        An old mark is not trusted, because another worker may have taken over the task since.
        """
        if self._is_commit_uncertain or not self._has_just_written():
            return
        for held in self._unstarted_messages():
            if held.state in queues.STARTED_STATES and held.state == held.row_state:
                held.has_started = True
                self._wake_consumer()

    def _has_just_written(self) -> bool:
        return self._clock() - self._last_write_at < POLL_INTERVAL_S

    def _find_revoked(self, gate: TaskGate) -> None:
        """Look for scheduled tasks that were sent after they were revoked, such as retries.

        `revoke()` could not delete these tasks, and the workers may forget the revocation before
        the tasks are due. Prefetching them now lets Celery discard them, as it does with Redis.
        """
        if self._clock() >= self._next_revoked_poll_at:
            self._next_revoked_poll_at = self._clock() + REVOKED_POLL_INTERVAL_S
            self._revoked_keys = queues.find_scheduled(self.using, self.queues, gate.revoked_ids())

    def _release_unconsumed(self) -> None:
        """Mark prefetched messages for requeueing if their queue is no longer consumed."""
        for held in self.messages():
            if held.queue not in self.queues and held.state == queues.State.TAKEN:
                held.set_disposition(Disposition.RETURNED)

    def _is_write_due(self) -> bool:
        """Return whether to run a transaction now.

        Task starts are written immediately. While prefetched tasks are waiting, routine writes
        are delayed by up to `POLL_INTERVAL_S` so that they can share a transaction with the
        next start.
        """
        if self._revoked_keys or self._has_poison_check_writes():
            return True
        unstarted = self._unstarted_messages()
        if self._is_commit_uncertain or any(held.state != queues.State.TAKEN for held in unstarted):
            return True
        if unstarted and self._has_just_written():
            return False
        return self._has_routine_writes()

    def _unstarted_messages(self) -> list[HeldMessage]:
        return [
            held for held in self.messages() if not held.has_started and held.disposition is None
        ]

    def _has_poison_check_writes(self) -> bool:
        if self._passed_poison_check():
            return True
        return poison_check.next_to_decode(self.messages()) is not None

    def _has_routine_writes(self) -> bool:
        is_holding = any(not held.is_lost for held in self.messages())
        return (
            self._leases.needs_write(is_holding=is_holding)
            or bool(self.notices)
            or any(held.disposition is not None for held in self.messages())
            or any(held.is_marked_in_advance for held in self.messages())
            or (self._free_slots() > 0 and queues.has_work(self.using, self.queues))
        )

    def _free_slots(self) -> int:
        """Return how many more messages may be prefetched."""
        if not self.queues:
            return 0
        limit = self.prefetch_limit or HELD_MESSAGES_MAX
        return limit - sum(held.disposition is None for held in self.messages())

    def _withdraw_advance_marks(self) -> None:
        if keys := [held.key for held in self.messages() if held.is_marked_in_advance]:
            queues.still_held_by(self.using, self.name, keys).update(state=queues.State.TAKEN)

    def _write_dispositions(self) -> list[HeldMessage]:
        """Delete, requeue or dead-letter the settled messages, and return them."""
        settled = [held for held in self.messages() if held.disposition is not None][
            :HELD_MESSAGES_MAX
        ]
        keys_by_outcome = defaultdict(list)
        for held in settled:
            died_decoding = (
                held.poison_check is PoisonCheck.DECODING and held.disposition is Disposition.DIED
            )
            if held.poison_check is not None and not died_decoding:
                poison_check.restore_crash_count(self.using, self.name, held)
            reason = (
                ""
                if held.disposition is Disposition.FINISHED
                else held.error_text[:REASON_LENGTH_MAX]
            )
            keys_by_outcome[held.disposition, reason].append(held.key)
        for (disposition, reason), keys in keys_by_outcome.items():
            self._write_disposition(disposition, reason, keys)
        return settled

    def _write_disposition(
        self, disposition: Disposition | None, reason: str, keys: list[MessageKey]
    ) -> None:
        if disposition is Disposition.FINISHED:
            queues.acknowledge(self.using, keys)
            return
        rows = queues.still_held_by(self.using, self.name, keys)
        if disposition is Disposition.RETURNED:
            queues.requeue(rows)
        elif disposition is Disposition.DIED:
            queues.handle_death(rows, reason or "The task exceeded its time limit.")
        elif reason:
            queues.dead_letter(rows, f"Worker {self.name} rejected the task: {reason}")
        else:
            queues.dead_letter(
                rows,
                f"Worker {self.name} rejected the task because the task is not registered or its "
                "message could not be decoded.",
            )

    def _passed_poison_check(self) -> list[HeldMessage]:
        return [held for held in self.messages() if held.poison_check is PoisonCheck.PASSED]

    def _write_poison_checks(self) -> tuple[list[HeldMessage], HeldMessage | None]:
        """Update the crash counts of suspected poison messages.

        Return the messages that were decoded successfully, and the next message to decode, if any.
        """
        to_decode = poison_check.next_to_decode(self.messages())
        if to_decode is not None:
            poison_check.increment_crash_count(self.using, self.name, to_decode)
        passed = self._passed_poison_check()
        for held in passed:
            poison_check.restore_crash_count(self.using, self.name, held)
        return passed, to_decode

    def _advance_poison_checks(
        self, passed: list[HeldMessage], to_decode: HeldMessage | None
    ) -> None:
        for held in passed:
            held.poison_check = None
        if to_decode is not None:
            to_decode.poison_check = PoisonCheck.DECODING
            self.undelivered.append(to_decode)

    def _write_held_messages(
        self, settled: list[HeldMessage]
    ) -> tuple[dict[MessageKey, int], list[HeldMessage]]:
        """Mark the selected tasks as started, prefetch more messages and update the lease.

        Return the state of each row that belongs to this holder, and the new messages.
        """
        remaining = {held.key: held for held in set(self.messages()) - set(settled)}
        for state in queues.STARTED_STATES:
            if keys := [key for key, held in remaining.items() if held.state == state]:
                queues.mark_started(self.using, self.name, keys, state)
        self._prefetch()
        row_states = queues.held_states(self.using, self.name)
        new_keys = row_states.keys() - remaining.keys()
        new_messages = self._load_messages(new_keys) if new_keys else []
        if len(new_messages) == 1 and (advance_state := self._advance_state(new_messages[0])):
            queues.mark_started(self.using, self.name, new_keys, advance_state)
            row_states[new_messages[0].key] = advance_state
        self._leases.write(is_holding=bool(row_states))
        return row_states, new_messages

    def _advance_state(self, held: HeldMessage) -> int | None:
        """Return the state with which to mark a new message in advance, or None.

        No other message may be waiting, because that message would be first in line for the pool,
        and could crash the worker while it is being decoded. A redelivered message is excluded
        because it may have crashed a worker before.
        """
        if self.gate is None or held.redelivered or held.poison_check or self._revoked_keys:
            return None
        if any(other.state == queues.State.TAKEN for other in self._unstarted_messages()):
            return None
        return self.gate.predict_start(held.task_name)

    def _prefetch(self) -> None:
        queue_names = self.queues
        self._rotation += 1
        if queue_names and (free_slots := self._free_slots()) > 0:
            first = self._rotation % len(queue_names)
            rotated_names = queue_names[first:] + queue_names[:first]
            queues.prefetch(self.using, self.name, rotated_names, free_slots)
        if self._revoked_keys:
            queues.prefetch_scheduled(self.using, self.name, self._revoked_keys)

    def _load_messages(self, keys: Collection[MessageKey]) -> list[HeldMessage]:
        messages = []
        for row in queues.load(self.using, keys):
            held = HeldMessage(
                key=(row.id, row.tag),
                queue=row.queue,
                task_name=row.task,
                deaths=row.deaths,
                redelivered=bool(row.redelivered),
                payload=row.payload,
            )
            if row.error == queues.PREFETCHED_AT_DEATH and self.gate is not None:
                held.poison_check = PoisonCheck.WAITING
            messages.append(held)
        return messages

    def _reconcile(
        self,
        settled: list[HeldMessage],
        row_states: dict[MessageKey, int],
        new_messages: list[HeldMessage],
    ) -> None:
        """Update the in-memory state to match the rows read by the committed transaction."""
        for held in settled:
            del self.held[held.key]
        self.held.update((held.key, held) for held in new_messages)
        for held in self.messages():
            self._reconcile_message(held, row_states.get(held.key))
        self.undelivered.extend(held for held in new_messages if held.poison_check is None)

    def _reconcile_message(self, held: HeldMessage, row_state: int | None) -> None:
        held.row_state = row_state
        if held.is_lost and not held.has_started and held.disposition is None:
            held.disposition = Disposition.RETURNED
            del self.held[held.key]
        elif row_state == held.state and row_state != queues.State.TAKEN:
            held.has_started = True
