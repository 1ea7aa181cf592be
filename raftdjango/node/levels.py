"""The cluster's level: what entries may mean while nodes of several releases are members.

Every node tells the leader which level it knows, about once a second.  Once all members have said
lately that they know a higher one than the cluster's, the leader raises that by an entry, and it never
falls.  A release that tells no level is of level 1.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from raftdjango.entries import LEVEL, RaiseLevel

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.node.proposals.pending import Proposals

logger = logging.getLogger("raftdjango.node")

LATELY_S = 3.0
"""What a node has said holds for so long: it may go back to an older release."""


class Levels:
    """One group's level.  Lives on the loop."""

    def __init__(self, level: int) -> None:
        self.level = level
        """As applied here."""
        self._known: dict[str, tuple[int, float]] = {}
        """By node: the level that it knows, and when it said so."""

    def hear(self, node_id: str, level: int, now: float) -> None:
        """A node knows this level."""
        self._known[node_id] = level, now

    def lead(self, others: Sequence[str], proposals: Proposals, now: float) -> None:
        """As the leader, raise the level if all members know a higher one."""
        said = [self._known.get(node_id, (0, 0.0)) for node_id in others]
        common = min([LEVEL, *(level if now - at < LATELY_S else 0 for level, at in said)])
        if common <= self.level:
            return
        logger.info("All members know level %d: the cluster is raised to it", common)
        proposals.submit_own(RaiseLevel(common))
