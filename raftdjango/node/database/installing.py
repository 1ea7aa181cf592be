"""Downloads a snapshot from another node and installs it as this node's database.

The file name of a partial download contains the snapshot's digest, so the download can be resumed
even after a restart. However, the partial download is deleted if the database can be opened,
because the node would then request a newer snapshot anyway.

Before a snapshot is installed, a corrupt database is moved to quarantine. If the database file then
has no data and no process has it open, the snapshot is renamed over it. Otherwise, the contents of
the snapshot are copied into the existing file in a single transaction.
"""

from __future__ import annotations

import asyncio
import logging
import os
import shutil
import sqlite3
import time
from collections import deque
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import remove_corruption_report
from raftdjango.formats.sql.integrity import may_be_corruption
from raftdjango.node.applier import open_database, open_for_editing, remove_database
from raftdjango.node.applier.restoring import copy_into, match_page_size
from raftdjango.node.database.corruption import file_identities
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stale_indexes import clear_recorded_versions
from raftdjango.node.link.calls import GetChunk, GetSnapshot
from raftdjango.node.link.client import CallFailed
from raftdjango.node.tasks import backoff_delays, offload
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import sync_directory, sync_file
from raftdjango.utils.files.modes import copy_permissions
from raftdjango.utils.files.space import bytes_needed_to_replace, describe_shortage
from raftdjango.utils.files.transfer import CHUNKS_IN_FLIGHT_MAX, IncomingFile

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.formats.wire.peer_pb2 import CallEnvelope
    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Callee

logger = logging.getLogger("raftdjango.node")

POLL_DELAY_S = 0.05
"""Initial delay between requests while the sender is preparing a snapshot."""
POLL_DELAY_MAX_S = 0.2
PROGRESS_INTERVAL_S = 5.0
LOCK_TIMEOUT_S = 2.2
"""Time to wait for SQLite's write lock, which an idle transaction yields much sooner."""


class SnapshotUnconfirmed(OSError):
    """Raised when the sender does not confirm that a fully downloaded snapshot is intact."""


def received_snapshot_path(context: Context) -> Path:
    """Return the path where a downloaded snapshot is kept until installation."""
    return context.directory / layout.RECEIVED_SNAPSHOT


def partial_snapshots(context: Context) -> dict[bytes, Path]:
    """Return the files left by interrupted downloads, keyed by the complete snapshot's digest."""
    paths = context.directory.glob(layout.PARTIAL_SNAPSHOT.format("[0-9a-f]" * 64))
    return {bytes.fromhex(path.name.split(".")[1]): path for path in paths}


def delete_downloads(context: Context, keep_digest: bytes = b"") -> None:
    """Delete all downloaded snapshots, except for a partial download with the digest `keep_digest`.

    This function blocks.
    """
    remove_database(received_snapshot_path(context))
    for digest, path in partial_snapshots(context).items():
        if digest != keep_digest:
            unsynced.remove(path)


