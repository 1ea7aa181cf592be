"""Consistent reads, which wait until the local database contains all previously committed writes.

`IndexReads` requests a read index from the core. The leader confirms its leadership without
writing to the log (see docs/internals/read-index.md). The read then waits until this node has
applied that index. If the applier is busy, a read may skip the entries that `migrations.py` allows.

`BarrierReads` proposes an empty entry instead and waits until this node has applied it. A barrier
is as expensive as a write, but it also advances the cluster time in the database.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.effects import ReadReady
from raftdjango.backends.node_client import proposal_ids
from raftdjango.formats.entries import Barrier, Command, encode_command
from raftdjango.node.limits import WAITING_READS_MAX
from raftdjango.node.raft.proposals.pending import (
    NO_LEADER_MESSAGE,
    NOT_FORMED_MESSAGE,
    FailureReason,
    RequestFailure,
    describe_sqlite_lock,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftcore.effects import ReadRefused
    from raftdjango.node.applier import Applied
    from raftdjango.node.database.local import LocalDatabase
    from raftdjango.node.raft.loop import RaftLoop
    from raftdjango.node.raft.migrations import Migrations
    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

SKIP_DELAY_S = 0.25
"""How long a read waits for the applier before it skips entries, so that small ones are seen."""
TOO_MANY_READS = RequestFailure(FailureReason.BUSY, "Too many consistent reads are pending.")

ReadCallback = Callable[[int | RequestFailure], None]
"""A callback that receives either the applied index of the up-to-date database or a failure."""


@dataclass(slots=True, eq=False)
class PendingRead:
    """A consistent read that is waiting for the local database to be up to date."""

    deadline: float
    on_refreshed: ReadCallback
    may_skip_migration: bool = False
    term: int = 0
    """The term in which the read was last passed to the core."""
    index: int = 0
    """The read index, once it is confirmed and committed."""
    confirmed_at: float = 0.0


class IndexReads:
    """The consistent reads that are pending on this node. Use this class only on the event loop.

    A read that the core rejects is safe to retry. It is retried at every sweep, and whenever the
    leader changes, until its deadline passes.
    """

    def __init__(
        self,
        state: GroupState,
        barriers: BarrierReads,
        loop: RaftLoop,
        database: LocalDatabase,
        migrations: Migrations,
    ) -> None:
        self._state = state
        self._migrations = migrations
        self._barriers = barriers
        self._raft_loop = loop
        self._database = database
        self._in_flight: dict[int, PendingRead] = {}
        """The reads that the core is processing, keyed by read id."""
        self._deferred: list[PendingRead] = []
        """The reads that are waiting to be retried."""
        self._confirmed: list[PendingRead] = []
        """The reads that are waiting for the applier to reach their index."""
        self._busy_index: int | None = None
        """The applied index at which the applier has last kept a read waiting for too long."""
        self._is_open = False
        self._close_failure: RequestFailure | None = None

    def __len__(self) -> int:
        return len(self._in_flight) + len(self._deferred) + len(self._confirmed)

    def open(self) -> None:
        """Start serving reads. Call this once the cluster has formed."""
        self._is_open = True
        self._retry_deferred()

    def close(self, failure: RequestFailure) -> None:
        """Fail all pending and future reads because the node is stopping or out of service."""
        self._close_failure = failure
        reads = [*self._in_flight.values(), *self._deferred, *self._confirmed]
        self._in_flight = {}
        self._deferred = []
        self._confirmed = []
        for read in reads:
            _complete(read, failure)

    def refresh(
        self,
        *,
        deadline: float,
        on_refreshed: ReadCallback,
        by_entry: bool = False,
        may_skip_migration: bool = False,
    ) -> None:
        """Call `on_refreshed` once the local database contains every write committed so far.

        If `by_entry` is true, use a barrier entry, which advances the cluster time in the database.
        If `may_skip_migration` is true, the writes of a running `migrate` may be missing.
        """
        if self._close_failure is not None:
            on_refreshed(self._close_failure)
        elif by_entry:
            self._barriers.refresh(deadline=deadline, on_refreshed=on_refreshed)
        elif len(self) >= WAITING_READS_MAX:
            on_refreshed(TOO_MANY_READS)
        else:
            self._request_index(PendingRead(deadline, on_refreshed, may_skip_migration))

    def on_outcomes(self, outcomes: Sequence[ReadReady | ReadRefused]) -> None:
        """Complete or defer the reads for which the core has reported an outcome.

        The core reports all reads of a heartbeat round together.
        """
        for outcome in outcomes:
            read = self._in_flight.pop(outcome.read_id, None)
            if read is None:
                continue  # The read has already timed out.
            if isinstance(outcome, ReadReady):
                read.index = outcome.index
                read.confirmed_at = self._state.now()
                self._complete_or_keep(read)
            elif outcome.reason == "busy":
                _complete(read, TOO_MANY_READS)
            elif read.term != self._state.term:
                # `on_leader` may already have announced the new leader, so do not wait for it.
                self._request_index(read)
            else:
                self._deferred.append(read)

    def on_applied(self) -> None:
        """Complete the confirmed reads that no longer have to wait for the applier."""
        confirmed, self._confirmed = self._confirmed, []
        for read in confirmed:
            self._complete_or_keep(read)

    def _complete_or_keep(self, read: PendingRead) -> None:
        applied_index = self._state.applied_index
        if read.index <= applied_index or self._should_skip(read):
            _complete(read, applied_index)
        else:
            self._confirmed.append(read)

    def _should_skip(self, read: PendingRead) -> bool:
        if not (read.may_skip_migration and self._migrations.may_skip_to(read.index)):
            return False
        if self._state.now() - read.confirmed_at >= SKIP_DELAY_S:
            self._busy_index = self._state.applied_index
        return self._busy_index == self._state.applied_index

    def on_leader(self) -> None:
        """Retry the deferred reads after a change of leader or term."""
        self._retry_deferred()

    def sweep(self) -> None:
        """Fail the reads whose deadline has passed, and retry the remaining deferred reads."""
        self.on_applied()
        for read in self._remove_expired(self._state.now()):
            _complete(read, self._timeout_failure())
        self._retry_deferred()

    def _remove_expired(self, now: float) -> list[PendingRead]:
        expired_ids = [read_id for read_id, read in self._in_flight.items() if now >= read.deadline]
        expired = [self._in_flight.pop(read_id) for read_id in expired_ids]
        for reads in (self._deferred, self._confirmed):
            expired += [read for read in reads if now >= read.deadline]
            reads[:] = [read for read in reads if now < read.deadline]
        return expired

    def _retry_deferred(self) -> None:
        deferred, self._deferred = self._deferred, []
        for read in deferred:
            self._request_index(read)

    def _request_index(self, read: PendingRead) -> None:
        if not self._is_open or self._state.leader is None:
            self._deferred.append(read)
        else:
            read.term = self._state.term
            self._in_flight[self._raft_loop.read_index()] = read

    def _timeout_failure(self) -> RequestFailure:
        return RequestFailure(
            FailureReason.UNAVAILABLE,
            f"Node {self._state.node_id} could not catch up before the timeout. "
            f"{self._describe_timeout_cause()}",
        )

    def _describe_timeout_cause(self) -> str:
        state = self._state
        if state.leader is None:
            return NO_LEADER_MESSAGE
        if not self._is_open:
            return NOT_FORMED_MESSAGE
        if lock_holder := self._database.sqlite_lock_holder():
            return describe_sqlite_lock(lock_holder)
        lag = state.commit_index - state.applied_index
        if lag > 0:
            return f"The node has not yet applied {lag} committed entries."
        if state.leader == state.node_id:
            return "The node is the leader, but a majority has not confirmed its leadership."
        return f"The leader, {state.leader}, did not respond or could not confirm its leadership."


def _complete(read: PendingRead, result: int | RequestFailure) -> None:
    try:
        read.on_refreshed(result)
    except Exception:
        # An error in one callback must not prevent the other reads from completing.
        logger.exception("Could not deliver the result of a consistent read.")


class BarrierReads:
    """Consistent reads that are implemented with barrier entries.

    Reads are batched into rounds that share one barrier. At most one round is in flight, and reads
    that arrive in the meantime are queued for the next round.
    """

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state = state
        self._proposals = proposals
        self._in_flight: list[ReadCallback] = []
        self._queued: list[ReadCallback] = []
        self._queued_deadline = 0.0

    def refresh(self, *, deadline: float, on_refreshed: ReadCallback) -> None:
        """Wait for the next barrier to be proposed and applied, and then call `on_refreshed`.

        A round lasts until the latest deadline of any of its reads, so a failure may be reported
        after `deadline`.
        """
        if len(self._queued) >= WAITING_READS_MAX:
            on_refreshed(TOO_MANY_READS)
            return
        # Join the next round, because the barrier that is in flight may precede a write that the
        # caller has already seen.
        self._queued.append(on_refreshed)
        self._queued_deadline = max(self._queued_deadline, deadline)
        if not self._in_flight:
            self._begin_round()

    def _begin_round(self) -> None:
        self._in_flight = self._queued
        self._queued = []
        deadline = self._queued_deadline
        self._queued_deadline = 0.0
        timeout_ms = int((deadline - self._state.now()) * 1000) + 1000
        proposal_id = proposal_ids.next()
        command = Command(proposal_id, self._state.cluster_time_ms() + 2 * timeout_ms, Barrier())
        self._proposals.submit(
            proposal_id, encode_command(command), deadline=deadline, on_settled=self._finish_round
        )

    def _finish_round(self, result: Applied | RequestFailure) -> None:
        callbacks, self._in_flight = self._in_flight, []
        read_result = _to_read_result(result)
        if self._queued:
            self._begin_round()
        for on_refreshed in callbacks:
            on_refreshed(read_result)


def _to_read_result(result: Applied | RequestFailure) -> int | RequestFailure:
    """Convert the result of a barrier proposal to the result of the reads that waited for it."""
    if not isinstance(result, RequestFailure):
        return result.index
    if result.reason is FailureReason.UNCERTAIN:
        # A barrier changes no rows, so an uncertain outcome simply means that the read failed.
        return RequestFailure(
            FailureReason.UNAVAILABLE,
            "The consistent read failed because a majority of the nodes did not respond in time.",
        )
    return result
