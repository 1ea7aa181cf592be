"""Decides when a member's next report can be based on the same status as its previous report.

Building the whole status for every report would be a fifth of an idle raftnode's work. A report
takes only a few values from the status, such as the log indexes and the state of each member. The
previous status is therefore reused while those values are unchanged and all members are up.

The decision does not depend on any event. The node's own problems are evaluated for every report,
so a problem is reported just as soon, and a request for the status always builds a new status.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.wire.status import MemberState

if TYPE_CHECKING:
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.database.comparing import Comparer
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.reports import MemberReports


class ReportedStatus:
    """The status on which the latest report of one group was based."""

    def __init__(self, state: GroupState, reports: MemberReports, comparer: Comparer) -> None:
        self._state = state
        self._reports = reports
        self._comparer = comparer
        self._status: Status | None = None
        self._stored_inputs: tuple[object, ...] = ()

    def store(self, status: Status) -> None:
        """Keep a status that has just been built, if it shows a cluster at rest."""
        are_all_current = all(
            row["state"] == MemberState.UP and row["lag"] == 0 for row in status["members"]
        )
        self._status = status if are_all_current and not status["peer_faults"] else None
        self._stored_inputs = self._inputs()

    def reuse(self) -> Status | None:
        """Prepare the next report and return the stored status, or None if that is outdated."""
        status = self._status
        if status is None or self._inputs() != self._stored_inputs:
            return None
        if self._state.transport.faults() or not self._reports.are_all_members_current():
            return None
        return status if self._reports.rebuild_own_report(status) == MemberState.UP else None

    def _inputs(self) -> tuple[object, ...]:
        state = self._state
        return (
            state.role,
            state.core.current_term,
            state.commit_index,
            state.applied_index,
            state.opened.store.size_bytes,
            state.core.membership,
            state.roster.revision,
            self._comparer.verified_index,
        )
