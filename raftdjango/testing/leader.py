"""An in-process leader that runs the raftnode's locking code in the test's threads."""

from __future__ import annotations

import threading
import time
from collections import deque
from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import LockedOut
from raftdjango.formats.wire.placement import NotAppended
from raftdjango.node.write_lock.node import Locks

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.backends.node_client import Outcome
    from raftdjango.formats.wire.application_pb2 import KeepLock, LockRequest, LockState
    from raftdjango.formats.wire.peer_pb2 import LockMessage

SWEEP_INTERVAL_S = 0.02
"""Interval between checks for expired locks and lock requests while a thread is waiting."""


class _ProposalState(Enum):
    WAITING = auto()
    APPENDED = auto()
    REJECTED = auto()


@dataclass(slots=True, eq=False)
class _Proposal:
    command: bytes
    state: _ProposalState = _ProposalState.WAITING


class InProcessLeader:
    """Orders the proposals of all threads and grants their locks. Implements `LocksHost`."""

    node_id = "test"
    voters = ()
    has_caught_up = True

    def __init__(self, apply: Callable[[bytes], Outcome]) -> None:
        self._apply = apply
        self._state_changed = threading.Condition()
        self._waiting_proposals: dict[bytes, _Proposal] = {}
        self._log: deque[_Proposal] = deque()
        """Proposals that have been appended but not yet applied by their respective threads."""
        self.leader: str | None = self.node_id
        self.applied_index = 1
        self.last_index = 1
        self.locks = Locks(self, election_timeout_s=60)
        self.locks.on_leader(())

    def _wait_until(self, condition: Callable[[], object]) -> None:
        self._state_changed.notify_all()
        while not self._state_changed.wait_for(condition, SWEEP_INTERVAL_S):
            self.locks.sweep()
            self._state_changed.notify_all()

    # -- client interface -----------------------------------------------------------------------

    def propose(
        self, proposal_id: bytes, command: bytes, *, fail_if_locked: bool = False
    ) -> Outcome:
        """Wait until no conflicting lock is held, then append and apply the command."""
        proposal = _Proposal(command)
        try:
            with self._state_changed:
                while proposal.state is not _ProposalState.APPENDED:
                    if proposal.state is _ProposalState.REJECTED:
                        if fail_if_locked:
                            raise LockedOut
                        self._state_changed.wait(SWEEP_INTERVAL_S)
                        self.locks.sweep()
                    proposal.state = _ProposalState.WAITING
                    self._waiting_proposals[proposal_id] = proposal
                    self.append_held_back(proposal_id)
                    self._wait_until(lambda: proposal.state is not _ProposalState.WAITING)
                self._wait_until(lambda: self._log[0] is proposal)
            return self._apply(command)
        finally:
            with self._state_changed:
                self._waiting_proposals.pop(proposal_id, None)
                if proposal in self._log:
                    self._log.remove(proposal)
                    self.applied_index += 1
                    self.locks.on_applied()
                    self._state_changed.notify_all()

    def lock(self, request: LockRequest, timeout_s: float) -> LockState:
        """Request a lock and wait for the response."""
        responses: list[LockState] = []
        with self._state_changed:
            self.locks.acquire(request, deadline=self.now() + timeout_s, reply=responses.append)
            self._wait_until(lambda: responses)
        return responses[0]

    def keep_alive(self, token: bytes, *, waits_for_rows: bool = False) -> LockState:
        """Report whether the transaction still holds the write lock and whether others need it."""
        with self._state_changed:
            return self.locks.keep_alive(token, waits_for_rows=waits_for_rows)

    def restore_rows(self, params: KeepLock) -> LockState:
        """Record row locks again, unless they have ended."""
        with self._state_changed:
            return self.locks.restore_rows(params)

    def unlock(self, token: bytes, *, keep_rows: bool) -> None:
        """Release a transaction's write lock and, unless `keep_rows` is true, its row locks."""
        with self._state_changed:
            if keep_rows:
                self.locks.unlock(token)
            else:
                self.locks.end(token)
            self._state_changed.notify_all()

    # -- LocksHost ------------------------------------------------------------------------------

    @property
    def commit_index(self) -> int:
        """The last log index, since a single-node cluster commits entries as it appends them."""
        return self.last_index

    def now(self) -> float:
        return time.monotonic()

    def may_be_deposed(self) -> bool:
        """Return False, since there are no other nodes."""
        return False

    def is_read_index(self, index: int) -> bool:
        """Return False, so that every wait for current data can meet an injected fault."""
        return False

    def sqlite_lock_holder(self) -> str:
        """Return an empty string, since a test cluster does not look for blocking processes."""
        return ""

    def send_lock_message(self, to: str, message: LockMessage) -> None:
        """Do nothing, since there are no other nodes."""

    def append_held_back(self, proposal_id: bytes) -> None:
        """Append a waiting proposal unless it is still blocked by a lock."""
        proposal = self._waiting_proposals.get(proposal_id)
        if proposal is None:
            return
        reason = self.locks.manager.admit(proposal_id, proposal.command)
        if reason is NotAppended.LOCKED:
            self.reject_held_back(proposal_id)
        elif reason is None:
            del self._waiting_proposals[proposal_id]
            proposal.state = _ProposalState.APPENDED
            self._log.append(proposal)
            self.last_index += 1
            self.locks.manager.appended(proposal_id, self.last_index, proposal.command)

    def reject_held_back(self, proposal_id: bytes) -> None:
        """Mark a waiting proposal as rejected, so that its thread can retry or fail."""
        proposal = self._waiting_proposals.pop(proposal_id, None)
        if proposal is not None:
            proposal.state = _ProposalState.REJECTED
