"""Consistent reads share barrier entries, but never use a barrier proposed before they began."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from raftdjango.formats.entries import ApplyResult, ApplyResultKind, Barrier, decode_command
from raftdjango.node.applier import Applied
from raftdjango.node.raft.proposals.pending import FailureReason, RequestFailure
from raftdjango.node.raft.reads import BarrierReads


class Rounds:
    def __init__(self) -> None:
        self.begun: list = []
        self.reads = BarrierReads(SimpleNamespace(cluster_time_ms=lambda: 0, now=lambda: 0.0), self)

    def submit(self, proposal_id, command, *, deadline, on_settled):
        assert decode_command(command).body == Barrier()
        self.begun.append(on_settled)

    def end(self, index: int) -> None:
        self.begun.pop(0)(Applied(index, b"id", ApplyResult(ApplyResultKind.APPLIED), 0))

    def ask(self) -> list:
        got: list = []
        self.reads.refresh(deadline=10.0, on_refreshed=got.append)
        return got


@pytest.fixture
def rounds() -> Rounds:
    return Rounds()


def test_reads_that_arrive_during_a_round_share_the_next_barrier(rounds):
    first = rounds.ask()
    second, third = rounds.ask(), rounds.ask()
    assert len(rounds.begun) == 1
    rounds.end(5)
    assert (first, second, third) == ([5], [], [])
    assert len(rounds.begun) == 1
    rounds.end(6)
    assert (second, third) == ([6], [6])
    assert rounds.begun == []


def test_uncertain_barrier_is_reported_as_unavailable(rounds):
    got = rounds.ask()
    rounds.begun.pop()(RequestFailure(FailureReason.UNCERTAIN, "?"))
    assert got[0].reason is FailureReason.UNAVAILABLE
    rounds.ask()
    assert len(rounds.begun) == 1
