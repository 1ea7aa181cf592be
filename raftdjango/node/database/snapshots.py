"""Creates a snapshot of this node's database on request, and serves it to other nodes in chunks.

SQLite's backup API copies the database within a single read transaction, so writes can continue.
The backup API also copies corrupt pages, so the snapshot must pass an integrity check. Chunks are
served while that check is running, but the `name` field of the snapshot's header remains empty
until the check has passed. A receiver never installs a snapshot whose header has no name.

After the check, the file is unlinked but kept open so that it cannot outlive this process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from contextlib import closing, suppress
from typing import TYPE_CHECKING, NamedTuple

from raftcore.codec import encode_snapshot_meta
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.formats.system_tables.schema import AppliedState, read_state
from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.applier import copy_database, open_snapshot, remove_database
from raftdjango.node.context import Component
from raftdjango.node.database.corruption import check_file
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX, SNAPSHOT_IDLE_TIMEOUT_S
from raftdjango.node.link.calls import Declined, GetChunk, GetSnapshot
from raftdjango.node.problems import Blocks, with_reason
from raftdjango.node.tasks import offload, run_periodically
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.space import describe_shortage
from raftdjango.utils.files.transfer import CHUNK_BYTES, digest_of

if TYPE_CHECKING:
    import sqlite3

    from raftcore import RaftCore
    from raftdjango.node.context import Context, Handlers

logger = logging.getLogger("raftdjango.node")


class _OpenSnapshot(NamedTuple):
    descriptor: int
    applied_index: int
    header: CallEnvelope


class SnapshotServer(Component):
    """Serves one snapshot of a group's database at a time, discarding it after an idle timeout."""

    def __init__(self, context: Context, core: RaftCore | None) -> None:
        """Pass None as `core` to serve replicas, whose snapshots need no Raft metadata."""
        self._context = context
        self._tasks = context.tasks
        self._core = core
        name = layout.SNAPSHOT_FOR_REPLICAS if core is None else layout.SNAPSHOT_FOR_MEMBERS
        self._path = context.directory / name
        self._snapshot: _OpenSnapshot | None = None
        self._is_creating = False
        self._last_error: str | None = None
        """The error from the last failed snapshot, to be sent in response to the next request."""
        self._last_request_at = 0.0
        for leftover in context.directory.glob(layout.SNAPSHOTS):
            unsynced.remove(leftover)

    def handlers(self) -> Handlers:
        """Return the handlers for requests from members. `Source` routes requests from replicas."""
        if self._core is None:
            return {}
        return {GetSnapshot: self.serve_header, GetChunk: self.serve_chunk}

    async def run(self) -> None:
        await run_periodically(1.0, self._discard_if_idle)

    async def close(self) -> None:
        snapshot = self._snapshot
        if snapshot is not None:
            self._snapshot = None
            await offload(os.close, snapshot.descriptor)
        if self._is_creating:
            await offload(remove_database, self._path)

    def index_of(self, digest: bytes) -> int:
        """Return the applied index of the current snapshot if it has this digest, otherwise 0."""
        if self._snapshot is not None and self._snapshot.header.digest == digest:
            return self._snapshot.applied_index
        return 0

    async def serve_header(self, call: GetSnapshot, caller: object) -> CallEnvelope:
        """Return the header of the current snapshot if it is recent enough.

        Otherwise, start creating a new snapshot and return an empty response.
        """
        self._accept_request()
        if error := self._last_error:
            self._last_error = None
            raise Declined(with_reason("The node could not create a snapshot.", error))
        if self._snapshot is not None and self._snapshot.applied_index >= call.index_min:
            return self._snapshot.header
        if not self._is_creating:
            self._is_creating = True
            self._tasks.start(self._create_snapshot(call.index_min))
        return CallEnvelope()

    async def serve_chunk(self, call: GetChunk, caller: object) -> CallEnvelope:
        """Return the requested chunk of the snapshot."""
        self._accept_request()
        if self._snapshot is None or self._snapshot.header.digest != call.name:
            raise Declined("The requested snapshot is no longer available.")
        # Duplicate the descriptor because the snapshot may be replaced while the thread is reading.
        data = await offload(_read_and_close, os.dup(self._snapshot.descriptor), call.offset)
        return CallEnvelope(name=call.name, offset=call.offset, data=data)

    def _accept_request(self) -> None:
        """Reset the idle timer, or raise `Declined` if this node cannot serve snapshots."""
        if reason := self._context.problems.blocking(Blocks.SNAPSHOTS):
            raise Declined(reason)
        if self._tasks.is_closed:
            raise Declined("The node is closing its database.")
        self._last_request_at = time.monotonic()

    def _discard_if_idle(self) -> None:
        if time.monotonic() - self._last_request_at > SNAPSHOT_IDLE_TIMEOUT_S:
            self._replace_snapshot(None)

    def _replace_snapshot(self, snapshot: _OpenSnapshot | None) -> None:
        previous_snapshot = self._snapshot
        self._snapshot = snapshot
        if previous_snapshot is not None:
            # Closing the file frees its disk space, which takes about a second per gigabyte. Use a
            # thread so that the event loop does not miss its heartbeats.
            self._tasks.start(offload(os.close, previous_snapshot.descriptor))

    async def _create_snapshot(self, index_min: int) -> None:
        database = self._context.database
        started_at = time.monotonic()
        try:
            source, index = await offload(self._open_source, index_min)
            try:
                # Read the metadata first, because the log may be compacted during the copy.
                metadata = self._encode_metadata(index)
            except OSError:
                source.close()
                raise
            await offload(self._write_file, source)
            header = await self._publish(index, metadata)
        except Exception as error:
            if self._snapshot is not None and not self._snapshot.header.name:
                self._replace_snapshot(None)
            if may_be_corruption(error):
                report_corruption(self._context.directory)
            logger.warning(
                "Could not create a snapshot of %s for another node: %s", database, error
            )
            self._last_error = str(error)
        else:
            logger.info(
                "Created a snapshot of %s at index %d for another node (%d MiB in %.1f s).",
                database,
                index,
                header.size >> 20,
                time.monotonic() - started_at,
            )
        with suppress(OSError):
            await offload(remove_database, self._path)
        self._is_creating = False

    async def _publish(self, index: int, metadata: bytes) -> CallEnvelope:
        """Start serving the file, and set the header's name once the integrity check has passed."""
        # Start the integrity check first because it is the slowest step.
        check_task = asyncio.create_task(offload(check_file, self._path))
        try:
            digest = await offload(digest_of, self._path, self._abort_if_closed)
            header = CallEnvelope(size=self._path.stat().st_size, digest=digest, meta=metadata)
            header.history.CopyFrom(self._context.history)
            self._replace_snapshot(_OpenSnapshot(os.open(self._path, os.O_RDONLY), index, header))
            if finding := await check_task:
                report_corruption(self._context.directory)
                raise OSError(f"The database is corrupt: {finding}")
        finally:
            check_task.cancel()
        header.name = digest
        return header

    def _open_source(self, index_min: int) -> tuple[sqlite3.Connection, int]:
        """Open a read transaction on the database. Return the connection and its applied index."""
        database = self._context.database
        # Reserve space for the log so that creating a snapshot cannot fill this node's disk.
        needed_bytes = database.stat().st_size + LOG_RETAINED_BYTES_MAX
        if shortage := describe_shortage([self._path.parent], needed_bytes, fraction=1):
            raise OSError(shortage)
        source = open_snapshot(database)
        state = read_state(source) or AppliedState()
        if state.applied_index < max(index_min, 1):
            source.close()
            raise OSError(f"The database has not reached index {index_min} yet.")
        return source, state.applied_index

    def _encode_metadata(self, index: int) -> bytes:
        if self._core is None:
            return b""
        metadata = self._core.snapshot_meta(index)
        if metadata is None:
            raise OSError("The log was compacted while the snapshot was being prepared.")
        return encode_snapshot_meta(metadata)

    def _write_file(self, source: sqlite3.Connection) -> None:
        with closing(source):
            copy_database(source, self._path, progress=self._abort_if_closed)

    def _abort_if_closed(self, done: int, total: int) -> None:
        self._tasks.check()


def _read_and_close(descriptor: int, offset: int) -> bytes:
    try:
        return os.pread(descriptor, CHUNK_BYTES, offset)
    finally:
        os.close(descriptor)
