"""Turns a node's own status into what it tells the other members about itself.

Each node judges only itself, so all machines show the same about it.
"""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.wire.status import MemberState

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

LAG_ENTRIES_MAX = 1000
"""A member that catches up is behind with a larger lag than this."""
LATE_S = 5.0
"""Any member is behind while it has yet to apply an entry that was committed so long ago."""
NO_LEADER = "no leader is known"
"""How the reason begins for which a node without a leader is not ready."""
DISK_HANGS = "the disk has not answered"
"""How the reason begins for which a node that cannot write its log is not ready."""


class Problem(NamedTuple):
    """Something that is wrong, and what the operator should do. Both are whole sentences."""

    text: str
    next_step: str = ""


class Condition(NamedTuple):
    """What a node says of itself."""

    state: MemberState
    reason: str
    """Why the node is not ready, or ""."""
    problems: list[Problem]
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


def condition_of(status: Mapping[str, Any], *, is_behind: bool) -> Condition:
    """Judge a node by its status."""
    node, reason = status["node"], status.get("not_ready_reason") or ""
    problems = list(_warnings(status))
    if reason:
        state = MemberState.DIFFERS if reason == status.get("differs") else MemberState.NOT_READY
        if not reason.startswith(NO_LEADER):
            text = sentence(f"{node} is not ready: {reason}")
            problems.insert(0, Problem(text, _next_step(status, reason)))
    elif is_behind and not _entry_that_none_has_applied(status):
        state = MemberState.BEHIND
    else:
        state = MemberState.UP
    return Condition(state, reason, problems)


def sentence(text: str) -> str:
    """Return the text with exactly one full stop at its end."""
    return text.rstrip(".") + "."


def _next_step(status: Mapping[str, Any], reason: str) -> str:
    """Return what to do about a node that is not ready, unless the reason says so itself."""
    if "manage.py" in reason:
        return ""
    if reason == status.get("disk_low") or reason.startswith("the disk is full"):
        return "Free some space there."
    if reason.startswith("stopped applying"):
        return f"Mend the cause and restart its raftnode, or resync {status['node']}."
    return "If this lasts, read the log of its raftnode."


def _entry_that_none_has_applied(status: Mapping[str, Any]) -> int:
    """Return the index of the entry that holds up all members, or 0."""
    stuck = status.get("stuck_entry")
    return stuck["index"] if stuck and "applied" not in stuck["members"].values() else 0


def _warnings(status: Mapping[str, Any]) -> Iterator[Problem]:
    """Yield what is wrong with a node apart from its readiness."""
    node, reason = status["node"], status.get("not_ready_reason")
    if index := _entry_that_none_has_applied(status):
        yield Problem(
            f"No member has applied entry {index} yet, and later writes wait for it.",
            "If it is a large migration, wait. If none ever will: manage.py raftctl reject.",
        )
    if (low := status.get("disk_low")) and low != reason:
        yield Problem(sentence(f"{node}: {low}"), "Free some space there.")
    for key in ("other_cluster", "old_worker", "certificate_warning"):
        if (warning := status.get(key)) and warning != reason:
            yield Problem(sentence(f"{node}: {warning}"))
    if problem := (status.get("archive") or {}).get("problem"):
        yield Problem(problem, "Writes go on. Check the archive's folder or storage.")
    faults = status.get("peer_faults") or {}
    for peer, fault in faults.items():
        yield Problem(sentence(f"{node} calls {peer} {fault}"))
    for peer in status.get("unreached") or ():
        if peer not in faults:
            both = " and ".join(sorted([node, peer]))
            yield Problem(
                f"{both} do not hear each other, although the leader hears both.",
                "Check the network between them.",
            )
