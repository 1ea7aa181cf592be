"""The state of a connection's transaction, and all transitions of that state.

Other modules read the attributes of `TransactionState`, but only this module assigns them.

The *phase* describes the transaction as the application sees it::

    IDLE --begin--> ACTIVE --start_commit, start_rollback--> ENDING --finish--> IDLE
                      |                                       |  ^
                      |                                 abort |  | start_rollback
                      |                                       v  |
                      +---------------abort----------------> ABORTED

Closing the connection leads from any phase to IDLE (see `detach`).

The local SQLite transaction comes and goes without the application noticing. `suspend` precedes its
rollback, for example to yield the write lock, and `resume` follows the replay that restores it.
Neither changes the phase, because both an ACTIVE transaction and a commit may need a replay.

Two kinds of code can interrupt the connection's thread:

* **The watchdog thread** may make the transaction yield, but only while it holds `mutex`. It never
  waits for the mutex and never changes the phase. The connection's thread holds the mutex in every
  method that is decorated with `exclusive`. The thread in `long_readers.py` also needs the mutex in
  order to release a snapshot.
* **A signal handler** runs on the connection's thread, so the mutex does not stop it. The handler
  may raise an exception anywhere, so each transition assigns the phase last. It may also use the
  connection, so `rejects_writes` protects the steps that cannot be reentered.
"""

from __future__ import annotations

import copy
import functools
import threading
import time
from dataclasses import dataclass
from enum import Enum
from typing import TYPE_CHECKING, Concatenate, ParamSpec, Protocol, TypeVar

from raftdjango.backends.node_client import work
from raftdjango.backends.sqlite3.history import StatementHistory
from raftdjango.backends.sqlite3.keys import KeyTracker
from raftdjango.backends.sqlite3.local_transaction import LocalState
from raftdjango.backends.sqlite3.modes import DEFERRED, READER_HOLD_LIMIT_S, Mode
from raftdjango.formats.sql.classify import StatementKind

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction, Snapshot
    from raftdjango.backends.sqlite3.planner import BlindPlan
    from raftdjango.exceptions import ReplicationError


class Phase(Enum):
    """How far a transaction has progressed from BEGIN to its end."""

    IDLE = "idle"
    """No transaction is open."""
    ACTIVE = "active"
    """The transaction accepts statements. A commit can only start in this phase."""
    ABORTED = "aborted"
    """An error has undone the transaction. Statements raise that error until the rollback."""
    ENDING = "ending"
    """A commit or rollback is running, or was interrupted by an exception from a signal handler.

    The changes may already have been proposed, so the transaction never becomes ACTIVE again.
    """


class VoluntaryYield(Enum):
    """The reason why a transaction released the write lock although it was allowed to keep it."""

    REQUESTED = "The application called yield_lock()."
    PASSWORD = "authenticate() hashed a password."  # noqa: S105 - not a password
    WAITING = "raftdjango waited for another process, which might have needed the lock."


@dataclass(slots=True)
class AutocommitWrite:
    """A write that forms a transaction of its own. Each attempt to commit executes it again."""

    statement: UserStatement
    error: sqlite3.Error | None = None
    """The error from the last execution. It is raised after any partial changes are committed."""


