"""The files in `DATA_DIR` that say which node owns it, and that admit one raftnode at a time.

    DATA_DIR/lock                    locked while a raftnode runs; holds its process id, and its
                                     modification time is when that raftnode ended
    DATA_DIR/ended                   why the last raftnode failed; removed by the next start
    DATA_DIR/on-demand, claim        see client/on_demand_files.py
    DATA_DIR/_replica                see client/replica_marker.py; a replica has no identity or log
    DATA_DIR/<group>/identity.json   node id, group, incarnation, cluster id
    DATA_DIR/<group>/log/            the Raft log
    DATA_DIR/<group>/progress        how far log and database have come: see raft/marks.py
    DATA_DIR/<group>/node.sock       the worker socket

The incarnation is a random number that is drawn when the folder is created. A folder that was wiped
gets a new one, so peers can tell a node that has forgotten its votes from the node that they knew.
"""

from __future__ import annotations

import json
import os
import sys
import zlib
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.client.on_demand_files import FileLock, claim
from raftdjango.client.replica_marker import is_replica
from raftdjango.files.durable import sync_folder, write_atomically
from raftdjango.node.database_lock import DatabaseLock
from raftdjango.node.errors import LogLost, StartRefused

if TYPE_CHECKING:
    from collections.abc import Iterable

    from raftdjango.conf import Settings

ENDED = "ended"
FORMAT = 1
INCARNATION_BYTES = 16
SOCKET_PATH_BYTES_MAX = 107 if sys.platform.startswith("linux") else 103
"""The longest path that the kernel accepts for a Unix socket."""


@dataclass(frozen=True, slots=True)
class Identity:
    """The contents of a group's `identity.json`."""

    group: str
    node_id: str
    incarnation: bytes
    cluster_id: bytes = b""
    """Empty until the cluster has formed."""


class DataDirTaken(StartRefused):
    """Another process has the lock of the data directory."""


