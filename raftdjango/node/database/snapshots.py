"""Makes a copy of this node's database for a node that needs one, and serves it in chunks.

SQLite's backup interface copies the database from within one read transaction, so writes continue
meanwhile. That interface would pass damaged pages on, so SQLite checks the copy. Its chunks are
served during the check, but its name is told only afterwards, and no node installs a copy before it
has heard the name. The file is then unlinked and kept open, so that it cannot outlive this process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple

from raftcore.codec import encode_snapshot_meta
from raftdjango.applier import copy_database, open_snapshot, remove_database
from raftdjango.data_dir import layout
from raftdjango.data_dir.corruption_report import report_corruption
from raftdjango.fileio.space import describe_shortage
from raftdjango.fileio.transfer import CHUNK_BYTES, digest_of
from raftdjango.node.context import Part
from raftdjango.node.database.corruption import check_file
from raftdjango.node.limits import LOG_KEPT_BYTES, SNAPSHOT_IDLE_S
from raftdjango.node.link.calls import Declined, GetChunk, GetSnapshot
from raftdjango.node.problems import Blocks
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.sql.integrity import may_be_corruption
from raftdjango.system_tables.schema import AppliedState, read_state
from raftdjango.wire.peer_pb2 import CallEnvelope

if TYPE_CHECKING:
    import sqlite3

    from raftcore import RaftCore
    from raftdjango.node.context import Context, Handlers

logger = logging.getLogger("raftdjango.node")


class _OpenCopy(NamedTuple):
    descriptor: int
    applied_index: int
    head: CallEnvelope


class SnapshotServer(Part):
    """Keeps at most one copy of a group's database, until no node has asked for a while."""

    def __init__(self, context: Context, core: RaftCore | None) -> None:
        """Without a `core` the copies are for replicas, which need no Raft metadata."""
        self._context, self._tasks, self._core = context, context.tasks, core
        name = layout.SNAPSHOT_FOR_REPLICAS if core is None else layout.SNAPSHOT_FOR_MEMBERS
        self._path = context.directory / name
        self._copy: _OpenCopy | None = None
        self._is_making = False
        self._failure = ""
        """Why the last copy could not be made. The next request gets this as its answer."""
        self._asked_at = 0.0
        for leftover in context.directory.glob(layout.SNAPSHOTS):
            leftover.unlink()

    def handlers(self) -> Handlers:
        """Return the calls of members. A `Source` takes those of replicas."""
        return {} if self._core is None else {GetSnapshot: self.describe, GetChunk: self.read}

    async def run(self) -> None:
        await run_periodically(1.0, self._drop_if_idle)

    async def close(self) -> None:
        if self._copy is not None:
            copy, self._copy = self._copy, None
            await offload(os.close, copy.descriptor)
        if self._is_making:
            await offload(remove_database, self._path)

    def index_of(self, digest: bytes) -> int:
        """Return the applied index of the copy if it has this digest, and else 0."""
        return self._copy.applied_index if self._copy and self._copy.head.digest == digest else 0

    async def describe(self, call: GetSnapshot, caller: object) -> CallEnvelope:
        """Describe a copy that is new enough, or begin to make one."""
        self._on_request()
        if self._failure:
            failure, self._failure = self._failure, ""
            raise Declined(f"it could not make one ({failure})")
        if self._copy is not None and self._copy.applied_index >= call.index_min:
            return self._copy.head
        if not self._is_making:
            self._is_making = True
            self._tasks.start(self._make(call.index_min))
        return CallEnvelope()

    async def read(self, call: GetChunk, caller: object) -> CallEnvelope:
        """Return a chunk of the copy."""
        self._on_request()
        if self._copy is None or self._copy.head.digest != call.name:
            raise Declined("it has another copy by now")
        # The copy may be replaced while the thread reads, so that gets a descriptor of its own.
        data = await offload(_read_and_close, os.dup(self._copy.descriptor), call.offset)
        return CallEnvelope(name=call.name, offset=call.offset, data=data)

    def _on_request(self) -> None:
        if reason := self._context.problems.blocking(Blocks.SNAPSHOTS):
            raise Declined(reason)
        if self._tasks.is_closed:
            raise Declined("its database is being closed")
        self._asked_at = time.monotonic()

    def _drop_if_idle(self) -> None:
        if time.monotonic() - self._asked_at > SNAPSHOT_IDLE_S:
            self._replace(None)

    def _replace(self, copy: _OpenCopy | None) -> None:
        before, self._copy = self._copy, copy
        if before is not None:
            # Freeing a gigabyte takes a second, in which the event loop would miss its heartbeats.
            self._tasks.start(offload(os.close, before.descriptor))

    async def _make(self, index_min: int) -> None:
        database, began = self._context.database, time.monotonic()
        try:
            source, index = await offload(self._begin_reading, index_min)
            try:
                meta = self._meta(index)  # The log may be compacted while the copy is made.
            except OSError:
                source.close()
                raise
            await offload(self._write, source)
            head = await self._offer(index, meta)
        except Exception as error:
            if self._copy is not None and not self._copy.head.name:
                self._replace(None)
            if may_be_corruption(error):
                report_corruption(self._context.directory)
            logger.warning("A copy of %s for another node failed: %s", database, error)
            self._failure = str(error)
        else:
            logger.info(
                "Copied %s as of index %d for another node: %d MiB in %.1f s",
                database,
                index,
                head.size >> 20,
                time.monotonic() - began,
            )
        with suppress(OSError):
            await offload(remove_database, self._path)
        self._is_making = False

    async def _offer(self, index: int, meta: bytes) -> CallEnvelope:
        """Serve the written file, and give it its name once it has passed the check."""
        checking = asyncio.create_task(offload(check_file, self._path))  # This takes the longest.
        try:
            digest = await offload(digest_of, self._path, self._go_on)
            head = CallEnvelope(size=self._path.stat().st_size, digest=digest, meta=meta)
            head.history.CopyFrom(self._context.history)
            self._replace(_OpenCopy(os.open(self._path, os.O_RDONLY), index, head))
            if finding := await checking:
                report_corruption(self._context.directory)
                raise OSError(f"its database is damaged: {finding}")
        finally:
            checking.cancel()
        head.name = digest
        return head

    def _begin_reading(self, index_min: int) -> tuple[sqlite3.Connection, int]:
        database = self._context.database
        # Leave space for the log: helping another node must not stop this one.
        if reason := describe_shortage(
            [self._path.parent], database.stat().st_size + LOG_KEPT_BYTES, 1
        ):
            raise OSError(reason)
        source = open_snapshot(database)
        if (index := (read_state(source) or AppliedState()).applied_index) < max(index_min, 1):
            source.close()
            raise OSError(f"it is behind index {index_min} itself")
        return source, index

    def _meta(self, index: int) -> bytes:
        if self._core is None:
            return b""
        if (meta := self._core.snapshot_meta(index)) is None:
            raise OSError("the log was compacted just now")
        return encode_snapshot_meta(meta)

    def _write(self, source: sqlite3.Connection) -> None:
        with closing(source):
            copy_database(source, self._path, progress=self._go_on)

    def _go_on(self, done: int, total: int) -> None:
        self._tasks.check()


def _read_and_close(descriptor: int, offset: int) -> bytes:
    try:
        return os.pread(descriptor, CHUNK_BYTES, offset)
    finally:
        os.close(descriptor)
