"""Acquires and releases the cluster's write lock and row locks through the local raftnode.

Each grant of the write lock creates a `LockHold`. See `lock_hold.py` for its phases and limits.
The first grant of row locks creates a `RowLease`, which `row_lease.py` keeps renewing.
"""

from __future__ import annotations

import os
import threading
import time
import weakref
from contextlib import contextmanager, nullcontext, suppress
from contextvars import ContextVar
from itertools import filterfalse
from typing import TYPE_CHECKING

from django.conf import settings as django_settings
from django.db import OperationalError

from raftdjango.backends.node_client import callers, proposal_ids, waits, work
from raftdjango.backends.sqlite3 import lock_queue, row_lease, row_requests, watchdog
from raftdjango.backends.sqlite3.lock_hold import HoldLimits, HoldPhase, LockHold
from raftdjango.backends.sqlite3.modes import HOLD_LIMIT_S, READER_HOLD_LIMIT_S, YIELD_TIMEOUT_S
from raftdjango.backends.sqlite3.row_requests import RowPurpose
from raftdjango.conf import get_settings
from raftdjango.exceptions import ClusterUnavailable, lock_contention
from raftdjango.formats.entries import WaitPolicy
from raftdjango.formats.wire.application_pb2 import LockEvent, LockRequest, LockState
from raftdjango.formats.wire.lock_limits import LOCKED_ROWS_MAX
from raftdjango.utils.wording import sentence

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from raftdjango.backends.node_client import NodeClient
    from raftdjango.backends.sqlite3.modes import Mode
    from raftdjango.backends.sqlite3.transaction_state import TransactionState
    from raftdjango.formats.entries import LockedRow

ACQUIRE_TIMEOUT_S = HOLD_LIMIT_S + 5
"""Timeout for acquiring the write lock or a row lock, unless `OPTIONS["timeout"]` is longer."""
WRITER_EXTRA_S = 25.0
"""How much longer than that timeout a transaction that has written may keep others waiting.

The sum is the time after which our web server ends a request. Without any limit, one hung call
would stop the site's writes forever.
"""
REVOCATION_GRACE_PERIOD_S = 1.0
"""Grace period before the cluster revokes a lock that its holder should have yielded."""
QUEUE_TIMEOUT_S_MIN = 0.75
"""Minimum stall timeout for a queued request. This allows time for three leader responses."""
PROMPT_YIELD_S = 0.1
"""With a shorter idle limit than this, the leader's periodic notices of waiters come too late."""

_unreachable_aliases: set[str] = set()
"""Aliases of the databases whose last lock request got no response.

Optional lock requests for these databases do not wait.
"""
_absent_aliases: set[str] = set()
"""The subset whose raftnode is not merely restarting. Here, not even `KEEP_LOCK` waits."""
_was_proof_by_alias: dict[str, bool] = {}
"""Whether each database's last request for the write lock ended with a proof of current data."""
_thread_id_by_row_requester: dict[bytes, int] = {}
"""The thread of each transaction that has requested row locks, keyed by token."""
_thread_id_by_row_holder: dict[bytes, int] = {}
"""The thread of each transaction that has kept row locks through `yield_lock()`, keyed by token."""
_holds_lease = ContextVar("raftdjango_holds_lease", default=False)


@contextmanager
def holding_lease() -> Iterator[None]:
    """Treat the block's transactions as lock holders, because a lease expires if they are late."""
    token = _holds_lease.set(True)
    try:
        yield
    finally:
        _holds_lease.reset(token)


