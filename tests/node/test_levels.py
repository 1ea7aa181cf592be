"""The leader raises the cluster's level once all members have said lately that they know the next one."""

from __future__ import annotations

from raftdjango.entries import LEVEL, RaiseLevel
from raftdjango.node.levels import LATELY_S, Levels


class Log:
    """Takes proposals."""

    def __init__(self) -> None:
        self.raised: list[int] = []

    def submit_own(self, body: RaiseLevel) -> None:
        self.raised.append(body.level)


def lead(levels: Levels, now: float) -> list[int]:
    log = Log()
    levels.lead(["n2", "n3"], log, now)  # type: ignore[arg-type]
    return log.raised


def test_only_when_all_know_it() -> None:
    levels = Levels(1)
    assert lead(levels, 10) == []
    levels.hear("n2", LEVEL, 10)
    assert lead(levels, 10) == [], "n3 has said nothing"
    levels.hear("n3", 0, 10)
    assert lead(levels, 10) == [], "n3 is of level 1"
    levels.hear("n3", LEVEL + 5, 10)
    assert lead(levels, 10) == [LEVEL], "no more than this node knows itself"
    levels.level = LEVEL
    assert lead(levels, 10) == []


def test_what_was_said_long_ago_does_not_count() -> None:
    levels = Levels(1)
    levels.hear("n2", LEVEL, 10)
    levels.hear("n3", LEVEL, 10 + LATELY_S)
    assert lead(levels, 10 + LATELY_S) == []
