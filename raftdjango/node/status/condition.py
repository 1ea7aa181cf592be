"""Decides which state and which problems a node reports to the other members.

Each node evaluates its own condition, so all machines display the same information for that node.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.wire.status import MemberState
from raftdjango.node.problems import Problem, ProblemKind, Severity

if TYPE_CHECKING:
    from collections.abc import Sequence

LAG_ENTRIES_MAX = 1000
"""A member that is catching up counts as behind while its lag exceeds this many entries."""
APPLY_DELAY_THRESHOLD_S = 5.0
"""A member counts as behind if an entry is still unapplied this long after it was committed."""


class Condition(NamedTuple):
    """The state and the problems that a node reports about itself."""

    state: MemberState
    problems: list[Problem]
    """If the node is not ready, the reason is listed first. The reason `NO_LEADER` is omitted."""


class _CommitSample(NamedTuple):
    sampled_at: float
    commit_index: int


class ApplyDelay:
    """Detects whether this node is behind by measuring how long entries remain unapplied.

    The number of unapplied entries is a poor measure. A busy cluster commits a thousand entries
    during a single checkpoint, whereas a quiet cluster may commit only a few while an applier hangs
    for hours.
    """

    def __init__(self) -> None:
        self._samples: deque[_CommitSample] = deque()
        """Samples of the commit index, covering the last `APPLY_DELAY_THRESHOLD_S` seconds."""

    def is_late(self, now: float, commit_index: int, applied_index: int) -> bool:
        """Sample the commit index, and return whether this node is late in applying entries."""
        samples = self._samples
        if not samples or now - samples[-1].sampled_at >= APPLY_DELAY_THRESHOLD_S / 10:
            samples.append(_CommitSample(now, commit_index))
        while len(samples) > 1 and now - samples[1].sampled_at >= APPLY_DELAY_THRESHOLD_S:
            samples.popleft()
        oldest = samples[0]
        return (
            now - oldest.sampled_at >= APPLY_DELAY_THRESHOLD_S
            and applied_index < oldest.commit_index
        )


def evaluate_condition(
    reason: Problem | None,
    warnings: Sequence[Problem],
    *,
    is_behind: bool,
    has_diverged: bool = False,
) -> Condition:
    """Return a node's condition. `reason` is the problem that blocks readiness, or None.

    `has_diverged` distinguishes the repair of a diverged node from the resync of a healthy node.
    """
    if reason is None:
        # While an entry is stuck, all members are equally late, so none of them counts as behind.
        is_stuck = any(warning.kind is ProblemKind.STUCK_ENTRY for warning in warnings)
        state = MemberState.BEHIND if is_behind and not is_stuck else MemberState.UP
        return Condition(state, list(warnings))

    state = _unready_state(reason, has_diverged=has_diverged)
    problems = [warning for warning in warnings if warning.kind.row.superseded_by != reason.code]
    # Leave `NO_LEADER` to `summary.py`, which can distinguish a cluster that has no leader from a
    # node that cannot reach the leader.
    if reason.kind is not ProblemKind.NO_LEADER:
        problems.insert(0, reason)
    return Condition(state, problems)


def _unready_state(reason: Problem, *, has_diverged: bool) -> MemberState:
    is_being_repaired = has_diverged and reason.kind is ProblemKind.RESYNCING
    is_diverged = is_being_repaired or reason.severity is Severity.DIVERGED
    return MemberState.DIFFERS if is_diverged else MemberState.NOT_READY
