"""Runs the raftnode's own lock code for a test database, in the test's threads."""

from __future__ import annotations

import threading
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.client import LockedOut
from raftdjango.wire.placement import NotAppended
from raftdjango.write_lock.node import Locks

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.client import Outcome
    from raftdjango.wire.application_pb2 import LockRequest, LockState
    from raftdjango.wire.peer_pb2 import LockMessage

SWEEP_S = 0.02


@dataclass(slots=True, eq=False)
class _Proposal:
    command: bytes
    is_appended: bool | None = None
    """True once it is appended, False if it was sent back, and None while a lock holds it back."""


class InProcessLeader:
    """Orders the proposals of all threads, and grants their locks as their `LocksHost`."""

    node_id = "test"
    has_caught_up = True

    def __init__(self, apply: Callable[[bytes], Outcome]) -> None:
        self._apply = apply
        self._changed = threading.Condition()
        self._held: dict[bytes, _Proposal] = {}
        self._log: deque[_Proposal] = deque()
        """The appended proposals that are not applied yet. Each thread applies its own."""
        self.leader: str | None = self.node_id
        self.applied_index = self.last_index = 1
        self.locks = Locks(self, election_timeout_s=60)
        self.locks.on_leader(())

    def _wait_until(self, condition: Callable[[], object]) -> None:
        self._changed.notify_all()
        while not self._changed.wait_for(condition, SWEEP_S):
            self.locks.sweep()
            self._changed.notify_all()

    # -- for clients ----------------------------------------------------------------------------

    def propose(
        self, proposal_id: bytes, command: bytes, *, fail_if_locked: bool = False
    ) -> Outcome:
        """Append a command once no lock is in its way, and apply it."""
        proposal = _Proposal(command)
        try:
            with self._changed:
                while not proposal.is_appended:
                    if proposal.is_appended is False:
                        if fail_if_locked:
                            raise LockedOut
                        self._changed.wait(SWEEP_S)
                        self.locks.sweep()
                    proposal.is_appended, self._held[proposal_id] = None, proposal
                    self.retry_held(proposal_id)
                    self._wait_until(lambda: proposal.is_appended is not None)
                self._wait_until(lambda: self._log[0] is proposal)
            return self._apply(command)
        finally:
            with self._changed:
                self._held.pop(proposal_id, None)
                if proposal in self._log:
                    self._log.remove(proposal)
                    self.applied_index += 1
                    self.locks.on_applied()
                    self._changed.notify_all()

    def lock(self, take: LockRequest, timeout_s: float) -> LockState:
        """Ask for a lock, and wait for the answer."""
        answered: list[LockState] = []
        with self._changed:
            self.locks.acquire(take, deadline=self.now() + timeout_s, answered=answered.append)
            self._wait_until(lambda: answered)
        return answered[0]

    def keep(self, token: bytes) -> LockState:
        """Return whether the transaction still has the write lock, and whether others wait."""
        with self._changed:
            return self.locks.keep(token)

    def unlock(self, token: bytes, *, keep_rows: bool) -> None:
        """Give locks back."""
        with self._changed:
            (self.locks.unlock if keep_rows else self.locks.end)(token)
            self._changed.notify_all()

    # -- for the locks --------------------------------------------------------------------------

    @property
    def commit_index(self) -> int:
        """The last index, since a cluster of one commits whatever it appends."""
        return self.last_index

    def now(self) -> float:
        return time.monotonic()

    def held_up(self) -> str:
        """Name no process that blocks the applier, since no other process has the file open."""
        return ""

    def send_lock_message(self, to: str, item: LockMessage) -> None:
        """Send nothing, since there is no other node."""

    def retry_held(self, proposal_id: bytes) -> None:
        """Append a proposal unless a lock keeps it out."""
        if (proposal := self._held.get(proposal_id)) is None:
            return
        refused = self.locks.manager.admit(proposal_id, proposal.command)
        if refused is NotAppended.LOCKED:
            self.send_back(proposal_id)
        elif refused is None:
            del self._held[proposal_id]
            proposal.is_appended = True
            self._log.append(proposal)
            self.last_index += 1
            self.locks.manager.appended(proposal_id, self.last_index, proposal.command)

    def send_back(self, proposal_id: bytes) -> None:
        """Tell the proposal's thread that it is not appended."""
        if (proposal := self._held.pop(proposal_id, None)) is not None:
            proposal.is_appended = False
