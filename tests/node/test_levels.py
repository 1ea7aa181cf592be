"""The leader raises the cluster's level when all members have recently reported a higher one."""

from __future__ import annotations

from raftdjango.entries import LEVEL, RaiseLevel
from raftdjango.node.members.levels import REPORT_VALID_S, Levels


class Leader:
    """Stands for the state and the proposals of a leader with the peers n2 and n3."""

    def __init__(self) -> None:
        self.level, self.time = 1, 10.0
        self.levels = Levels(self, self)
        self._proposed: list[int] = []

    def now(self) -> float:
        return self.time

    def submit_own(self, body: RaiseLevel) -> None:
        self._proposed.append(body.level)

    def lead(self) -> list[int]:
        """Return the levels that the leader proposes now."""
        self._proposed = []
        self.levels.lead(["n2", "n3"])
        return self._proposed


def test_only_when_all_support_it() -> None:
    leader = Leader()
    assert leader.lead() == []
    leader.levels.on_report("n2", LEVEL)
    assert leader.lead() == [], "n3 has reported nothing"
    leader.levels.on_report("n3", 1)
    assert leader.lead() == [], "n3 knows no higher level"
    leader.levels.on_report("n3", LEVEL + 5)
    assert leader.lead() == [LEVEL], "no more than this node supports itself"
    leader.level = LEVEL
    assert leader.lead() == []


def test_an_old_report_does_not_count() -> None:
    leader = Leader()
    leader.levels.on_report("n2", LEVEL)
    leader.time += REPORT_VALID_S
    leader.levels.on_report("n3", LEVEL)
    assert leader.lead() == []
