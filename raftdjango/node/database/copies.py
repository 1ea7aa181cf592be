"""Creates a snapshot of this node's database for a member that needs one, and serves it in pieces.

SQLite's backup interface copies the database from within one read transaction, with pauses, so
writes continue meanwhile. The file is then unlinked and kept open, so that it cannot outlive this
process. SQLite checks the copy first, since the backup interface would pass damaged pages on.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import threading
import time
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.codec import encode_snapshot_meta
from raftdjango.applier import copy_database, open_database, remove_database
from raftdjango.client.damage_report import report_damage
from raftdjango.files.space import shortage
from raftdjango.node.database.damage import check_file
from raftdjango.node.limits import COPY_IDLE_S, COPY_PIECE_BYTES, LOG_KEPT_BYTES
from raftdjango.sql.integrity import may_be_damage
from raftdjango.system_tables.schema import read_state
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from pathlib import Path

    from raftcore import RaftCore

logger = logging.getLogger("raftdjango.node")

META_TIMEOUT_S = 10.0
"""How long the copy thread waits for an answer from the event loop."""


@dataclass(frozen=True, slots=True)
class _OpenSnapshot:
    name: bytes
    descriptor: int
    size: int
    digest: bytes
    index: int
    meta: bytes


class SnapshotSender:
    """Keeps at most one snapshot of a group's database, until no member has asked for a while.

    Request threads call `part`. The event loop calls the other methods.
    """

    def __init__(self, database: Path, group_dir: Path, core: RaftCore | None) -> None:
        """Without a `core` the snapshots are for replicas, which need no Raft metadata."""
        self._database = database
        self._path = group_dir / ("copy.for-replicas" if core is None else "copy.made")
        self._core = core
        self._loop = asyncio.get_running_loop()
        self._lock = threading.Lock()
        self._is_making = False
        self._snapshot: _OpenSnapshot | None = None
        self._refusal = ""
        """Why the last snapshot could not be created. The next request gets this as its answer."""
        self._asked_at = self._forgotten_at = 0.0
        self._closed = False
        for leftover in group_dir.glob("copy.*"):
            leftover.unlink()

    def part(self, request: CopyPart) -> CopyPart:
        """Return a piece of the named snapshot, or without a name the description of a snapshot.

        If there is no snapshot as of `request.index_min` or later, begin to create one and return
        an empty response: the peer asks again.
        """
        with self._lock:
            self._asked_at = time.monotonic()
            snapshot = self._snapshot
            if request.name:
                if snapshot is None or snapshot.name != request.name:
                    return CopyPart(refusal="it has another copy by now")
                data = os.pread(snapshot.descriptor, COPY_PIECE_BYTES, request.offset)
                return CopyPart(name=snapshot.name, offset=request.offset, data=data)
            if self._refusal:
                refusal, self._refusal = self._refusal, ""
                return CopyPart(refusal=refusal)
            if snapshot is not None and snapshot.index >= request.index_min:
                return CopyPart(
                    name=snapshot.name,
                    size=snapshot.size,
                    digest=snapshot.digest,
                    meta=snapshot.meta,
                )
            if not self._is_making and not self._closed:
                self._is_making = True
                threading.Thread(
                    target=self._run, args=(request.index_min,), name="raft-copy", daemon=True
                ).start()
            return CopyPart()

    def sweep(self) -> None:
        """Drop the snapshot if no member has asked for it for `COPY_IDLE_S`."""
        if self._snapshot is not None and time.monotonic() - self._asked_at > COPY_IDLE_S:
            self._replace(None)

    def forget(self) -> None:
        """Drop the snapshot, and one that is being created, because the database may be wrong."""
        self._forgotten_at = time.monotonic()
        self._replace(None)

    def close(self) -> None:
        """Drop the snapshot, and create no more."""
        self._closed = True
        self._replace(None)

    def _replace(self, snapshot: _OpenSnapshot | None) -> None:
        with self._lock:
            before, self._snapshot = self._snapshot, snapshot
        if before is not None:
            # Freeing a gigabyte takes a second, in which the event loop would miss its heartbeats.
            threading.Thread(
                target=os.close, args=(before.descriptor,), name="raft-copy", daemon=True
            ).start()

    def _run(self, index_min: int) -> None:
        began = time.monotonic()
        try:
            snapshot = self._create(index_min)
        except Exception as error:
            if may_be_damage(error):
                report_damage(self._path.parent)
            logger.warning("A copy of %s for another node failed: %s", self._database, error)
            self._refusal = f"it could not make one ({error})"
        else:
            self._replace(snapshot)
        self._is_making = False
        if self._closed or began <= self._forgotten_at:
            self._replace(None)

    def _create(self, index_min: int) -> _OpenSnapshot:
        began = time.monotonic()
        # Leave space for the log: helping another node must not stop this one.
        size = self._database.stat().st_size + LOG_KEPT_BYTES
        if why := shortage([self._path.parent], size, 1):
            raise OSError(why)
        try:
            index, meta = self._back_up(index_min)
            if finding := check_file(self._path):
                report_damage(self._path.parent)
                raise OSError(f"its database is damaged: {finding}")
            descriptor = os.open(self._path, os.O_RDONLY)
        finally:
            remove_database(self._path)
        size, digest = os.fstat(descriptor).st_size, hashlib.sha256()
        for offset in range(0, size, COPY_PIECE_BYTES):
            digest.update(os.pread(descriptor, COPY_PIECE_BYTES, offset))
        logger.info(
            "Copied %s as of index %d for another node: %d MiB in %.1f s",
            self._database,
            index,
            size >> 20,
            time.monotonic() - began,
        )
        return _OpenSnapshot(os.urandom(16), descriptor, size, digest.digest(), index, meta)

    def _back_up(self, index_min: int) -> tuple[int, bytes]:
        """Copy the database to a file, and return the index and the metadata of that snapshot."""

        def go_on(done: int, total: int) -> None:
            if self._closed:
                raise OSError("this node is being stopped")

        with closing(open_database(self._database, for_applier=False)) as source:
            # Outside of a transaction, each write to the database would restart the backup.
            source.execute("BEGIN")
            state = read_state(source)
            if state is None or state.applied_index < index_min:
                raise OSError(f"it is behind index {index_min} itself")
            # Ask now, because the log may be compacted during the backup.
            meta = self._meta(state.applied_index)
            if meta is None:
                raise OSError("the log was compacted just now")
            copy_database(source, self._path, progress=go_on)
        return state.applied_index, meta

    def _meta(self, index: int) -> bytes | None:
        """Ask the core, on the event loop, for term and members as of this index.

        Return None if the log is already compacted beyond it.
        """
        if (core := self._core) is None:
            return b""

        async def ask() -> bytes | None:
            meta = core.snapshot_meta(index)
            return None if meta is None else encode_snapshot_meta(meta)

        return asyncio.run_coroutine_threadsafe(ask(), self._loop).result(META_TIMEOUT_S)
