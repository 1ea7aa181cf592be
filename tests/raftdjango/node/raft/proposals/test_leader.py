"""The leader appends each proposal once per term, or says why it does not."""

from __future__ import annotations

import pytest

from raftcore import NotLeader, ProposalRefused
from raftdjango.formats.wire.placement import NotAppended
from raftdjango.node.raft.proposals import leader
from raftdjango.node.raft.proposals.leader import Intake


class Core:
    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self.term = 1
        self.error: Exception | None = None

    def propose(self, data: bytes, now_ms: int) -> tuple[int, int]:
        if self.error:
            raise self.error
        self.entries.append(data)
        return len(self.entries), self.term


@pytest.fixture
def core() -> Core:
    return Core()


def intake_of(core: Core, *, overloaded: bool = False) -> Intake:
    return Intake(core, command_bytes_max=100, overloaded=lambda size: overloaded)


def test_repeated_id_returns_its_log_position(core):
    intake = intake_of(core)
    assert intake.append(b"a", b"1") == (1, 1)
    assert intake.append(b"b", b"2") == (2, 1)
    assert intake.append(b"a", b"1") == (1, 1)
    assert core.entries == [b"1", b"2"]


def test_applied_proposal_is_appended_again_if_repeated(core):
    """A node that applied the entry before the retry needs a new entry to learn the outcome."""
    intake = intake_of(core)
    intake.append(b"a", b"1")
    intake.on_applied(b"a")
    assert intake.append(b"a", b"1") == (2, 1)


def test_new_term_forgets_log_positions(core):
    intake = intake_of(core)
    intake.append(b"a", b"1")
    core.term = 2
    intake.forget_all()
    assert intake.append(b"a", b"1") == (2, 2)


def test_remembered_ids_are_bounded(core, monkeypatch):
    monkeypatch.setattr(leader, "RECENT_IDS_MAX", 2)
    intake = intake_of(core)
    for name in (b"a", b"b", b"c"):
        intake.append(name, name)
    assert intake.append(b"a", b"a") == (4, 1)
    assert intake.append(b"c", b"c") == (3, 1)


@pytest.mark.parametrize(
    ("error", "rejected"),
    [
        (NotLeader("n2"), NotAppended.NOT_LEADER),
        (ProposalRefused("busy"), NotAppended.BUSY),
        (ProposalRefused("transferring"), NotAppended.TRANSFERRING),
    ],
)
def test_core_errors_map_to_not_appended_reasons(core, error, rejected):
    core.error = error
    assert intake_of(core).append(b"a", b"1") is rejected


def test_full_queues_are_busy(core):
    assert intake_of(core, overloaded=True).append(b"a", b"1") is NotAppended.BUSY


def test_a_command_beyond_the_bound_is_too_large(core):
    assert intake_of(core).append(b"a", b"x" * 101) is NotAppended.TOO_LARGE
    assert intake_of(core).append(b"a", b"x" * 100) == (1, 1)
