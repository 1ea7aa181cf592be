"""The state of one period during which a transaction holds the write lock, and its time limits.

A transaction that is idle may be waiting for a payment, after which a conflict would be costly. It
therefore keeps the lock, unless its mode says otherwise (see `HoldPhase`). If it has only read, it
yields just before a waiter would fail, because it would block nobody on stock SQLite. If it has
written, the waiters fail first, as they do on stock SQLite.

The transaction's thread and the watchdog thread share each `LockHold`, under these rules:

* Both threads may read every attribute, but only this module assigns them. The methods are grouped
  by the thread that calls them.
* `must_yield` is never cleared, so either thread may set it without a mutex. A transaction that
  acquires the lock again gets a new `LockHold`, which a late request to yield cannot affect.
* The watchdog may release the lock while a statement is running, if the holder is a READER or the
  statement is a long query. The hold's mutex keeps that release from overlapping with the
  transaction's first write or its next lock request.
* Every other yield requires `TransactionState.mutex`. A thread that needs both mutexes acquires the
  transaction's mutex first.
"""

from __future__ import annotations

import math
import threading
import time
from dataclasses import dataclass, field
from enum import Enum
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.idle.sampler import IdleSampler
from raftdjango.backends.sqlite3.modes import READER_HOLD_LIMIT_S
from raftdjango.formats.wire.application_pb2 import LockEvent, LockState
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S

if TYPE_CHECKING:
    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.write_lock import WriteLock


class HoldPhase(Enum):
    """How readily a transaction yields the lock. The only transition is from READER to FIRM."""

    READER = "reader"
    """The transaction has a default mode and has not written, so the short reader limits apply."""
    FIRM = "firm"
    """As on stock SQLite, the lock is kept even while the thread waits for another database."""
    SOFT = "soft"
    """The mode is not IMMEDIATE, and the project's own limits apply before and after a write."""


@dataclass(slots=True, kw_only=True)
class HoldLimits:
    """Limits on how long a transaction may hold the write lock while others are waiting."""

    idle_s: float
    """Maximum time between statements."""
    total_s: float
    """Maximum total time since the lock was granted, unless the transaction has written."""
    writer_total_s: float
    """The same limit after the transaction's first write."""
    reader_idle_s: float
    """Maximum time between statements in the READER phase."""


