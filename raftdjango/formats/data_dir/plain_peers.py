"""Records whether a member still admits peers that run release 0.9, which doesn't encrypt.

A member admits them until it has seen every member run a later release. It then records that it
rejects them, so that a restart does not reopen the cluster. Before a rollback, the operator or the
deploy replaces the record with the current Unix time. That readmits such peers, and keeps the
member from rejecting them again before the first machine has been rolled back.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import durable
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from pathlib import Path

REJECTED = "rejected"
READMISSION_S = 3600
"""How long a readmission lasts even though no member runs release 0.9."""


def are_admitted(data_dir: Path) -> bool:
    """Return whether this node may exchange unencrypted messages with a node of release 0.9."""
    return _admitted_since(data_dir) is not None


def readmit(data_dir: Path) -> None:
    """Admit such peers again."""
    durable.write_atomically(data_dir / layout.PLAIN_PEERS, f"{int(wall_time())}\n")


def reject_if_due(data_dir: Path) -> bool:
    """Start rejecting such peers unless they were just readmitted. Return whether that is new."""
    since = _admitted_since(data_dir)
    # A clock that has been set back must not prolong the readmission indefinitely.
    if since is None or abs(wall_time() - since) < READMISSION_S:
        return False
    durable.write_atomically(data_dir / layout.PLAIN_PEERS, f"{REJECTED}\n")
    return True


def _admitted_since(data_dir: Path) -> float | None:
    try:
        return int((data_dir / layout.PLAIN_PEERS).read_bytes())
    except FileNotFoundError:
        return -READMISSION_S
    except (OSError, ValueError):
        return None