class WriteLock:
    """Acquires and releases the write lock and row locks for one connection's transactions."""

    # `Transaction` sets these callbacks.
    ask_to_yield: Callable[[LockHold, float | None], None]
    """Callback that yields the lock after the given idle time, or unconditionally if given None."""
    ask_to_release_file: Callable[[LockHold], None]
    """Callback that ends an idle writer's local transaction, but keeps the write lock."""
    idle_s: Callable[[], float]
    """Returns the time since the transaction last executed a statement."""
    state: TransactionState
    """The state of the transaction. `Executor` sets this attribute."""

    def __init__(
        self,
        alias: str,
        timeout_s: float,
        *,
        client: Callable[[], NodeClient],
        new_client: Callable[[], NodeClient],
    ) -> None:
        self.alias = alias
        self._client = client
        self.new_client = new_client
        self.timeout_s = timeout_s
        """The database's `OPTIONS["timeout"]` setting."""
        self.token = b""
        """The id of the transaction's locks and proposal. Empty until the first lock request."""
        self.hold: LockHold | None = None
        self.locked_rows: set[LockedRow] = set()
        """The rows that the transaction has tried to lock. It may not hold all of those locks."""
        self._lease: row_lease.RowLease | None = None
        self.has_unlocked_rows = False
        """Whether only the write lock protects some rows, because there were too many to lock."""
        self._waited_s = 0.0
        """Time spent on unsuccessful requests for the write lock since it was last granted."""
        self._gives_up_soon = False
        """Whether the current request waits only one election timeout during an outage."""
        self._has_held_lock = False

    @property
    def acquire_timeout_s(self) -> float:
        """How long a transaction waits for a lock that another transaction holds."""
        return max(ACQUIRE_TIMEOUT_S, self.timeout_s)

    @property
    def expects_proof(self) -> bool:
        """Whether the next grant will probably prove that the data is current as of now."""
        return not self.token and _was_proof_by_alias.get(self.alias, False)

    def acquire(self, mode: Mode, *, optional: bool = False, for_proof: bool = False) -> bool:
        """Acquire the write lock, and wait until this machine has applied all earlier writes.

        Raise `ClusterUnavailable` if the lock is not granted. If `optional` is set and the leader
        or the raftnode does not respond, return False within one election timeout instead. With
        `KEEP_LOCK`, wait as long as a write would, because a transaction that began without the
        lock during a restart or an election could conflict after a payment.

        With `for_proof`, every request gives up that soon in an outage. The caller then waits for a
        separate proof, which outlasts or reports the outage, and requests the lock again.
        """
        phase = _initial_phase(mode)
        limits = self._limits_for(mode, phase)
        may_fail = optional or for_proof
        self._gives_up_soon = for_proof or (optional and not mode.keeps_lock)
        timeout_s = _outage_timeout_s(gives_up_soon=self._gives_up_soon)
        self._drop_hold()
        request = self._build_request(limits, optional=optional)
        requested_at = time.monotonic() - self._waited_s
        deadline = requested_at + self.acquire_timeout_s
        is_query = optional and phase is not HoldPhase.FIRM
        wait = self._wait if self._may_block_others() else self._wait_in_turn
        observer = waits.current_observer.get()
        request.queued_ms = _milliseconds(observer.take_queued_s())
        try:
            with observer.waiting(self.alias), work.waiting_for_lock():
                state = wait(request, timeout_s, deadline, is_query=is_query)
                if state.granted:
                    observer.on_granted()
        except ClusterUnavailable:
            _was_proof_by_alias[self.alias] = False
            if may_fail:
                return False
            raise
        _was_proof_by_alias[self.alias] = state.is_proof
        if state.granted:
            self._waited_s = 0.0
            self._start_hold(request, state, phase, limits)
            return True
        self._waited_s = time.monotonic() - requested_at
        self._give_up(state, deadline, optional=may_fail)
        return False

    def _may_block_others(self) -> bool:
        """Return whether this thread holds any lock, or its transaction has held the write lock.

        The leader must see such a request at once. It could not detect a deadlock otherwise, and
        the threads in this process's queue may be waiting for this thread's rows.
        """
        return self._has_held_lock or bool(self.locked_rows) or self._holds_other_locks()

    def _holds_other_locks(self) -> bool:
        """Return whether this thread holds a lease, a write lock, or rows in another database."""
        thread_id = threading.get_ident()
        row_requesters = _thread_id_by_row_requester.copy()
        row_requesters.pop(self.token, None)
        return (
            _holds_lease.get()
            or bool(watchdog.holds_for_thread(thread_id))
            or thread_id in row_requesters.values()
        )

    def _limits_for(self, mode: Mode, phase: HoldPhase) -> HoldLimits:
        writer_s = self.acquire_timeout_s + WRITER_EXTRA_S
        if mode.idle_s is not None:
            idle_s = mode.idle_s
        elif phase is HoldPhase.SOFT:
            idle_s = YIELD_TIMEOUT_S
        else:
            idle_s = writer_s  # This matters only if `transaction_mode()` lifts the total limit.
        return HoldLimits(
            idle_s=idle_s,
            total_s=mode.limit_s,
            writer_total_s=max(mode.limit_s, writer_s),
            reader_idle_s=YIELD_TIMEOUT_S,
        )

    def _build_request(self, limits: HoldLimits, *, optional: bool) -> LockRequest:
        self.token = self.token or proposal_ids.next()
        return LockRequest(
            proposal_id=self.token,
            hold_limit_ms=_milliseconds(limits.writer_total_s + 2 * REVOCATION_GRACE_PERIOD_S),
            keep_alive_timeout_ms=_milliseconds(
                min(limits.idle_s, HOLD_LIMIT_S) + REVOCATION_GRACE_PERIOD_S
            ),
            optional=optional,
            holds_other_locks=self._holds_other_locks(),
            yields_promptly=limits.idle_s < PROMPT_YIELD_S,
            holder=f"process {os.getpid()} ({callers.program()})",
            caller=callers.current(),
        )

    def _start_hold(
        self, request: LockRequest, state: LockState, phase: HoldPhase, limits: HoldLimits
    ) -> None:
        """Record that the write lock was granted, and register the `LockHold` with the watchdog."""
        now = time.monotonic()
        self._has_held_lock = True
        self.hold = LockHold(
            token=self.token,
            alias=self.alias,
            holder=weakref.proxy(self),
            thread_id=threading.get_ident(),
            caller=request.caller,
            granted_at=now,
            limits=limits,
            locked_tables=frozenset(state.locked_tables),
            proven_index=state.index if state.is_proof else 0,
            phase=phase,
            reader_deadline=now + READER_HOLD_LIMIT_S if request.optional else None,
        )
        watchdog.watch(self.hold)

    def _give_up(self, state: LockState, deadline: float, *, optional: bool) -> None:
        """Cancel a request that was not granted.

        Raise `ClusterUnavailable`, unless the request was optional and is no longer queued.
        """
        if not optional or time.monotonic() >= deadline:
            self.report_event(LockEvent.GAVE_UP)
        self.release_write_lock()
        if optional and not state.waiting:
            return
        raise (lock_contention if state.waiting else ClusterUnavailable)(_describe_failure(state))

    def _wait_in_turn(
        self, request: LockRequest, timeout_s: float, deadline: float, *, is_query: bool
    ) -> LockState:
        """Wait in this process's queue, and then in the leader's queue.

        The time that a thread has slept through an outage counts toward `timeout_s`. Otherwise,
        the threads would time out one after another.
        """
        queue = lock_queue.queue_for(self.alias, gives_up_soon=self._gives_up_soon)
        joined_at = time.monotonic()
        with queue.turn(deadline):
            slept_s = time.monotonic() - joined_at
            request.queued_ms = _milliseconds(request.queued_ms / 1000 + slept_s)
            if outage := queue.outage_since(joined_at):
                timeout_s -= slept_s
                if timeout_s <= 0:
                    raise ClusterUnavailable(outage)
            try:
                state = self._wait(request, timeout_s, deadline, is_query=is_query)
            except ClusterUnavailable as error:
                queue.record_outage(str(error))
                raise
            if state.granted:
                queue.clear_outage()
            elif not state.waiting:
                queue.record_outage(_describe_failure(state))
            return state

    def _wait(
        self, request: LockRequest, timeout_s: float, deadline: float, *, is_query: bool
    ) -> LockState:
        """Wait in the leader's queue, taking care to avoid deadlocks between databases.

        A deadlock is only possible if a thread acquires locks out of `DATABASES` order. Such a
        thread therefore yields the locks that it holds on databases later in that order. A firm
        lock is yielded only if one of its waiters also holds another lock, or if the holder of the
        requested lock is waiting for rows. Any other lock is yielded as soon as the thread has to
        wait.

        On stock SQLite, a query never waits for a lock. A query therefore gives up as soon as one
        of this thread's firm locks blocks another transaction.

        The request is sent at least once, even after the deadline, because the lock may be free.
        """
        own_holds = watchdog.holds_for_thread(threading.get_ident())
        later_holds = self._holds_on_later_databases(own_holds)
        holds_to_yield = [hold for hold in later_holds if hold.phase is not HoldPhase.FIRM]
        request.wait_policy = (WaitPolicy.NOWAIT if holds_to_yield else WaitPolicy.WAIT).value
        request.holds_other_write_lock = not is_query and _keeps_a_lock(own_holds, holds_to_yield)
        request.holds_yielded_rows = self._holds_yielded_rows_in_other_database()
        try:
            if not is_query:
                for hold in later_holds:
                    hold.start_waiting_out_of_order()
            return self._poll(
                request,
                timeout_s,
                deadline,
                holds_to_yield=holds_to_yield,
                holds_to_monitor=own_holds if is_query else [],
            )
        finally:
            for hold in later_holds:
                hold.stop_waiting_out_of_order()

    def _holds_yielded_rows_in_other_database(self) -> bool:
        thread_ids = _thread_id_by_row_holder.copy()
        thread_ids.pop(self.token, None)
        return threading.get_ident() in thread_ids.values()

    def _holds_on_later_databases(self, holds: list[LockHold]) -> list[LockHold]:
        """Return the holds on databases that are listed after this database in `DATABASES`."""
        return [hold for hold in holds if hold.alias in self._later_aliases()]

    def _later_aliases(self) -> list[str]:
        aliases = list(django_settings.DATABASES)
        return aliases[aliases.index(self.alias) + 1 :]

    def _poll(
        self,
        request: LockRequest,
        timeout_s: float,
        deadline: float,
        *,
        holds_to_yield: list[LockHold],
        holds_to_monitor: list[LockHold],
    ) -> LockState:
        """Repeat a lock request until it is granted or rejected, or until the deadline passes.

        If the first request is not granted, yield `holds_to_yield`. Stop early if another
        transaction is waiting for a firm lock in `holds_to_monitor`.
        """
        state = LockState()
        while True:
            earlier_index = state.applied_index
            state = self._ask(request, timeout_s)
            if 0 < earlier_index < state.applied_index:
                waits.current_observer.get().on_progress(state.expected_wait_s)
                # Any outage is over, so the full timeout applies again.
                timeout_s = _outage_timeout_s(gives_up_soon=self._gives_up_soon)
            _yield_to_row_waiter(request, state)
            blocks_others = _blocks_others(holds_to_monitor)
            if holds_to_yield and not state.granted:
                for hold in holds_to_yield:
                    hold.holder.ask_to_yield(hold, None)
                holds_to_yield = []
                request.wait_policy = WaitPolicy.WAIT.value
            elif not state.waiting or blocks_others or time.monotonic() >= deadline:
                return state

    def _ask(self, request: LockRequest, timeout_s: float) -> LockState:
        """Send a request for the write lock once, and record whether the raftnode responded."""
        request.stall_timeout_ms = _milliseconds(max(timeout_s, QUEUE_TIMEOUT_S_MIN))
        hopeless_aliases = _unreachable_aliases if self._gives_up_soon else _absent_aliases
        if request.optional and self.alias in hopeless_aliases:
            timeout_s = 0
        request.sleeper_count = lock_queue.sleeper_count(self.alias)
        try:
            state = self._client().lock(request, timeout_s=timeout_s)
        except ClusterUnavailable:
            _unreachable_aliases.add(self.alias)
            hopeless_aliases.add(self.alias)
            raise
        _unreachable_aliases.discard(self.alias)
        _absent_aliases.discard(self.alias)
        return state

    def begin_writing(self) -> bool:
        """Lift the time limits for read-only lock holders before the transaction's first write.

        Return False if the lock must be yielded instead.
        """
        hold = self.hold
        return hold is None or hold.begin_writing()

    def must_yield(self) -> bool:
        """Return whether the transaction holds the write lock and has been asked to yield it."""
        hold = self.hold
        if hold is None:
            return False
        # Under gevent, the watchdog can only run while this thread sleeps.
        since_last_check_s = time.monotonic() - hold.granted_at - hold.last_check_s
        if since_last_check_s > 10 * watchdog.CHECK_INTERVAL_S:
            time.sleep(0.001)
        return hold.must_yield

    def acquire_rows(
        self,
        rows: Iterable[LockedRow],
        wait_policy: WaitPolicy,
        *,
        at_once: bool,
        renew: bool = False,
        purpose: RowPurpose = RowPurpose.OPTIONAL,
    ) -> tuple[int, list[LockedRow]]:
        """Lock rows, and return a log index and the rows that other transactions have locked.

        The index covers the last write that may have changed the rows. Unless `at_once` is set,
        wait until this machine has applied that index. With `renew`, also request the rows that
        the transaction has requested before.

        `purpose` determines which failures raise an error. After any other failure, the transaction
        proceeds as if it had locked the rows. Its data stays correct, because a replay would detect
        any change to them.
        """
        last_index = 0
        unavailable_rows: list[LockedRow] = []
        new_rows = self._rows_to_request(
            rows, renew=renew, is_required=purpose is RowPurpose.SELECT
        )
        for batch, encoded in row_requests.batches(new_rows):
            request = self._build_row_request(encoded, wait_policy, at_once=at_once)
            state = self._acquire_batch(batch, request, purpose)
            last_index = max(last_index, state.index)
            unavailable_rows += [batch[position] for position in state.unavailable_positions]
            if not state.granted:
                break
        return last_index, unavailable_rows

    def _rows_to_request(
        self, rows: Iterable[LockedRow], *, renew: bool, is_required: bool
    ) -> list[LockedRow]:
        if self._lease is not None and self._lease.is_lost:
            # Request any rows again, and keep renewing those that may still be locked.
            self._start_lease(self._lease.caller)
        held_rows = self._lease.rows if self._lease is not None else set()
        unique_rows = list(dict.fromkeys(rows))
        if not (renew or is_required):
            new_rows = [row for row in unique_rows if row not in self.locked_rows]
            # The commit of a larger write waits for any locked rows instead.
            return new_rows if len(new_rows) <= LOCKED_ROWS_MAX else []
        new_rows = self._limit_rows(
            list(filterfalse(held_rows.__contains__, unique_rows)), len(held_rows)
        )
        return [*filter(held_rows.__contains__, unique_rows), *new_rows] if renew else new_rows

    def _limit_rows(self, new_rows: list[LockedRow], held_count: int) -> list[LockedRow]:
        count_max = max(row_requests.ROWS_PER_TRANSACTION_MAX - held_count, 0)
        if len(new_rows) > count_max and not self._rely_on_write_lock(new_rows[count_max:]):
            raise row_requests.too_many_rows(new_rows[count_max])
        return new_rows[:count_max]

    def _rely_on_write_lock(self, rows: list[LockedRow]) -> bool:
        """Let the write lock protect rows, as it does on stock SQLite. Return whether it can."""
        hold = self.hold
        if hold is None or hold.phase is not HoldPhase.FIRM:
            return False
        if not hold.locked_tables.isdisjoint(row.table for row in rows):
            return False  # A job that has yielded may be working on one of these rows.
        self.has_unlocked_rows = True
        return True

    def _build_row_request(
        self, encoded_rows: bytes, wait_policy: WaitPolicy, *, at_once: bool
    ) -> LockRequest:
        self.token = self.token or proposal_ids.next()
        caller = callers.current()
        return LockRequest(
            proposal_id=self.token,
            rows=encoded_rows,
            wait_policy=wait_policy.value,
            skip_apply_wait=at_once,
            holds_other_locks=self._holds_other_locks(),
            holder=f"process {os.getpid()} ({caller})",
            caller=caller,
        )

    def _acquire_batch(
        self, rows: list[LockedRow], request: LockRequest, purpose: RowPurpose
    ) -> LockState:
        wait_policy = WaitPolicy(request.wait_policy)
        timeout_s = get_settings().commit_timeout_s
        if wait_policy is WaitPolicy.WAIT and purpose is not RowPurpose.OPTIONAL:
            timeout_s = self.acquire_timeout_s
        _thread_id_by_row_requester[self.token] = threading.get_ident()
        with work.waiting_for_lock():
            state = self._request_rows(request, timeout_s)
        if state.granted:
            unavailable_rows = {rows[position] for position in state.unavailable_positions}
            self._record_row_grant(set(rows) - unavailable_rows, request.caller)
        elif not state.unavailable_positions:
            if not self._may_proceed_without(rows, wait_policy, state, purpose):
                raise row_requests.failure(rows, wait_policy, state, timeout_s, purpose)
            self.locked_rows.update(rows)
        return state

    def _may_proceed_without(
        self, rows: list[LockedRow], wait_policy: WaitPolicy, state: LockState, purpose: RowPurpose
    ) -> bool:
        """Return whether the transaction continues although the leader has not granted its rows."""
        if purpose is RowPurpose.OPTIONAL:
            return True
        if purpose is RowPurpose.WRITE:
            # The leader checks the rows again at the commit.
            return state.denied or wait_policy is not WaitPolicy.WAIT
        is_table_full = state.denied and wait_policy is not WaitPolicy.WAIT
        return is_table_full and self._rely_on_write_lock(rows)

    def _record_row_grant(self, rows: set[LockedRow], caller: str) -> None:
        self.locked_rows.update(rows)
        if rows:
            lease = self._lease or self._start_lease(caller)
            lease.rows.update(rows)
            lease.grant_count += 1

    def _start_lease(self, caller: str) -> row_lease.RowLease:
        self._drop_lease()
        self._lease = row_lease.RowLease(
            token=self.token,
            alias=self.alias,
            holder=weakref.proxy(self),
            thread_id=threading.get_ident(),
            caller=caller,
        )
        row_lease.start_renewing(self._lease)
        return self._lease

    def _request_rows(self, request: LockRequest, timeout_s: float) -> LockState:
        """Send a request for row locks, taking care to avoid deadlocks between databases.

        The transaction that holds the rows may need one of this thread's write locks to finish.
        If it has called `yield_lock()`, it may have charged a card, so this thread yields to it.

        After the rows, this thread will need this database's write lock. The order of the
        databases therefore already applies, as it does in `_wait`.
        """
        may_wait = request.wait_policy == WaitPolicy.WAIT.value
        own_holds = watchdog.holds_for_thread(threading.get_ident()) if may_wait else []
        other_leases = self._leases_in_other_databases() if may_wait else []
        later_holds = self._holds_on_later_databases(own_holds)
        try:
            for hold in own_holds:
                hold.start_waiting_for_rows(is_out_of_order=hold in later_holds)
            for lease in other_leases:
                lease.waits_for_rows = True
                request.holds_later_rows |= lease.alias in self._later_aliases()
            with waits.waiting(self.alias) if self.hold is None else nullcontext():
                return self._client().lock(request, timeout_s=timeout_s)
        finally:
            for hold in own_holds:
                hold.stop_waiting_for_rows()
            for lease in other_leases:
                lease.waits_for_rows = False

    def _leases_in_other_databases(self) -> list[row_lease.RowLease]:
        leases = row_lease.leases_for_thread(threading.get_ident())
        return [lease for lease in leases if lease is not self._lease]

    def record_requested_yield(self) -> None:
        """Give the transaction priority in any deadlock that involves its row locks."""
        if self.locked_rows:
            _thread_id_by_row_holder[self.token] = threading.get_ident()

    def release_write_lock(self, *, was_idle: bool = False, is_voluntary: bool = False) -> None:
        """Release the write lock, but keep the row locks. The arguments are used for reporting."""
        hold = self.hold
        if hold is not None:
            hold.start_release()
            if not is_voluntary:
                reason = hold.yield_reason(was_idle=was_idle)
                self._client().queue_lock_event(LockEvent(caller=hold.caller, event=reason))
        self._drop_hold()
        if self.token:
            self._client().unlock(self.token, keep_rows=True)

    def report_event(self, event: LockEvent.Event) -> None:
        """Report a lock event to the raftnode on behalf of the current view, task or command."""
        self._client().queue_lock_event(LockEvent(caller=callers.current(), event=event))

    def release_all(self) -> None:
        """Release the write lock and all row locks."""
        self._drop_hold()
        self._drop_lease()
        if self.token:
            self._client().unlock(self.token)
        self.forget()
        self._has_held_lock = False

    def replace_token(self) -> None:
        """Pass the row locks to a new token after a failed proposal, whose id cannot be reused.

        Otherwise, another worker could take the rows before the next attempt.
        """
        lease = self._lease
        token = proposal_ids.next()
        is_passed_on = lease is not None and self._pass_on_rows(lease, token)
        if self.token and not is_passed_on:
            self._client().unlock(self.token)
        self.forget()
        if lease is not None and is_passed_on:
            self.token = token
            _thread_id_by_row_requester[token] = threading.get_ident()
            self._record_row_grant(lease.rows, lease.caller)

    def _pass_on_rows(self, lease: row_lease.RowLease, token: bytes) -> bool:
        client = self._client()
        with suppress(OperationalError):
            state = row_lease.restore(client, token, lease.rows, previous_token=self.token)
            if state.row_grant_count:
                return True
        client.unlock(token)  # Some batches may have been accepted.
        return False

    def forget(self) -> None:
        """Clear the local lock state after a proposal or a disconnection has released the locks."""
        self._drop_hold()
        self._drop_lease()
        self.has_unlocked_rows = False
        _thread_id_by_row_requester.pop(self.token, None)
        _thread_id_by_row_holder.pop(self.token, None)
        self.token = b""
        self._waited_s = 0.0
        self.locked_rows.clear()

    def _drop_lease(self) -> None:
        row_lease.stop_renewing(self._lease)
        self._lease = None

    def _drop_hold(self) -> None:
        hold = self.hold
        self.hold = None
        watchdog.unwatch(hold)
        if hold is not None:
            waits.current_observer.get().on_released()


