"""Reads and writes `identity.json`, which ties a directory to a node, a group and a cluster.

The identity includes an incarnation, which is a random id generated when the group's directory is
created. A wiped directory gets a new incarnation, so peers can detect that the node has lost its
record of earlier votes.
"""

from __future__ import annotations

import json
import os
import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import LogLost, StartupError
from raftdjango.formats.data_dir.replica_marker import check_not_replica
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.durable import make_directory, sync_directory, write_atomically

FORMAT = 1
INCARNATION_BYTES = 16


@dataclass(frozen=True, slots=True)
class Identity:
    """The contents of a group's `identity.json`."""

    group: str
    node_id: str
    incarnation: bytes
    cluster_id: bytes = b""
    """The cluster's id, which is empty until the cluster has formed."""


def open_identity(group_dir: Path, *, group: str, node_id: str) -> Identity:
    """Read the identity of a group's directory, or create it if the directory is new.

    Raise `StartupError` if the directory belongs to another node or group, and `LogLost` if the
    identity is corrupt.
    """
    check_not_replica(group_dir.parent)
    path = group_dir / layout.IDENTITY
    if not path.exists():
        if any((group_dir / layout.LOG_DIR).glob("*")):
            raise LogLost(f"A Raft log exists, but the identity file {path} is missing.", group_dir)
        identity = Identity(group, node_id, os.urandom(INCARNATION_BYTES))
        make_directory(group_dir, parents=True)
        write_identity(group_dir, identity)
        return identity
    identity = _read_identity(path)
    if identity.node_id != node_id:
        raise StartupError(
            f"{group_dir} belongs to node {identity.node_id!r}, but this is node {node_id!r}. "
            "Check RAFTDJANGO['NODE_ID'] and RAFTDJANGO['DATA_DIR']. If both are correct, the "
            "directory was copied from another machine or created with the wrong node id. In that "
            f"case, {instruction('set-aside', '--all')}."
        )
    if identity.group != group:
        raise StartupError(
            f"{group_dir} belongs to group {identity.group!r}, not to {group!r}. "
            "Check the database's OPTIONS['raft']['group'] setting and RAFTDJANGO['DATA_DIR']."
        )
    # The raftnode that wrote the file may have been killed before it synced the directory.
    sync_directory(group_dir)
    sync_directory(group_dir.parent)
    return identity


def cluster_ids(data_dir: Path) -> dict[str, bytes]:
    """Return a mapping from each group in `data_dir` to its cluster id.

    The id is empty if the group's cluster has not formed yet.
    """
    ids_by_group = {}
    for path in data_dir.glob(f"*/{layout.IDENTITY}"):
        with suppress(OSError, StartupError, LogLost):
            identity = _read_identity(path)
            # Skip directories that were renamed during a recovery.
            if identity.group == path.parent.name:
                ids_by_group[identity.group] = identity.cluster_id
    return ids_by_group


def with_cluster(identity: Identity, cluster_id: bytes) -> Identity:
    """Return a copy of the identity with the given cluster id."""
    return replace(identity, cluster_id=cluster_id)


def write_identity(group_dir: Path, identity: Identity) -> None:
    """Replace the identity file atomically and durably."""
    fields = {
        "format": FORMAT,
        "group": identity.group,
        "node_id": identity.node_id,
        "incarnation": identity.incarnation.hex(),
        "cluster_id": identity.cluster_id.hex(),
    }
    text = json.dumps({**fields, "checksum": _checksum(fields)}, indent=1)
    write_atomically(group_dir / layout.IDENTITY, text + "\n")
    sync_directory(group_dir.parent)


def _read_identity(path: Path) -> Identity:
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        # Files written by earlier releases have no checksum.
        if "checksum" in fields and fields.pop("checksum") != _checksum(fields):
            raise ValueError("checksum mismatch")
        if fields["format"] != FORMAT:
            raise StartupError(
                f"{path} has format version {fields['format']}, but this release supports only "
                f"version {FORMAT}. Use the release that wrote the file, or a newer release."
            )
        return Identity(
            group=str(fields["group"]),
            node_id=str(fields["node_id"]),
            incarnation=bytes.fromhex(fields["incarnation"]),
            cluster_id=bytes.fromhex(fields["cluster_id"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogLost(f"The identity file {path} cannot be read ({error}).", path.parent) from error


def _checksum(fields: object) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())
