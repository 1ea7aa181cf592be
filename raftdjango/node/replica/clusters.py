"""Decide which clusters a replica may follow.

A replica may follow its own cluster, or a successor created by `raftctl recover`.
After switching to a recovered cluster, the replica never returns to the previous cluster, because
any members of that cluster that come back online have outdated data.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.cluster_id import ORIGIN_BYTES, recovery_count
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from pathlib import Path

_SWITCH_ADVICE = (
    f"To follow the source's cluster, stop the replica, {instruction('set-aside', '--all')}, and "
    "start the replica again."
)


class Lineage:
    """A persistent record of the clusters that a replica has left."""

    def __init__(self, group_dir: Path) -> None:
        self._path = group_dir / layout.FORMER_CLUSTERS
        self._former_ids = set(self._path.read_text().split()) if self._path.exists() else set()

    def has_left(self, cluster_id: bytes) -> bool:
        """Return whether the replica has switched from the given cluster to a recovered cluster."""
        return cluster_id.hex() in self._former_ids

    def leave(self, cluster_id: bytes) -> None:
        """Record that the replica must never follow the given cluster again."""
        self._former_ids.add(cluster_id.hex())
        text = "".join(f"{former_id}\n" for former_id in sorted(self._former_ids))
        durable.write_atomically(self._path, text)

    def rejection_reason(self, own_id: bytes | None, source_id: bytes) -> str | None:
        """Return the reason why the replica must not follow a source, or None if it may.

        `own_id` and `source_id` are the cluster ids of the replica and of the source.
        """
        if self.has_left(source_id):
            return (
                f"The source belongs to cluster {source_id.hex()}, but this replica has already "
                f"switched from that cluster to a recovered cluster. {_SWITCH_ADVICE}"
            )
        if not own_id or not source_id or own_id == source_id:
            return None
        if own_id[-ORIGIN_BYTES:] != source_id[-ORIGIN_BYTES:]:
            return (
                f"The source belongs to cluster {source_id.hex()}, but this replica belongs to "
                f"cluster {own_id.hex()}. {_SWITCH_ADVICE}"
            )
        if recovery_count(source_id) <= recovery_count(own_id):
            return (
                f"The source belongs to cluster {source_id.hex()}, which was not recovered from "
                f"this replica's cluster ({own_id.hex()}). {_SWITCH_ADVICE}"
            )
        return None
