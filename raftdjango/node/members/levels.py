"""Raises the cluster's level, which says what entries may mean while members run mixed releases.

About once a second, every node tells the leader the highest level that it supports. When all
members have recently reported a level above the cluster's, the leader proposes an entry that raises
it. The level never falls.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.entries import LEVEL, RaiseLevel

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.node.raft.proposals.pending import Proposals
    from raftdjango.node.raft.state import GroupState

logger = logging.getLogger("raftdjango.node")

REPORT_VALID_S = 3.0
"""How long a node's report counts. It expires because the node may be downgraded."""


class Levels:
    """The levels that the members of one group support. Used only on the event loop."""

    def __init__(self, state: GroupState, proposals: Proposals) -> None:
        self._state = state
        self._proposals = proposals
        self._reports: dict[str, tuple[int, float]] = {}
        """By node id: the level that the node supports, and when it said so."""

    def on_report(self, node_id: str, level: int) -> None:
        """Note the highest level that a node supports."""
        self._reports[node_id] = level, self._state.now()

    def lead(self, others: Sequence[str]) -> None:
        """As the leader, raise the level if this node and all `others` support a higher one."""
        now = self._state.now()
        reports = [self._reports.get(node_id, (0, 0.0)) for node_id in others]
        common = min([LEVEL, *(level if now - at < REPORT_VALID_S else 0 for level, at in reports)])
        if common <= self._state.level:
            return
        logger.info("All members know level %d: the cluster is raised to it", common)
        self._proposals.submit_own(RaiseLevel(common))
