"""Decides which state and which problems a node reports to the other members.

Each node judges only itself, so all machines display the same information about it.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.problems import Kind, Problem, Severity
from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Sequence

LAG_ENTRIES_MAX = 1000
"""A member that catches up is behind with a larger lag than this."""
LATE_S = 5.0
"""Any member is behind while it has yet to apply an entry that was committed so long ago."""


class Condition(NamedTuple):
    """What a node reports about itself."""

    state: MemberState
    problems: list[Problem]
    """If the node is not ready, the first problem is the reason, unless that is `NO_LEADER`."""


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
    reason: Problem | None, warnings: Sequence[Problem], *, is_behind: bool
) -> Condition:
    """Return a node's condition, given the `reason` why it is not ready, if there is one."""
    if reason is None:
        # While an entry is stuck, all members are late, and none is behind the others.
        is_stuck = any(warning.kind is Kind.STUCK_ENTRY for warning in warnings)
        state = MemberState.BEHIND if is_behind and not is_stuck else MemberState.UP
        return Condition(state, list(warnings))

    state = MemberState.DIFFERS if reason.severity is Severity.DIVERGED else MemberState.NOT_READY
    problems = [warning for warning in warnings if warning.kind.row.superseded_by != reason.code]
    # Only the summary can tell whether the cluster has no leader or this node fails to hear it.
    if reason.kind is not Kind.NO_LEADER:
        problems.insert(0, reason)
    return Condition(state, problems)