class Download:
    """Downloads a snapshot. An interrupted download resumes if the same snapshot is offered."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._file: IncomingFile | None = None

    @property
    def received(self) -> int:
        """The number of bytes downloaded so far from the most recently offered snapshot."""
        return self._file.received if self._file else 0

    async def request_snapshot(self, node: Callee, index_min: int) -> CallEnvelope:
        """Request a snapshot at `index_min` or later, and return its header when it is ready."""
        delays = backoff_delays(POLL_DELAY_S, POLL_DELAY_MAX_S)
        header = await node.call(GetSnapshot(index_min))
        while not header.digest:
            self._context.download_progress = 0, 0
            await asyncio.sleep(next(delays))
            header = await node.call(GetSnapshot(index_min))
        if self._file is None or self._file.digest != header.digest:
            await self._discard(keep_digest=header.digest)
            if path := partial_snapshots(self._context).get(header.digest):
                await self._resume(path, header)
        return header

    async def _resume(self, path: Path, header: CallEnvelope) -> None:
        reopen = partial(IncomingFile, path, header.size, header.digest, resume=True)
        try:
            self._file = await offload(reopen)
        except OSError:
            await self._discard()
        else:
            logger.info("Resuming the snapshot download at %d MiB.", self.received >> 20)

    def describe_space_shortage(self, header: CallEnvelope) -> str | None:
        """Return a message if there is not enough space to download and install the snapshot."""
        context = self._context
        database = context.database.resolve()
        if not context.corruption and (context.applied_index or _is_open(database)):
            install_bytes = bytes_needed_to_replace(database, header.size)
        else:
            # The database file will be replaced. This requires additional space only if the
            # snapshot is downloaded to a different disk.
            install_bytes = header.size
        needed_bytes = header.size + install_bytes - self.received
        shortage = describe_shortage(context.directories, needed_bytes, fraction=1)
        if not shortage:
            return None
        return (
            f"There is not enough space for a snapshot of {header.size >> 20} MiB. {shortage} The "
            f"download will begin once {-(-needed_bytes >> 20)} MiB are free."
        )

    async def receive_snapshot(self, node: Callee, header: CallEnvelope) -> None:
        """Download the snapshot and wait until the sender has checked its integrity.

        Raise `OSError` if either step fails.
        """
        try:
            if self._file is None:
                name = layout.PARTIAL_SNAPSHOT.format(header.digest.hex())
                path = self._context.directory / name
                self._file = IncomingFile(path, header.size, header.digest)
            await self._receive_chunks(node, header.name or header.digest, self._file)
        except OSError as error:
            if not isinstance(error, CallFailed | ConnectionError):
                await self._discard()  # The partial file is corrupt or has filled the disk.
            raise
        await _wait_for_confirmation(node, header)
        file = self._file
        self._file = None
        unsynced.rename(file.path, received_snapshot_path(self._context))

    async def _receive_chunks(self, node: Callee, name: bytes, file: IncomingFile) -> None:
        context = self._context
        logged_at = time.monotonic()
        requests: deque[asyncio.Task[CallEnvelope]] = deque()
        # The sender chooses the chunk size, so request only one chunk until that size is known.
        chunk_bytes = file.size
        try:
            while not file.is_complete:
                remaining_offsets = range(file.received, file.size, chunk_bytes)
                for offset in remaining_offsets[len(requests) : CHUNKS_IN_FLIGHT_MAX]:
                    requests.append(asyncio.create_task(node.call(GetChunk(name, offset))))
                chunk = await requests.popleft()
                data = chunk.data
                if not data:
                    raise CallFailed("malformed", "The snapshot is shorter than expected.")
                chunk_bytes = min(chunk_bytes, len(data))
                await offload(file.add, data)
                context.download_progress = file.received, file.size
                if time.monotonic() - logged_at > PROGRESS_INTERVAL_S:
                    logged_at = time.monotonic()
                    self._report_progress(file)
        finally:
            context.wait_reason = ""
            for request in requests:
                request.cancel()
            await asyncio.gather(*requests, return_exceptions=True)

    def _report_progress(self, file: IncomingFile) -> None:
        message = (
            f"The node has downloaded {file.received >> 20} of {file.size >> 20} MiB of the "
            "snapshot."
        )
        self._context.wait_reason = message
        logger.info("%s", message)

    async def _discard(self, keep_digest: bytes = b"") -> None:
        self._file = None
        await offload(delete_downloads, self._context, keep_digest)


async def _wait_for_confirmation(node: Callee, header: CallEnvelope) -> None:
    """Poll the sender until the header has a name, which means that the snapshot is intact."""
    delays = backoff_delays(POLL_DELAY_S, POLL_DELAY_MAX_S)
    digest = header.digest
    while not header.name:
        try:
            header = await node.call(GetSnapshot(index_min=0))
        except CallFailed as failure:
            raise SnapshotUnconfirmed(str(failure)) from failure
        if header.digest != digest:
            raise CallFailed("declined", "The requested snapshot is no longer available.")
        await asyncio.sleep(0 if header.name else next(delays))


def install(context: Context) -> Path | None:
    """Replace the closed database with the downloaded snapshot.

    Return the quarantine path of the old database, or None if nothing was quarantined. Raise
    `Locked` if another program does not release SQLite's write lock. This function blocks, and it
    is safe to retry after any error.
    """
    database = context.database.resolve()
    snapshot = received_snapshot_path(context)
    if is_lost(snapshot):  # SQLite would treat a missing snapshot as an empty database.
        raise FileNotFoundError(f"The downloaded snapshot {snapshot} was deleted.")
    clear_recorded_versions(context.directory)
    must_keep_file = _must_keep_file(context, database)
    has_orphaned_files = _has_orphaned_files(database)
    is_quarantined = bool(context.corruption) or has_orphaned_files
    quarantine_path = None
    if is_quarantined:
        quarantine_path = quarantine_database(database)
        context.corruption = ""
        must_keep_file = False
    try:
        if must_keep_file or not _install_by_renaming(snapshot, database):
            _install_by_copying(context)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if is_quarantined or not may_be_corruption(error):
            raise
        quarantine_path = quarantine_database(database)
        _install_by_copying(context)
    remove_corruption_report(context.directory)
    return quarantine_path


def _must_keep_file(context: Context, database: Path) -> bool:
    """Return whether the snapshot must be copied into the database file, not renamed over it."""
    if context.applied_index:
        return True
    # For an empty file, there is no way to detect whether application processes have it open.
    return database.exists() and is_lost(database)


def _has_orphaned_files(database: Path) -> bool:
    """Return whether a `-wal` or `-shm` file exists although the database is missing or empty."""
    if not is_lost(database):
        return False
    _, wal_inode, shm_inode = file_identities(database).values()
    return bool(wal_inode or shm_inode)


def _is_open(database: Path) -> bool:
    """Return whether the database may be open. The last connection to close deletes `-wal`.

    Apple's SQLite keeps that file, so there a snapshot is always installed by copying.
    """
    return database.with_name(f"{database.name}-wal").exists()


def _install_by_renaming(snapshot: Path, database: Path) -> bool:
    """Rename the snapshot over the database, preserving the database's owner and permissions.

    Return False if that is not possible, for example because the database is in use.
    """
    # Opening each file switches it to WAL mode and ensures that it is not empty.
    for path in (snapshot, database):
        open_database(path).close()
    copy_permissions(database, snapshot)
    snapshot_stat = snapshot.stat()
    database_stat = database.stat()
    if (snapshot_stat.st_uid, snapshot_stat.st_gid) != (database_stat.st_uid, database_stat.st_gid):
        return False
    sync_file(snapshot)
    try:
        shutil.copystat(database, snapshot)  # This also copies access control lists.
        if _is_open(database) or _is_open(snapshot):
            return False
        with unsynced.open_file(database, "r+b") as old_file:
            unsynced.rename(snapshot, database)
            # Invalidate the old file. Otherwise, a process that has just opened it could combine
            # the old pages with the new database's `-wal` file.
            with suppress(OSError):
                os.write(old_file.fileno(), bytes(512))
                old_file.truncate(512)
    except OSError:  # The two files are on different file systems or mount points.
        return False
    sync_directory(database.parent)
    return True


def _install_by_copying(context: Context) -> None:
    with (
        open_for_editing(received_snapshot_path(context)) as source,
        closing(open_database(context.database)) as target,
    ):
        # A database that was adopted in place may have a different page size than the snapshot.
        match_page_size(target, source)
        # The result must be durable because a member's log does not contain the snapshot's entries.
        # Only a leader could resend them, and electing a leader may require this node's vote.
        copy_into(target, source, LOCK_TIMEOUT_S)
