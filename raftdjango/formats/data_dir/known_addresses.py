"""Files that prevent a node on a cloned disk from contacting the original cluster.

    DATA_DIR/whereabouts.json   the directory's location and the `NODES` setting at the last start,
                                and the addresses that the cluster no longer uses
    DATA_DIR/copy               the id of the original cluster and a message for the operator

`node/guards/cloned_disks.py` writes both files. `raftctl clone` also writes `copy` while it is
replacing the data, so that the raftnode refuses to start if the command is interrupted.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files.durable import write_atomically

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

BEING_CLONED = b"being cloned"
"""Placeholder for the cluster id in `layout.CLONE_MARKER` while `raftctl clone` is in progress.

The value is stored on disk and matched exactly, so it must not be changed.
"""


@dataclass(frozen=True, slots=True)
class KnownAddresses:
    """The contents of `whereabouts.json`. The field names are JSON keys and must not be renamed."""

    place: str = ""
    """The system's boot id and the directory's device and inode numbers.

    At least one of these values is different on a cloned disk.
    """
    nodes: dict[str, str] = field(default_factory=dict)
    """The `NODES` setting at the last start."""
    left: list[str] = field(default_factory=list)
    """Former member addresses that this machine must no longer contact."""

    @classmethod
    def read(cls, data_dir: Path) -> KnownAddresses:
        """Read the file, or return an empty record if it is missing or corrupt."""
        try:
            fields = json.loads((data_dir / layout.KNOWN_ADDRESSES).read_bytes())
            return cls(
                place=str(fields["place"]), nodes=dict(fields["nodes"]), left=list(fields["left"])
            )
        except (OSError, ValueError, KeyError, TypeError):
            return cls()

    def write(self, data_dir: Path) -> None:
        """Replace the file atomically and durably."""
        text = json.dumps(asdict(self), indent=1) + "\n"
        write_atomically(data_dir / layout.KNOWN_ADDRESSES, text)


def abandoned_addresses(data_dir: Path, nodes: Mapping[str, str]) -> frozenset[str]:
    """Return the addresses that this machine must not contact, even if its database lists them."""
    configured = {url.rstrip("/") for url in nodes.values()}
    return frozenset(KnownAddresses.read(data_dir).left) - configured


def mark_as_clone(data_dir: Path, cluster_id: bytes, reason: str) -> None:
    """Durably record that the data directory was cloned from a member of the given cluster."""
    write_atomically(data_dir / layout.CLONE_MARKER, f"{cluster_id.hex()}\n{reason}\n")


def clone_reason(data_dir: Path, cluster_id: bytes) -> str | None:
    """Return the stored message if the directory was cloned from the given cluster, or None."""
    try:
        text = (data_dir / layout.CLONE_MARKER).read_text(encoding="utf-8")
    except FileNotFoundError:
        return None
    recorded_id, _, reason = text.partition("\n")
    return reason.strip() if recorded_id == cluster_id.hex() else None
