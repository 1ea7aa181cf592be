"""The files that keep a cloned disk from calling the cluster from which it was cloned.

    DATA_DIR/whereabouts.json   the directory's location and `NODES` at the last start, and the
                                addresses that the cluster has left
    DATA_DIR/copy               the id of the cluster from which this disk was cloned, and a message

`node/guards/cloned_disks.py` writes both files. `raftctl clone` also writes `copy` while it replaces
the data, so that the raftnode does not start after an interrupted run.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.fileio.durable import write_atomically

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

BEING_CLONED = b"being cloned"
"""What `layout.CLONE_MARKER` has in place of a cluster's id until `raftctl clone` has finished."""


@dataclass(frozen=True, slots=True)
class KnownAddresses:
    """The contents of `whereabouts.json`."""

    place: str = ""
    """The system's boot id and the directory's inode. A clone differs in at least one of them."""
    nodes: dict[str, str] = field(default_factory=dict)
    left: list[str] = field(default_factory=list)

    @classmethod
    def read(cls, data_dir: Path) -> KnownAddresses:
        """Return what the last start has stored, or an empty record if that is missing or corrupt."""
        try:
            fields = json.loads((data_dir / layout.KNOWN_ADDRESSES).read_bytes())
            return cls(str(fields["place"]), dict(fields["nodes"]), list(fields["left"]))
        except (OSError, ValueError, KeyError, TypeError):
            return cls()

    def write(self, data_dir: Path) -> None:
        """Replace the file durably."""
        text = json.dumps(asdict(self), indent=1) + "\n"
        write_atomically(data_dir / layout.KNOWN_ADDRESSES, text)


def left_addresses(data_dir: Path, nodes: Mapping[str, str]) -> frozenset[str]:
    """Return the addresses that this machine must not call, although its database may have them."""
    listed = {url.rstrip("/") for url in nodes.values()}
    return frozenset(KnownAddresses.read(data_dir).left) - listed


def note_copy(data_dir: Path, cluster_id: bytes, reason: str) -> None:
    """Record durably that this data directory is a clone of a member's."""
    write_atomically(data_dir / layout.CLONE_MARKER, f"{cluster_id.hex()}\n{reason}\n")


def why_copy(data_dir: Path, cluster_id: bytes) -> str:
    """Return the stored message if this directory is a clone from that cluster, or else ""."""
    try:
        noted, _, reason = (
            (data_dir / layout.CLONE_MARKER).read_text(encoding="utf-8").partition("\n")
        )
    except FileNotFoundError:
        return ""
    return reason.strip() if noted == cluster_id.hex() else ""
