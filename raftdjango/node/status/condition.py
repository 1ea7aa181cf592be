"""Turns a node's own problems into what it tells the other members about itself.

Each node judges only itself, so all machines show the same about it.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.conf import raftctl
from raftdjango.node.problems import DIFFERING, Kind, sentence
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.node.problems import Problem
    from raftdjango.wire.status import MemberProblem

LAG_ENTRIES_MAX = 1000
"""A member that catches up is behind with a larger lag than this."""
LATE_S = 5.0
"""Any member is behind while it has yet to apply an entry that was committed so long ago."""


class Condition(NamedTuple):
    """What a node says of itself."""

    state: MemberState
    problems: list[MemberProblem]
    """If the node is not ready, the first says why, unless the node only lacks a leader."""


class Lateness:
    """Tells by time whether this node is behind.

    The lag cannot tell: a busy cluster commits a thousand entries during one checkpoint, and a
    quiet one only a few while an applier hangs for hours.
    """

    def __init__(self) -> None:
        self._commits: deque[tuple[float, int]] = deque()
        """Times with their commit indexes, from the last that is `LATE_S` old."""

    def is_late(self, now: float, commit_index: int, applied_index: int) -> bool:
        """Note the commit index, and return whether that of `LATE_S` ago is not applied yet."""
        commits = self._commits
        if not commits or now - commits[-1][0] >= LATE_S / 10:
            commits.append((now, commit_index))
        while len(commits) > 1 and now - commits[1][0] >= LATE_S:
            commits.popleft()
        then, committed = commits[0]
        return now - then >= LATE_S and applied_index < committed


def condition_of(
    node: str, group: str, reason: Problem | None, warnings: Sequence[Problem], *, is_behind: bool
) -> Condition:
    """Judge a node by the `reason` for which it is not ready, if any, and its other problems."""
    told = [
        (each.kind, _warning(node, each))
        for each in warnings
        if not reason or each.text != reason.text
    ]
    if reason is None:
        is_stuck = any(each.kind is Kind.STUCK_ENTRY for each in warnings)
        state = MemberState.BEHIND if is_behind and not is_stuck else MemberState.UP
    else:
        state = MemberState.DIFFERS if reason.kind in DIFFERING else MemberState.NOT_READY
        if reason.kind is not Kind.NO_LEADER:
            told.insert(0, (reason.kind, f"{node} is not ready: {reason.text}"))
    commands = {verb: raftctl(verb, group) for verb in ("reject", "resync", "verify") if told}
    return Condition(
        state,
        [
            {
                "code": kind.name.lower(),
                "text": sentence(text),
                "next_step": kind.next_step.format(node=node, **commands),
            }
            for kind, text in told
        ],
    )


def _warning(node: str, problem: Problem) -> str:
    return problem.text if problem.text.endswith(".") else f"{node}: {problem.text}"