def _outage_timeout_s(*, gives_up_soon: bool) -> float:
    """Return how long a request waits for a raftnode or a leader that does not respond."""
    settings = get_settings()
    return settings.election_timeout_ms / 1000 if gives_up_soon else settings.commit_timeout_s


def _describe_failure(state: LockState) -> str:
    reason = sentence(state.reason or "The leader did not grant the write lock.")
    return f"Nothing was written: {reason}"


def _initial_phase(mode: Mode) -> HoldPhase:
    if mode.is_firm:
        return HoldPhase.FIRM
    return HoldPhase.READER if mode.has_reader_limits else HoldPhase.SOFT


def _yield_to_row_waiter(request: LockRequest, state: LockState) -> None:
    """Yield this thread's out-of-order locks if the requested lock's holder is waiting for rows.

    The owner of those rows may need one of these locks to commit. If this thread has kept rows
    through `yield_lock()`, the holder yields instead.
    """
    if state.holder_waits_for_rows and not request.holds_yielded_rows:
        for hold in watchdog.holds_for_thread(threading.get_ident()):
            if hold.waits_out_of_order:
                hold.holder.ask_to_yield(hold, None)


def _blocks_others(holds: list[LockHold]) -> bool:
    return any(hold.phase is HoldPhase.FIRM and hold.has_waiters for hold in holds)


def _keeps_a_lock(holds: list[LockHold], holds_to_yield: list[LockHold]) -> bool:
    """Return whether the thread will still hold a write lock while it waits.

    Locks that are subject to the time limits for read-only holders do not count.
    """
    return any(hold.phase is not HoldPhase.READER and hold not in holds_to_yield for hold in holds)


def _milliseconds(seconds: float) -> int:
    return int(min(1000 * seconds, 2**32 - 1))
