"""The marker file that records that this node's database has diverged, or may have diverged.

The file keeps a restart from putting such a database back into service.
"""

from __future__ import annotations

import json
import logging
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.fileio.durable import write_atomically

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

FORKED_IN_0_3 = ("its cluster was recovered", "its cluster has gone back to an earlier state")
"""The values of `differs` that mean `has_forked` in a file of release 0.3, which has no such key."""
COPIES_MAX = 3
"""The most snapshots that a node fetches by itself within a day. If it needs more, something keeps
damaging the database.
"""
DAY_MS = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class DivergenceMarker:
    """The contents of one group's marker file."""

    is_suspect: bool = False
    """Whether the database has to be compared with the other members'."""
    differs: str = ""
    """The difference that a comparison has found. While it is set, the node is out of service."""
    copied_at: tuple[int, ...] = ()
    """The cluster times at which the node has fetched a snapshot by itself."""
    has_lost_commits: bool = False
    """Whether the database is suspect because it has lost commits. A difference is then damage."""
    has_forked: bool = False
    """Whether a replica's database differs because the cluster's history has changed."""

    def recent_copies(self, now_ms: int) -> tuple[int, ...]:
        """Return the times in `copied_at` that are less than a day old."""
        return tuple(at for at in self.copied_at if now_ms - at < DAY_MS)


def read_marker(group_dir: Path) -> DivergenceMarker:
    """Read the marker. A missing file means no divergence, and an unreadable one means suspect."""
    path = group_dir / layout.DIVERGENCE_MARKER
    try:
        found = json.loads(path.read_text(encoding="utf-8"))
        return DivergenceMarker(
            bool(found["is_suspect"]),
            str(found["differs"]),
            tuple(map(int, found["copied_at"])),
            bool(found.get("has_lost_commits")),
            bool(found.get("has_forked", found["differs"] in FORKED_IN_0_3)),
        )
    except FileNotFoundError:
        return DivergenceMarker()
    except (ValueError, KeyError, TypeError) as error:
        logger.warning("%s cannot be read (%s), so the database is compared again.", path, error)
        return DivergenceMarker(is_suspect=True)


def write_marker(group_dir: Path, marker: DivergenceMarker) -> None:
    """Replace the marker file atomically and durably."""
    write_atomically(group_dir / layout.DIVERGENCE_MARKER, json.dumps(asdict(marker)))


def mark_lost_commits(group_dir: Path) -> None:
    """Note that the database has lost commits, and has to be compared."""
    write_marker(group_dir, replace(read_marker(group_dir), is_suspect=True, has_lost_commits=True))


def mark_replaced(group_dir: Path) -> None:
    """Note that a snapshot has replaced a database that differed.

    The node serves again. It is compared once more, because the snapshot may be wrong too.
    """
    marker = read_marker(group_dir)
    if marker.differs or marker.has_lost_commits:
        replaced = replace(marker, is_suspect=True, differs="", has_lost_commits=False)
        write_marker(group_dir, replaced)
