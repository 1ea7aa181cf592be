"""Says which clusters a replica may follow: its own, and one that was recovered from it."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.data_dir.cluster_id import ORIGIN_BYTES, recovery_count

if TYPE_CHECKING:
    from pathlib import Path


class Lineage:
    """The clusters that a replica has left. Members of one that come back have old data."""

    def __init__(self, group_dir: Path) -> None:
        self._path = group_dir / layout.FORMER_CLUSTERS
        self._left = set(self._path.read_text().split()) if self._path.exists() else set()

    def has_left(self, cluster_id: bytes) -> bool:
        """Return whether the replica has gone over from this cluster to a recovered one."""
        return cluster_id.hex() in self._left

    def leave(self, cluster_id: bytes) -> None:
        """Never follow this cluster again."""
        self._left.add(cluster_id.hex())
        self._path.write_text("".join(f"{each}\n" for each in sorted(self._left)))

    def refusal(self, mine: bytes | None, theirs: bytes) -> str:
        """Return why a node of the cluster `theirs` must not feed a database of `mine`, or ""."""
        if self.has_left(theirs):
            which = "which this replica has left for a recovered one"
        elif not (mine and theirs) or mine == theirs:
            return ""
        elif mine[-ORIGIN_BYTES:] != theirs[-ORIGIN_BYTES:]:
            which = f"and this replica to {mine.hex()}"
        elif recovery_count(theirs) <= recovery_count(mine):
            which = f"which was not recovered from this replica's, {mine.hex()}"
        else:
            return ""
        return (
            f"it belongs to cluster {theirs.hex()}, {which}. To follow that cluster, start the "
            "replica without its DATA_DIR and database files"
        )
