"""A fake group for `Proposals`. The test acts as the leader, the log and the applier."""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Any

from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.formats.wire.placement import NotAppended, Placement
from raftdjango.node.applier import Applied
from raftdjango.node.database.applier_runner import AppliedBatch
from raftdjango.node.problems import Problems
from raftdjango.node.raft.proposals.pending import Proposals
from raftdjango.node.raft.ticker import Ticker


class FakeGroup:
    """The group of node `me`. It records appended and forwarded proposals in lists."""

    def __init__(self) -> None:
        self.node_id = "me"
        self.leader: str | None = None
        self.term = 1
        self.applied_index = self.commit_index = 0
        self.problems = Problems("me", "default")
        self.ticker = Ticker()
        self.time = 100.0
        self.appended: list[bytes] = []
        self.forwarded: list[tuple[str, bytes]] = []
        self.rejection: NotAppended | None = None
        self.last_index = 0
        self.ends: dict[bytes, Any] = {}
        """The outcome of each proposal, by id."""
        self.holder = ""
        """The process that blocks the local applier by holding SQLite's write lock."""
        self.proposals = Proposals(
            self,
            append=lambda *proposal: self.append(*proposal),
            forward=self.forward,
            sqlite_lock_holder=lambda: self.holder,
            rng=random.Random(1),
        )
        self.proposals.open()

    def now(self) -> float:
        return self.time

    def append(self, proposal_id: bytes, command: bytes) -> Placement:
        if self.rejection is not None:
            return self.rejection
        self.appended.append(proposal_id)
        self.last_index += 1
        return self.last_index, self.term

    def forward(self, to: str, proposal_id: bytes, command: bytes) -> None:
        self.forwarded.append((to, proposal_id))

    def lead(self, leader: str | None, term: int) -> None:
        """Report a leader change, as the core would."""
        self.leader = leader
        self.term = term
        self.proposals.on_leader()

    def submit(self, name: bytes, command: bytes = b"command", timeout_s: float = 10.0) -> None:
        """Submit a proposal. Its outcome is recorded in `ends`."""

        def settled(end: Any) -> None:
            assert name not in self.ends, "settled twice"
            self.ends[name] = end

        self.proposals.submit(name, command, deadline=self.time + timeout_s, on_settled=settled)

    def apply(self, ids: Iterable[bytes | None], term: int | None = None) -> None:
        """Report these proposals as applied, starting at the next index."""
        apply_result = ApplyResult(ApplyResultKind.APPLIED)
        applied = []
        for proposal_id in ids:
            self.applied_index += 1
            made = None if proposal_id is None else apply_result
            applied.append(Applied(self.applied_index, proposal_id, made, 0))
        self.last_index = max(self.last_index, self.applied_index)
        batch = AppliedBatch(applied, self.applied_index, term or self.term, b"c", ())
        self.proposals.on_applied(batch)

    def pass_time(self, seconds: float) -> None:
        """Advance the clock, and check for timeouts as often as a real node does."""
        end = self.time + seconds
        while self.time < end:
            self.time += 0.05
            self.proposals.sweep()