@dataclass(slots=True, eq=False, kw_only=True)
class LockHold:
    """The state of one continuous period during which a transaction holds the write lock."""

    # These attributes never change.
    token: bytes
    """The id that identifies the transaction to the leader."""
    alias: str
    holder: WriteLock
    """A weak proxy to the `WriteLock`, so that a thread's locks are released when it exits."""
    thread_id: int
    thread: threading.Thread = field(default_factory=threading.current_thread)
    caller: str
    """The view, task or command that holds the lock. Other threads need this to report events."""
    granted_at: float
    """The monotonic time at which the lock was granted."""
    limits: HoldLimits
    locked_tables: frozenset[str]
    """The tables in which other transactions held row locks when the write lock was granted."""
    proven_index: int = 0
    """If the grant was a proof of current data, its log index. See `LockState.is_proof`."""
    idle_sampler: IdleSampler = field(default_factory=IdleSampler)
    _mutex: threading.RLock = field(default_factory=threading.RLock)

    # Only the transaction's thread changes these attributes.
    phase: HoldPhase
    has_written: bool = False
    has_progressed: bool = False
    """Whether the transaction has completed a new statement since it acquired the lock."""
    waits_out_of_order: bool = False
    """Whether the thread is waiting for a lock in a database listed earlier in `DATABASES`."""
    waits_for_rows: bool = False
    """Whether the thread is waiting for row locks in another database."""
    row_wait_started_at: float = 0.0
    query_deadline: float = math.inf
    """The time from which the running query must not keep other transactions waiting."""

    # Only the watchdog changes these attributes.
    is_lost: bool = False
    """Whether the leader has already revoked the lock."""
    has_waiters: bool = False
    """Whether other transactions were waiting at the watchdog's last check."""
    has_yielded_in_query: bool = False
    """Whether the watchdog has released the lock because a query ran past its deadline."""
    last_check_s: float = 0.0
    """The time of the watchdog's last check, in seconds since `granted_at`."""

    # Either thread may set these attributes.
    must_yield: bool = False
    """Whether the transaction must yield the lock as soon as possible."""
    reader_deadline: float | None
    """The time at which a READER must yield the lock.

    If the lock request was not optional, this is None until the replay and the first query have
    finished.
    """

    # -- The transaction's thread -----------------------------------------------------------------

    def begin_writing(self) -> bool:
        """Switch to the limits for writers. Return False if the reader must yield instead."""
        self.has_written = True
        self.finish_query()  # A signal handler can write in the middle of a query.
        if self.phase is not HoldPhase.READER:
            return not self.has_yielded_in_query
        with self._mutex:
            if not self.must_yield:
                self.phase = HoldPhase.FIRM
            return not self.must_yield

    def start_query(self, *, reader_limit_s: float) -> None:
        """Allow the watchdog to release the lock if the next query outlasts the time limit."""
        if self.phase is HoldPhase.READER:
            self.query_deadline = time.monotonic() + reader_limit_s
        else:
            self.query_deadline = self.granted_at + self.limits.total_s

    def finish_query(self) -> None:
        """Withdraw that permission, and wait for the watchdog if it is releasing the lock."""
        with self._mutex:
            self.query_deadline = math.inf

    def record_progress(self) -> None:
        """Record that a statement has finished, other than in a replay."""
        self.has_progressed = True

    def start_waiting_out_of_order(self) -> None:
        """Allow the watchdog to break a deadlock between databases by yielding this lock."""
        self.waits_out_of_order = True

    def stop_waiting_out_of_order(self) -> None:
        self.waits_out_of_order = False

    def start_waiting_for_rows(self, *, is_out_of_order: bool) -> None:
        """Allow the watchdog to yield this lock to a transaction that may block those rows."""
        self.row_wait_started_at = time.monotonic()
        self.waits_for_rows = True
        self.waits_out_of_order = is_out_of_order

    def stop_waiting_for_rows(self) -> None:
        self.waits_for_rows = False
        self.waits_out_of_order = False

    # -- The watchdog thread ----------------------------------------------------------------------

    def may_deadlock(self, state: LockState) -> bool:
        """Return whether a waiter for this lock may hold the lock that this thread waits for."""
        # Any waiter might hold the rows, and would never release them. Without `yield_lock()`,
        # the leader cannot tell, so a long wait counts as a deadlock.
        is_long_wait = time.monotonic() - self.row_wait_started_at >= ROW_LOCK_TIMEOUT_S
        if self.waits_for_rows and (state.waiter_holds_yielded_rows or is_long_wait):
            return True
        return self.waits_out_of_order and state.waiter_holds_other_write_lock

    def record_heartbeat(self, *, is_granted: bool) -> None:
        """Record whether the leader still regards this transaction as the lock holder."""
        self.is_lost = not is_granted

    def record_check(self, held_s: float, *, has_waiters: bool) -> None:
        """Record the result of a check, even if its heartbeat got no response."""
        self.last_check_s = held_s
        self.has_waiters = has_waiters

    def release_overdue_reader(self, client: NodeClient, idle_s: float) -> bool:
        """Release the lock if a READER has exceeded its limits, and return whether it has.

        The watchdog does this itself because the transaction may be busy with a long query.
        """
        with self._mutex:
            if self.must_yield or self.phase is not HoldPhase.READER:
                return False
            if idle_s >= self.limits.reader_idle_s or self.reader_time_expired(time.monotonic()):
                self.must_yield = True
                client.unlock(self.token, keep_rows=True)
            return self.must_yield

    def release_in_long_query(self, client: NodeClient) -> bool:
        """Release the lock if the running query is past its deadline, and return whether it was.

        The query continues on its snapshot, for which it does not need the lock.
        """
        with self._mutex:
            if time.monotonic() < self.query_deadline:
                return False
            self.must_yield = True
            self.has_yielded_in_query = True
            client.unlock(self.token, keep_rows=True)
            return True

    # -- Either thread ----------------------------------------------------------------------------

    @property
    def idle_limit_s(self) -> float:
        """The maximum time between statements in the current phase."""
        if self.phase is HoldPhase.READER:
            return min(self.limits.reader_idle_s, self.limits.idle_s)
        return self.limits.idle_s

    @property
    def total_limit_s(self) -> float:
        """The maximum time since the lock was granted."""
        return self.limits.writer_total_s if self.has_written else self.limits.total_s

    @property
    def has_ended(self) -> bool:
        """Whether the transaction has released the lock, or its thread has exited."""
        try:
            return self.holder.hold is not self
        except ReferenceError:
            return True

    def request_yield(self) -> None:
        """Make the transaction yield the lock at its next opportunity."""
        self.must_yield = True

    def start_release(self) -> None:
        """Take over the release of the lock from the watchdog.

        If the watchdog is already releasing the lock, wait for it. Otherwise, its message could
        cancel the transaction's next lock request, which has the same token.
        """
        with self._mutex:
            self.must_yield = True

    def yield_reason(self, *, was_idle: bool) -> LockEvent.Event:
        """Return the reason why the transaction is releasing the lock before it has finished."""
        if self.is_lost:
            return LockEvent.LOST_OUTAGE
        if was_idle:
            return LockEvent.LOST_IDLE
        now = time.monotonic()
        is_overdue = now - self.granted_at >= self.total_limit_s or self.reader_time_expired(now)
        if is_overdue or self.has_yielded_in_query:
            return LockEvent.LOST_BUSY
        return LockEvent.LOST_WAITING

    def reader_time_expired(self, now: float) -> bool:
        """Return whether a READER is past its deadline. Set the deadline first if that is due."""
        if self.phase is not HoldPhase.READER:
            return False
        if self.reader_deadline is None and self.has_progressed:
            self.reader_deadline = now + READER_HOLD_LIMIT_S
        return self.reader_deadline is not None and now >= self.reader_deadline
