"""Releases the write lock on behalf of `yield_lock()`, `authenticate()` and raftdjango's waits.

An application calls `yield_lock()` just before a side effect, such as a payment. A conflict is
harmless before that side effect, but costly after it. Unlike a yield that the watchdog forces, this
yield therefore confirms that the transaction's rows are locked and its keys are leased. If either
has failed, it replays the transaction at once, so that any conflict precedes the side effect.

`authenticate()` only yields in a transaction that has not written. See
`integration/patches/logins.py`.

A wait, for example for `cache.lock()`, locks no further rows, because the process that it waits for
may need them. See `transaction/yielding.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.backends.node_client import own_writes
from raftdjango.backends.sqlite3 import conflicts, row_requests
from raftdjango.backends.sqlite3.capture.journal import changed_rows, count_uncaptured_rows
from raftdjango.backends.sqlite3.transaction_state import Phase, VoluntaryYield, exclusive
from raftdjango.formats.entries import WaitPolicy

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.sqlite3.history import HistoryStep
    from raftdjango.backends.sqlite3.routing import StatementRouter
    from raftdjango.formats.entries import LockedRow

ATTEMPTS_MAX = 3
"""Maximum number of attempts to lock a transaction's rows and lease its keys."""


class VoluntaryYields:
    """Performs the voluntary yields of one connection's transactions, on their own thread."""

    def __init__(self, router: StatementRouter) -> None:
        self._router = router
        self._executor = router.executor
        self._lock = router.executor.lock
        self.state = router.state

    def _can_yield(self) -> bool:
        """Return whether a transaction is running that could safely be replayed."""
        state = self.state
        return (
            state.phase is Phase.ACTIVE
            and not state.rejects_writes
            and self._router.needs_locks
            and state.history.is_complete
            and not state.history.changes_schema
            and not self._lock.has_unlocked_rows
        )

    # -- yield_lock() -----------------------------------------------------------------------------

    @exclusive
    def on_request(self) -> None:
        """Release the write lock, but keep the transaction's rows locked and its keys leased."""
        state = self.state
        state.raise_if_aborted()
        if self._can_yield() and state.voluntary_yield is not VoluntaryYield.REQUESTED:
            self._yield_safely()
        # An error above precedes the side effect, so it remains safe to retry.
        if state.phase is Phase.ACTIVE and not self._router.in_autocommit:
            state.record_yield_lock_call()
            own_writes.record_possible_side_effect()

    def _yield_safely(self) -> None:
        if self.state.history.has_writes or self._lock.locked_rows:
            self._protect_and_yield()
        elif self._lock.hold is not None:
            self._yield(VoluntaryYield.REQUESTED)

    def _protect_and_yield(self) -> None:
        executor = self._executor
        state = self.state
        for attempt in range(1, ATTEMPTS_MAX + 1):
            # After a forced yield, only a replay can tell which rows the transaction changes.
            if not self._prepare_with_captured_rows():
                return
            state.start_preparing()
            rows = self._rows_to_lock()
            # An earlier request may have timed out or expired, so request all the rows again.
            last_write_index, unavailable_rows = executor.confirm_rows(rows)
            if self._lock.has_unlocked_rows:
                return
            if unavailable_rows and attempt == ATTEMPTS_MAX:
                executor.abort(conflicts.row_unavailable(unavailable_rows[0]))
                state.raise_if_aborted()
            # A newer write means that the lock was lost without the transaction noticing.
            is_current = last_write_index <= executor.local.snapshot().index
            executor.yield_lock(is_voluntary=True)
            if unavailable_rows:
                state.record_missed_row_lock()
                self._lock.acquire_rows(rows, WaitPolicy.WAIT, at_once=True, renew=True)
            elif is_current and state.keys.are_reserved:
                state.record_voluntary_yield(VoluntaryYield.REQUESTED)
                self._lock.record_requested_yield()
                return
        executor.prepare(needs_lock=True)  # Blocking other writers is better than failing later.

    def _prepare_with_captured_rows(self) -> bool:
        """Make the journal list every changed row. Return False if there are too many to lock."""
        executor = self._executor
        executor.prepare(needs_lock=True)
        count = count_uncaptured_rows(executor.local.capture)
        if count > row_requests.ROWS_PER_TRANSACTION_MAX:
            return False
        if count:
            self.state.require_capture()
            executor.close_local()
            executor.prepare(needs_lock=True)
        return True

    def _rows_to_lock(self) -> list[LockedRow]:
        rows = set(self._lock.locked_rows)
        if self.state.history.has_writes:
            rows.update(changed_rows(self._executor.local.capture))
        return list(rows)

    def _yield(self, reason: VoluntaryYield) -> None:
        self.state.start_preparing()
        self._executor.yield_lock(is_voluntary=True)
        self.state.record_voluntary_yield(reason)

    # -- Waits ------------------------------------------------------------------------------------

    @exclusive
    def before_waiting(self) -> bool:
        """Release the write lock if the transaction holds it, and return whether it did."""
        if self._lock.hold is None or not self._can_yield():
            return False
        self._yield(VoluntaryYield.WAITING)
        return True

    @exclusive
    def after_waiting_for_lock(self) -> None:
        """Acquire the write lock again, and move the transaction to the latest data.

        The code that the other lock protects must see what the previous holder has written, and any
        conflict must precede that code's side effects. A reader that has neither `KEEP_LOCK` nor
        the IMMEDIATE mode stays on its snapshot, for the same reason as in `after_hashing()`.
        """
        state = self.state
        if self._can_yield() and (state.mode.is_firm or state.history.has_writes):
            state.resume_locking_for_queries()
            self._lock_for_queries()

    @exclusive
    def forget_polling(self, table: str, start: int) -> None:
        """Leave the queries of `table` after the first `start` statements out of any replay."""
        if self._can_yield():
            self.state.history.forget_queries(lambda step: f'FROM "{table}"' in step.sql, start)

    # -- authenticate() ---------------------------------------------------------------------------

    def may_yield_for_password(self) -> bool:
        """Return whether the transaction has the default mode and has not written."""
        state = self.state
        return self._can_yield() and state.mode.name is None and not state.history.has_writes

    @exclusive
    def wait_for_account(self, account: LockedRow) -> None:
        """Wait until no other transaction is logging in to the same account."""
        self._lock_for_queries()
        lock = self._lock
        if lock.hold is None:
            return  # During an outage, a password can still be checked without any lock.
        _, is_taken = lock.acquire_rows([account], WaitPolicy.NOWAIT, at_once=True)
        if is_taken:
            self._yield(VoluntaryYield.PASSWORD)
            lock.acquire_rows([account], WaitPolicy.WAIT, at_once=True)
            self.state.resume_locking_for_queries()
            self._lock_for_queries()
        lock.locked_rows.discard(account)  # `yield_lock()` does not depend on this lock.

    @exclusive
    def before_hashing(self) -> bool:
        """Release the write lock if that is allowed, and return whether it was released."""
        if self._lock.hold is None or not self.may_yield_for_password():
            return False
        self._yield(VoluntaryYield.PASSWORD)
        return True

    @exclusive
    def forget_queries(self, is_irrelevant: Callable[[HistoryStep], bool], start: int = 0) -> None:
        """Leave the matching queries after the first `start` statements out of any replay."""
        if self.may_yield_for_password():
            self.state.history.forget_queries(is_irrelevant, start)

    @exclusive
    def after_hashing(self, *, replay_now: bool) -> None:
        """Return to the protection of the write lock, either now or at the next query.

        Without `KEEP_LOCK`, a transaction that has read anything stays on its snapshot instead. It
        may never write, in which case it must not fail because of a replay.
        """
        state = self.state
        has_read = bool(state.history.count)
        if not self.may_yield_for_password() or (has_read and not state.mode.keeps_lock):
            return
        state.resume_locking_for_queries()
        if has_read and replay_now:
            self._lock_for_queries()

    def _lock_for_queries(self) -> None:
        """Acquire the write lock now if the next query would acquire it."""
        self._executor.prepare(may_lock=True)
        self.state.stop_locking_for_queries()
