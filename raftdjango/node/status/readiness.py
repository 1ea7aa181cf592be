"""Says whether a group is ready, which means that it serves writes and fresh reads."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.node.context import Part
from raftdjango.node.problems import Blocks, Kind, Problem

if TYPE_CHECKING:
    import asyncio

    from raftdjango.node.context import Context
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")


def why_not_ready(context: Context) -> Problem | None:
    """Return the problem that keeps a group from being ready, or None if the group is ready."""
    problem = context.problems.first(Blocks.READINESS)
    if problem is not None and problem.kind in {Kind.DAMAGED, Kind.LEFT_OUT}:
        return context.problems.record(problem.kind, problem.detail + context.waits_for)
    return problem


def not_ready_reason(context: Context) -> str:
    """Return the reason why a group is not ready, or "" if it is ready."""
    return problem.detail if (problem := why_not_ready(context)) else ""


def may_serve_reads(context: Context) -> bool:
    """Return whether the database is sound, and this node knows of no member that is far ahead.

    Unlike readiness, this survives faults that all nodes may share, such as a lost majority.
    """
    problems = context.problems
    if problems.blocking(Blocks.READS):
        return False
    # The core loses its leader a moment before the context hears of it.
    is_leaderless = context.leaderless_since is not None or problems[Kind.NO_LEADER]
    all_hang = problems[Kind.DISK_HANGS] and not context.another_serves
    is_shared = is_leaderless or all_hang or problems.blocking(Blocks.APPLYING)
    return bool(is_shared) or not problems.blocking(Blocks.READINESS)


class Readiness(Part):
    """Logs when a group becomes ready, and when it is that no more."""

    def __init__(self, context: Context, first_ready: asyncio.Event) -> None:
        self._context, self._first_ready = context, first_ready
        self.was_ready = False
        self._awaits_election = False
        """Whether the group has lost its leader, and no warning has been logged about that."""

    def has_changed(self) -> bool:
        """Find out whether the group is ready, and return whether that is news."""
        context, reason = self._context, not_ready_reason(self._context)
        if self.was_ready == (not reason):
            if self._awaits_election and not context.stopping and self._is_election_overdue():
                self._awaits_election = False
                logger.warning("Group %s is not ready: %s", context.name, reason)
            return False
        self.was_ready = not reason
        problem = why_not_ready(context)
        self._awaits_election = problem is not None and problem.kind is Kind.NO_LEADER
        if self.was_ready:
            logger.info("Group %s is ready at index %d", context.name, context.applied_index)
            self._first_ready.set()
        elif not context.stopping:
            # A failover is routine. It becomes a warning only if no new leader is elected in time.
            level = logging.INFO if self._awaits_election else logging.WARNING
            logger.log(level, "Group %s is not ready: %s", context.name, reason)
        return True

    def _is_election_overdue(self) -> bool:
        context = self._context
        since = context.leaderless_since
        return since is not None and context.now() - since >= context.outage_s

    def status(self) -> Status:
        context, reason = self._context, not_ready_reason(self._context)
        return {
            "node": context.machine,
            "group": context.name,
            "cluster_id": context.cluster_id.hex(),
            "level": context.format_version,
            "applied_index": context.applied_index,
            "ready": not reason,
            "not_ready_reason": reason,
            "copied_bytes": context.copied_bytes,
            "may_serve_reads": may_serve_reads(context),
        }
