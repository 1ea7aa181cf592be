"""A marker file that records a known or suspected divergence of this node's database.

The marker prevents a restart from putting a diverged database back into service.
"""

from __future__ import annotations

import json
import logging
from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.wire.legacy_texts import FORK_REASONS_IN_0_3
from raftdjango.utils.files.durable import write_atomically

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.node")

RESYNCS_MAX = 3
"""Maximum number of automatic resyncs per day.

If a node needs more, something is repeatedly corrupting its database.
"""
DAY_MS = 24 * 3600 * 1000


@dataclass(frozen=True, slots=True)
class DivergenceMarker:
    """The contents of a group's divergence marker.

    The field names are used as JSON keys in the file, so they must not be renamed.
    """

    is_suspect: bool = False
    """Whether the database must be compared with the databases of the other members."""
    differs: str = ""
    """A description of the detected divergence. The node is out of service while this is set."""
    copied_at: tuple[int, ...] = ()
    """The cluster times at which the node resynced automatically."""
    has_lost_commits: bool = False
    """Whether the database is suspect because it lost committed transactions.

    In that case, any divergence that a comparison finds is treated as corruption.
    """
    has_forked: bool = False
    """Whether a replica's database diverged because the cluster's history changed."""

    def recent_resyncs(self, now_ms: int) -> tuple[int, ...]:
        """Return the times of the automatic resyncs within the last 24 hours."""
        return tuple(time_ms for time_ms in self.copied_at if now_ms - time_ms < DAY_MS)


def read_marker(group_dir: Path) -> DivergenceMarker:
    """Read a group's divergence marker.

    A missing file means that no divergence is known. A malformed file makes the database suspect.
    """
    path = group_dir / layout.DIVERGENCE_MARKER
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        return DivergenceMarker(
            is_suspect=bool(fields["is_suspect"]),
            differs=str(fields["differs"]),
            copied_at=tuple(map(int, fields["copied_at"])),
            has_lost_commits=bool(fields.get("has_lost_commits")),
            has_forked=bool(fields.get("has_forked", fields["differs"] in FORK_REASONS_IN_0_3)),
        )
    except FileNotFoundError:
        return DivergenceMarker()
    except (ValueError, KeyError, TypeError) as error:
        logger.warning(
            "Cannot read %s: %s. The database will be checked for divergence again.", path, error
        )
        return DivergenceMarker(is_suspect=True)


def write_marker(group_dir: Path, marker: DivergenceMarker) -> None:
    """Replace the marker file atomically and durably."""
    write_atomically(group_dir / layout.DIVERGENCE_MARKER, json.dumps(asdict(marker)))


def mark_lost_commits(group_dir: Path) -> None:
    """Record that the database lost committed transactions and must be checked for divergence."""
    write_marker(group_dir, replace(read_marker(group_dir), is_suspect=True, has_lost_commits=True))


def mark_replaced(group_dir: Path) -> None:
    """Record that a diverged database has been replaced with a snapshot.

    The node returns to service, but its database is compared once more because the snapshot could
    itself have come from a diverged node.
    """
    marker = read_marker(group_dir)
    if marker.differs or marker.has_lost_commits:
        updated_marker = replace(marker, is_suspect=True, differs="", has_lost_commits=False)
        write_marker(group_dir, updated_marker)
