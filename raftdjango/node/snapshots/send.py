"""Makes a copy of this node's database for a member that needs one, and gives it in pieces.

The copy is one moment's, made by SQLite's backup interface from a read snapshot, with pauses: writes
go on meanwhile.  It is kept open under no name, so that nothing of it outlives this process.
"""

from __future__ import annotations

import hashlib
import logging
import os
import threading
import time
from contextlib import closing
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.codec import encode_snapshot_meta
from raftdjango.applier import copy_database, open_database
from raftdjango.node.free_space import shortage
from raftdjango.node.limits import COPY_IDLE_S, COPY_PIECE_BYTES, LOG_KEPT_BYTES
from raftdjango.node.snapshots.uploaded import GivenFiles
from raftdjango.system_tables.schema import read_state
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftcore.types import SnapshotMeta
    from raftdjango.node.verify.compare import Comparing

logger = logging.getLogger("raftdjango.node")


@dataclass(frozen=True, slots=True)
class _Copy:
    name: bytes
    descriptor: int
    size: int
    digest: bytes
    meta: SnapshotMeta


class Copies:
    """Of one group's database: one at a time, until no member has asked for a while.

    `part` is called by several threads, `sweep` on the loop.
    """

    def __init__(
        self, database: Path, group_dir: Path, meta: Callable[[int], SnapshotMeta | None]
    ) -> None:
        """`meta(index)`: what a copy at this index stands for; None where the log has forgotten."""
        self._database = database
        self._path = group_dir / "copy.made"
        self.given = GivenFiles(group_dir / "given", database)
        self.comparing: Comparing | None = None
        """Which knows whether this database is worth a copy."""
        self._meta = meta
        self._lock = threading.Lock()
        self._is_making = False
        self._copy: _Copy | None = None
        self._refusal = ""
        """Why the last one could not be made; for the next node that asks."""
        self._asked_at = 0.0
        self._closed = False
        for left in group_dir.glob("copy.*"):
            left.unlink()

    def part(self, asked: CopyPart) -> CopyPart:
        """A piece of the copy named.  Without a name: what the copy is, once it is made.

        What else is asked by the same way goes to those whom it concerns.
        """
        if asked.until_ms:
            return self.given.take(asked)
        told = self.comparing.answer(asked) if self.comparing is not None else None
        return self._part(asked) if told is None else told

    def _part(self, asked: CopyPart) -> CopyPart:
        with self._lock:
            self._asked_at = time.monotonic()
            copy = self._copy
            if asked.name:
                if copy is None or copy.name != asked.name:
                    return CopyPart(refusal="it has another copy by now")
                data = os.pread(copy.descriptor, COPY_PIECE_BYTES, asked.offset)
                return CopyPart(name=copy.name, offset=asked.offset, data=data)
            if self._refusal:
                refusal, self._refusal = self._refusal, ""
                return CopyPart(refusal=refusal)
            if copy is not None and copy.meta.index >= asked.index_min:
                meta = encode_snapshot_meta(copy.meta)
                return CopyPart(name=copy.name, size=copy.size, digest=copy.digest, meta=meta)
            if not self._is_making and not self._closed:
                self._is_making = True
                threading.Thread(
                    target=self._make, args=(asked.index_min,), name="raft-copy", daemon=True
                ).start()
            return CopyPart()

    def sweep(self, time_ms: int) -> None:
        """Let go of copies that no member needs any more; called now and then.

        `time_ms`: cluster time of the last entry applied.
        """
        self.given.sweep(time_ms)
        if self._copy is not None and time.monotonic() - self._asked_at > COPY_IDLE_S:
            self._replace(None)

    def close(self) -> None:
        """Give no more."""
        self._closed = True
        self.given.close()
        self._replace(None)

    def _replace(self, copy: _Copy | None) -> None:
        with self._lock:
            before, self._copy = self._copy, copy
        if before is not None:
            # Freeing a gigabyte takes a second, in which the loop would miss its heartbeats.
            threading.Thread(
                target=os.close, args=(before.descriptor,), name="raft-copy", daemon=True
            ).start()

    def _make(self, index_min: int) -> None:
        try:
            copy = self._made(index_min)
        except Exception as error:
            logger.warning("A copy of %s for another node failed: %s", self._database, error)
            self._refusal = f"it could not make one ({error})"
        else:
            self._replace(copy)
        self._is_making = False
        if self._closed:
            self._replace(None)

    def _made(self, index_min: int) -> _Copy:
        began = time.monotonic()
        # The log needs room meanwhile: what helps another node must not stop this one.
        size = self._database.stat().st_size + LOG_KEPT_BYTES
        if why := shortage([self._path.parent], size, 1):
            raise OSError(why)
        try:
            meta = self._back_up(index_min)
            descriptor = os.open(self._path, os.O_RDONLY)
        finally:
            self._path.unlink(missing_ok=True)
        size, digest = os.fstat(descriptor).st_size, hashlib.sha256()
        for offset in range(0, size, COPY_PIECE_BYTES):
            digest.update(os.pread(descriptor, COPY_PIECE_BYTES, offset))
        logger.info(
            "Copied %s as of index %d for another node: %d MiB in %.1f s",
            self._database,
            meta.index,
            size >> 20,
            time.monotonic() - began,
        )
        return _Copy(os.urandom(16), descriptor, size, digest.digest(), meta)

    def _back_up(self, index_min: int) -> SnapshotMeta:
        """Write the database to the path, as of the index of what is returned."""

        def go_on(done: int, total: int) -> None:
            if self._closed:
                raise OSError("this node is being stopped")

        with closing(open_database(self._database, for_applier=False)) as source:
            # Within a transaction the source stands still, or each write would begin the copy anew.
            source.execute("BEGIN")
            state = read_state(source)
            if state is None or state.applied_index < index_min:
                raise OSError(f"it is behind index {index_min} itself")
            # At once: the log may be compacted while the copy is made.
            meta = self._meta(state.applied_index)
            if meta is None:
                raise OSError("the log was compacted just now")
            copy_database(source, self._path, progress=go_on)
        return meta
