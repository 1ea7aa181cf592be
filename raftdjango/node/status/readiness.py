"""Determines whether a group is ready, which means that it serves writes and consistent reads."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.node.context import Component
from raftdjango.node.problems import (
    Blocks,
    Problem,
    ProblemKind,
    describe_not_ready,
    join_sentences,
)

if TYPE_CHECKING:
    import asyncio

    from raftdjango.formats.wire.status import Status
    from raftdjango.node.context import Context

logger = logging.getLogger("raftdjango.node")


def readiness_problem(context: Context) -> Problem | None:
    """Return the problem that blocks a group's readiness, or None if the group is ready."""
    problem = context.problems.first(Blocks.READINESS)
    awaiting_snapshot = {ProblemKind.DAMAGED, ProblemKind.LEFT_OUT, ProblemKind.DISK_FULL}
    if problem is not None and problem.kind in awaiting_snapshot:
        detail = join_sentences(problem.detail, context.wait_reason)
        return context.problems.record(problem.kind, detail)
    return problem


def not_ready_reason(context: Context) -> str:
    """Return the reason why a group is not ready, or "" if it is ready."""
    problem = readiness_problem(context)
    return problem.detail if problem is not None else ""


def may_serve_reads(context: Context) -> bool:
    """Return whether the database is intact and no other member is known to be far ahead.

    Unlike readiness, this remains true during faults that may affect all nodes, such as the loss of
    the majority.
    """
    problems = context.problems
    if problems.blocking(Blocks.READS):
        return False
    # The Raft core detects the loss of the leader shortly before the context is updated.
    is_leaderless = context.leaderless_since is not None or problems[ProblemKind.NO_LEADER]
    all_disks_hang = problems[ProblemKind.DISK_HANGS] and not context.another_machine_serves
    affects_all_nodes = is_leaderless or all_disks_hang or problems.blocking(Blocks.APPLYING)
    return bool(affects_all_nodes) or not problems.blocking(Blocks.READINESS)


class Readiness(Component):
    """Logs when a group becomes ready and when it stops being ready."""

    def __init__(self, context: Context, first_ready: asyncio.Event) -> None:
        self._context = context
        self._first_ready = first_ready
        self.was_ready = False
        self._is_awaiting_election = False
        """Whether the group has lost its leader and no warning has been logged yet."""

    def has_changed(self) -> bool:
        """Check the group's readiness, and return whether it has changed since the last check."""
        context = self._context
        reason = not_ready_reason(context)
        is_ready = not reason
        if is_ready == self.was_ready:
            if self._is_awaiting_election and not context.stopping and self._is_election_overdue():
                self._is_awaiting_election = False
                self._log_not_ready(logging.WARNING, reason)
            return False
        self.was_ready = is_ready
        problem = readiness_problem(context)
        self._is_awaiting_election = problem is not None and problem.kind is ProblemKind.NO_LEADER
        if self.was_ready:
            logger.info("Group %s is ready at index %d.", context.name, context.applied_index)
            self._first_ready.set()
        elif not context.stopping:
            # A failover is routine. It becomes a warning only if no new leader is elected in time.
            level = logging.INFO if self._is_awaiting_election else logging.WARNING
            self._log_not_ready(level, reason)
        return True

    def _log_not_ready(self, level: int, reason: str) -> None:
        logger.log(level, "%s", describe_not_ready(f"Group {self._context.name}", reason))

    def _is_election_overdue(self) -> bool:
        context = self._context
        since = context.leaderless_since
        return since is not None and context.now() - since >= context.outage_threshold_s

    def status(self) -> Status:
        context = self._context
        reason = not_ready_reason(context)
        return {
            "node": context.machine,
            "group": context.name,
            "cluster_id": context.cluster_id.hex(),
            "level": context.format_version,
            "applied_index": context.applied_index,
            "ready": not reason,
            "not_ready_reason": reason,
            "copied_bytes": context.download_progress,
            "may_serve_reads": may_serve_reads(context),
        }