class TransactionState:
    """The state of one connection's current transaction. It is reset between transactions."""

    def __init__(self, local: LocalTransaction) -> None:
        self._local = local
        self.phase = Phase.IDLE
        self.mutex = threading.RLock()
        self.idle_since = 0.0
        """The monotonic time at which the connection's thread last left an `exclusive` method."""
        self.is_busy = False
        """Whether an `exclusive` method is running."""
        self.rejects_writes = False
        """Whether the running call is acquiring the lock, replaying, committing or rolling back."""
        self.is_detached = False
        """Whether the SQLite connection has been closed, or now belongs to another request."""
        self._reset(Mode())

    def _reset(self, mode: Mode) -> None:
        self.history = StatementHistory()
        self.keys = KeyTracker(self._local)
        self.mode = mode
        self.is_suspended = True
        """Whether a new local transaction must replay the history before the next statement."""
        self.lock_at_next_query = mode.name != DEFERRED
        """Whether the next query tries to acquire the write lock."""
        self.has_proof = False
        """Whether the snapshot is known to be current, so that no later statement waits."""
        self.autocommit_write: AutocommitWrite | None = None
        self.had_outage = False
        """Whether the transaction ran without the lock because of a leader or raftnode outage."""
        self.voluntary_yield: VoluntaryYield | None = None
        """Set from a voluntary yield until the end of the next replay."""
        self.has_called_yield_lock = False
        self.has_released_snapshot = False
        """Whether the transaction has given up a snapshot so that SQLite could empty its log."""
        self.missed_row_lock = False
        """Whether `yield_lock()` has found one of the transaction's rows locked by another."""
        self.statements_s = 0.0
        """Total time that SQLite has spent on the statements, excluding replays."""
        self.has_yielded_in_query = False
        """Whether the transaction has released the write lock because of a long query."""
        self.was_sent_in_chunks = False
        self.must_capture = False
        """Whether even large statements must be replicated as rows. See `large_changes.py`."""
        self.sqlite_lock_wait_s = 0.0
        """Total time spent waiting for another connection to release SQLite's own write lock."""
        self._blind_plan: BlindPlan | None = None
        self._abort_error: ReplicationError | None = None

    # -- Phases -----------------------------------------------------------------------------------

    def begin(self, mode: Mode, autocommit_write: AutocommitWrite | None = None) -> None:
        """Become ACTIVE. The transaction is suspended until a local transaction has been opened."""
        if autocommit_write is not None:
            # Otherwise, a query in a signal handler would mistake this transaction for one whose
            # commit was interrupted, and roll it back.
            self.rejects_writes = True
        self._reset(mode)
        self._local.connection.last_write.begin_transaction()
        self.autocommit_write = autocommit_write
        self.history.has_writes = autocommit_write is not None
        self.phase = Phase.ACTIVE

    def abort(self, error: ReplicationError) -> None:
        """Become ABORTED. The caller must then roll back locally and release the locks."""
        self._abort_error = error
        self.is_suspended = True
        self.phase = Phase.ABORTED

    def raise_if_aborted(self) -> None:
        """Raise the error that aborted the transaction, if any."""
        error = self._abort_error
        if error is not None and self.phase is Phase.ABORTED:
            raise copy.copy(error) from error.__cause__

    def start_commit(self) -> bool:
        """Go from ACTIVE to ENDING, and return whether the caller must propose the changes.

        This returns True at most once, so repeating an interrupted commit cannot write twice.
        """
        self.rejects_writes = True
        if self.phase is not Phase.ACTIVE:
            return False
        self.phase = Phase.ENDING
        return self.history.has_writes

    def start_rollback(self) -> None:
        """Become ENDING, unless no transaction is open."""
        self.rejects_writes = True
        self.is_suspended = True
        if self.phase is not Phase.IDLE:
            self.phase = Phase.ENDING

    def finish(self) -> None:
        """Become IDLE, after the caller has rolled back locally and released the locks."""
        self._reset(Mode())
        self.phase = Phase.IDLE

    def detach(self) -> None:
        """Become IDLE because the connection is being closed.

        The history is kept, because a signal handler may close the connection during a commit.
        """
        self.is_detached = True
        self.phase = Phase.IDLE

    def after_fork(self) -> None:
        """Replace the mutex, which may be held by a thread that does not exist in the child."""
        self.mutex = threading.RLock()

    # -- The local transaction --------------------------------------------------------------------

    def suspend(self) -> None:
        """Save what a replay needs from the local transaction, which is about to be rolled back."""
        if self.is_suspended:
            return
        local = self._local
        history = self.history
        if local.state is LocalState.WRITING:
            self.keys.record_used_keys()
        elif local.state is LocalState.READING and history.count and not history.snapshot.index:
            history.snapshot = local.snapshot()  # The snapshot was not known to `resume`.
        self.is_suspended = True

    def resume(self, snapshot: Snapshot | None) -> None:
        """Record that the local transaction has executed the whole history on `snapshot`.

        The snapshot is None directly after BEGIN, because SQLite only takes it at the first read.
        """
        if snapshot is not None:
            self.history.snapshot = snapshot
        self.voluntary_yield = None
        self.is_suspended = False

    def record_proof(self) -> None:
        """Record that the snapshot has the writes that came before the transaction."""
        self.has_proof = True

    def start_preparing(self) -> None:
        """Reject writes from signal handlers during lock acquisition and the replay."""
        self.rejects_writes = True

    def finish_preparing(self) -> None:
        """Accept writes again, unless the preparation was part of a commit."""
        self.rejects_writes = self.phase is Phase.ENDING

    # -- Writes -----------------------------------------------------------------------------------

    def record_write(self, statement: UserStatement) -> None:
        """Record an attempt to write. From now on, every statement needs the write lock."""
        self.history.has_writes = True
        if statement.kind is StatementKind.SCHEMA or statement.as_statement:
            self.history.changes_schema = True

    def defer_blind_write(self, plan: BlindPlan) -> None:
        """Keep the plan for the transaction's only statement until the commit or a replay."""
        self.history.has_writes = True
        self._blind_plan = plan

    def pop_blind_plan(self) -> BlindPlan | None:
        """Remove and return the deferred plan, if any. It is only valid for one snapshot."""
        plan = self._blind_plan
        self._blind_plan = None
        return plan

    def record_chunked_attempt(self) -> None:
        """Make any further attempt to commit send a single entry while holding the write lock."""
        self.was_sent_in_chunks = True

    def require_capture(self) -> None:
        """Make any further attempt to commit send every changed row."""
        self.must_capture = True

    # -- Locks ------------------------------------------------------------------------------------

    def stop_locking_for_queries(self) -> None:
        """Let later queries run without the write lock, so that a reader stays on its snapshot."""
        self.lock_at_next_query = False

    def resume_locking_for_queries(self) -> None:
        """Make the next query try to acquire the write lock, as the first query did."""
        self.lock_at_next_query = True

    def record_voluntary_yield(self, reason: VoluntaryYield) -> None:
        """Record that the transaction has released the write lock of its own accord."""
        self.voluntary_yield = reason

    def record_yield_lock_call(self) -> None:
        """Record that the application has accepted a replay, whether or not it held the lock."""
        self.has_called_yield_lock = True

    def record_released_snapshot(self) -> None:
        """Record why the next statement needs a replay, so that a conflict can say so."""
        self.has_released_snapshot = True

    def record_statement_time(self, seconds: float) -> None:
        """Record how long the first execution of a statement took."""
        self.statements_s += seconds

    def record_yield_in_query(self) -> None:
        """Record that a long query has cost the write lock, so that a conflict can say so."""
        self.has_yielded_in_query = True

    @property
    def is_slow(self) -> bool:
        """Whether the statements take too long to keep the write lock in a default mode."""
        return self.has_yielded_in_query or self.statements_s >= READER_HOLD_LIMIT_S

    def record_missed_row_lock(self) -> None:
        """Record that a row lock was not held, so that a conflict can name the cause."""
        self.missed_row_lock = True

    def record_outage(self) -> None:
        """Record that the write lock was unavailable, so that a conflict can name the cause."""
        self.had_outage = True

    def record_sqlite_lock_wait(self, waited_s: float) -> None:
        """Record an unsuccessful wait for SQLite's own write lock."""
        self.sqlite_lock_wait_s += waited_s


class _HasState(Protocol):
    state: TransactionState


T = TypeVar("T", bound=_HasState)
P = ParamSpec("P")
R = TypeVar("R")


def exclusive(method: Callable[Concatenate[T, P], R]) -> Callable[Concatenate[T, P], R]:
    """Prevent the watchdog from modifying `self.state` while the decorated method runs.

    When the method returns or raises, restore `rejects_writes` and reset the idle timers.
    """

    @functools.wraps(method)
    def wrapper(self: T, /, *args: P.args, **kwargs: P.kwargs) -> R:
        state = self.state
        with state.mutex:
            was_rejecting_writes = state.rejects_writes
            was_busy = state.is_busy
            try:
                if not was_busy:  # Otherwise, the enclosing call's waits would look like a pause.
                    work.before_statement()
                state.is_busy = True
                return method(self, *args, **kwargs)
            finally:
                # Don't move this into a method or a context manager. Python runs signal handlers on
                # entry to a function, and an exception there would leave writes rejected forever.
                state.rejects_writes = was_rejecting_writes
                state.is_busy = was_busy
                state.idle_since = time.monotonic()
                if not was_busy:
                    work.after_statement()

    return wrapper