class DataDirLock:
    """The lock file that keeps a second raftnode out of a data directory."""

    def __init__(self, data_dir: Path, *, takes_over: bool = True) -> None:
        """With `takes_over`, `acquire` first has a node that was started on demand end."""
        self._path = data_dir / "lock"
        self._takes_over = takes_over
        self._claim: FileLock | None = None
        self._descriptor = -1
        self._databases: list[DatabaseLock] = []

    def acquire(self) -> None:
        """Take the lock, or raise `DataDirTaken` naming the process that holds it."""
        import fcntl  # Windows has no fcntl, but imports this module for the admin.

        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            self._claim = claim(self._path.parent) if self._takes_over else None
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 32, 0).decode("ascii", "replace").strip()
            os.close(descriptor)
            self.release()
            if not isinstance(error, BlockingIOError):
                raise
            process = f" (process {holder})" if holder else ""
            raise DataDirTaken(
                f"Another raftnode{process} runs on this data directory: {self._path.parent}. "
                "Stop it first, or give this one a DATA_DIR of its own."
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        self._descriptor = descriptor
        (self._path.parent / ENDED).unlink(missing_ok=True)

    def add_databases(self, settings: Settings, databases: Iterable[Path]) -> None:
        """After `acquire`, also keep other nodes out of these files, or raise `DatabaseTaken`."""
        for database in databases:
            self._databases.append(DatabaseLock(database, settings))

    def release(self, why: str = "") -> None:
        """Release the lock, and leave `why` the raftnode failed for `raftctl status` to show.

        The file is not removed, because two processes could then lock two different files.
        """
        while self._databases:  # First, so that the next holder of this lock finds them free.
            self._databases.pop().release()
        if self._descriptor >= 0:
            if why:
                with suppress(OSError):  # Most likely the disk is full.
                    (self._path.parent / ENDED).write_text(why, encoding="utf-8")
            # Workers read from this time when the raftnode ended. A broken disk may refuse it.
            with suppress(OSError):
                os.utime(self._descriptor)
            os.close(self._descriptor)
            self._descriptor = -1
        if self._claim is not None:
            self._claim.release()
            self._claim = None


def why_it_ended(data_dir: Path) -> str:
    """Return why the last raftnode on this data directory failed, or "" if it did not."""
    try:
        return (data_dir / ENDED).read_text(encoding="utf-8")
    except OSError:
        return ""


def check_socket_path(path: Path) -> None:
    """Raise `StartRefused` if the path is too long for a Unix socket."""
    size = len(os.fsencode(path))
    if size > SOCKET_PATH_BYTES_MAX:
        raise StartRefused(
            f"The worker socket would be {path}, which is {size} bytes long; the system "
            f"allows {SOCKET_PATH_BYTES_MAX}. Set RAFTDJANGO['DATA_DIR'] to a shorter path."
        )


def check_is_no_replica(data_dir: Path) -> None:
    """Raise `StartRefused` if the data directory is a replica's."""
    if is_replica(data_dir):
        raise StartRefused(
            f"{data_dir} is the DATA_DIR of a replica. Start it with: manage.py raftnode --follow "
            "URL. To make this machine a member, move that folder and the database files away."
        )


def open_identity(group_dir: Path, *, group: str, node_id: str) -> Identity:
    """Read the folder's identity, or create one for a new folder.

    Raise `StartRefused` if the folder belongs to another node or group, and `LogLost` if the
    identity is damaged.
    """
    check_is_no_replica(group_dir.parent)
    path = group_dir / "identity.json"
    if not path.exists():
        if any(group_dir.glob("log/*")):
            raise LogLost(f"its file {path} is missing beside a log", group_dir)
        identity = Identity(group, node_id, os.urandom(INCARNATION_BYTES))
        group_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_identity(group_dir, identity)
        return identity
    identity = _read_identity(path)
    if identity.node_id != node_id:
        raise StartRefused(
            f"{group_dir} belongs to node {identity.node_id!r}, and this is node {node_id!r}. "
            "Correct RAFTDJANGO['NODE_ID'] or RAFTDJANGO['DATA_DIR']. If both are right, the "
            "folder was copied from another machine or made by a start with a wrong id: move it "
            "and the database file away."
        )
    if identity.group != group:
        raise StartRefused(
            f"{group_dir} belongs to group {identity.group!r}, not to {group!r}. "
            "Correct OPTIONS['raft']['group'] of the database, or DATA_DIR."
        )
    # The raftnode that wrote the file may have been killed before it synced the folder.
    sync_folder(group_dir)
    sync_folder(group_dir.parent)
    return identity


def cluster_ids(data_dir: Path) -> dict[str, bytes]:
    """Return the cluster id of each group that has a folder here, or b"" if it has none yet."""
    found = {}
    for path in data_dir.glob("*/identity.json"):
        with suppress(OSError, StartRefused, LogLost):
            # Folders that were set aside have other names than their groups.
            if (identity := _read_identity(path)).group == path.parent.name:
                found[identity.group] = identity.cluster_id
    return found


def with_cluster(identity: Identity, cluster_id: bytes) -> Identity:
    """Return the identity with this cluster id."""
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
    write_atomically(group_dir / "identity.json", text + "\n")
    sync_folder(group_dir.parent)


def _read_identity(path: Path) -> Identity:
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        # Earlier releases wrote no checksum.
        if "checksum" in fields and fields.pop("checksum") != _checksum(fields):
            raise ValueError("its checksum is wrong")
        if fields["format"] != FORMAT:
            raise StartRefused(
                f"{path} has format {fields['format']}; this release knows {FORMAT}. "
                "Run the release that wrote it, or a newer one."
            )
        return Identity(
            group=str(fields["group"]),
            node_id=str(fields["node_id"]),
            incarnation=bytes.fromhex(fields["incarnation"]),
            cluster_id=bytes.fromhex(fields["cluster_id"]),
        )
    except (ValueError, KeyError, TypeError, AttributeError) as error:
        raise LogLost(f"its file {path} cannot be read ({error})", path.parent) from error


def _checksum(fields: object) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())
