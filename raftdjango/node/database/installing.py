"""Downloads another node's copy of the database, and puts it in the place of this node's.

An unfinished copy has its digest in its name, so that the transfer goes on after a restart too,
unless the database can be opened. That deletes it, since such a node asks for a newer copy.

A damaged file is moved away first. If the file has no data then, and no process has it open, the
copy takes its name. Otherwise the copy goes into it in one transaction.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import sqlite3
import time
from collections import deque
from contextlib import closing, suppress
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier import open_database, open_for_editing, remove_database
from raftdjango.applier.restoring import copy_into, match_page_size
from raftdjango.data_dir import layout
from raftdjango.data_dir.corruption_report import remove_corruption_report
from raftdjango.fileio.durable import sync_directory, sync_file
from raftdjango.fileio.modes import copy_permissions
from raftdjango.fileio.space import bytes_needed_to_replace, describe_shortage
from raftdjango.fileio.transfer import CHUNKS_IN_FLIGHT_MAX, IncomingFile
from raftdjango.node.database.corruption import file_identities
from raftdjango.node.database.quarantine import is_lost, quarantine_database
from raftdjango.node.database.stale_indexes import forget_software
from raftdjango.node.link.calls import GetChunk, GetSnapshot
from raftdjango.node.link.client import CallFailed
from raftdjango.node.tasks import back_off, offload
from raftdjango.sql.integrity import may_be_corruption

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.context import Context
    from raftdjango.node.link.remote import Callee
    from raftdjango.wire.peer_pb2 import CallEnvelope

logger = logging.getLogger("raftdjango.node")

ASK_AGAIN_S = 0.05, 0.2
"""The first and the longest pause between two requests while the other node makes its copy."""
PROGRESS_S = 5.0
LOCK_WAIT_S = 2.0
"""How long to wait for SQLite's write lock, in addition to the time that workers have to yield."""


class Unconfirmed(OSError):
    """All of a copy is here, but its sender does not say that it has passed the check."""


def copy_path(context: Context) -> Path:
    """Return where a downloaded copy waits until it is installed."""
    return context.directory / layout.RECEIVED_SNAPSHOT


def unfinished_copies(context: Context) -> dict[bytes, Path]:
    """Return what transfers that broke off have left, by the digest of the whole."""
    paths = context.directory.glob(layout.PARTIAL_SNAPSHOT.format("[0-9a-f]" * 64))
    return {bytes.fromhex(path.name.split(".")[1]): path for path in paths}


def drop_copies(context: Context, but: bytes = b"") -> None:
    """Delete the copies that were downloaded or begun, except an unfinished one. This blocks."""
    remove_database(copy_path(context))
    for digest, path in unfinished_copies(context).items():
        if digest != but:
            path.unlink(missing_ok=True)


class Download:
    """Fetches a copy, and goes on where it was if it is offered the same one again."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._file: IncomingFile | None = None

    @property
    def received(self) -> int:
        """How many bytes of the copy that was offered last are here."""
        return self._file.received if self._file else 0

    async def ask(self, node: Callee, index_min: int) -> CallEnvelope:
        """Have a node make a copy as of `index_min` or later, and return its description."""
        pauses = back_off(*ASK_AGAIN_S)
        while not (head := await node.call(GetSnapshot(index_min))).digest:
            self._context.download_progress = 0, 0
            await asyncio.sleep(next(pauses))
        if self._file is None or self._file.digest != head.digest:
            await self._drop(but=head.digest)
            if path := unfinished_copies(self._context).get(head.digest):
                await self._go_on_with(path, head)
        return head

    async def _go_on_with(self, path: Path, head: CallEnvelope) -> None:
        reopen = partial(IncomingFile, path, head.size, head.digest, resume=True)
        try:
            self._file = await offload(reopen)
        except OSError:
            await self._drop()
        else:
            logger.info("%d MiB of that copy are here already", self.received >> 20)

    def lack_of_room(self, head: CallEnvelope) -> str:
        """Say if the copy does not fit: as a file, and on its way into the database."""
        context, database = self._context, self._context.database.resolve()
        # A file that is replaced need not grow, unless it is on a disk without the copy.
        stays = not context.corruption and (context.applied_index or _is_open(database))
        needed = head.size + (bytes_needed_to_replace(database, head.size) if stays else head.size)
        reason = describe_shortage(context.directories, needed - self.received, 1)
        return reason and f"copy of {head.size >> 20} MiB has to wait for room: {reason}"

    async def take(self, node: Callee, head: CallEnvelope) -> None:
        """Fetch a copy, and wait until the node has checked it. Or raise `OSError`."""
        try:
            if self._file is None:
                path = self._context.directory / layout.PARTIAL_SNAPSHOT.format(head.digest.hex())
                self._file = IncomingFile(path, head.size, head.digest)
            await self._take_chunks(node, head.name or head.digest, self._file)
        except OSError as error:
            if not isinstance(error, CallFailed | ConnectionError):
                await self._drop()  # The file is damaged, or has filled the disk.
            raise
        pauses, digest = back_off(*ASK_AGAIN_S), head.digest
        while not head.name:
            try:
                head = await node.call(GetSnapshot(0))
            except CallFailed as failure:
                raise Unconfirmed(str(failure)) from failure
            if head.digest != digest:
                raise CallFailed("declined", "it has another copy by now")
            await asyncio.sleep(0 if head.name else next(pauses))
        file, self._file = self._file, None
        file.path.replace(copy_path(self._context))

    async def _take_chunks(self, node: Callee, name: bytes, file: IncomingFile) -> None:
        context, logged_at = self._context, time.monotonic()
        coming: deque[asyncio.Task[CallEnvelope]] = deque()
        chunk_bytes = file.size  # The first chunk shows how large the other node makes them.
        try:
            while not file.is_complete:
                offsets = range(file.received, file.size, chunk_bytes)[
                    len(coming) : CHUNKS_IN_FLIGHT_MAX
                ]
                coming += [asyncio.create_task(node.call(GetChunk(name, at))) for at in offsets]
                if not (data := (await coming.popleft()).data):
                    raise CallFailed("malformed", "it ends too early")
                chunk_bytes = min(chunk_bytes, len(data))
                await offload(file.add, data)
                context.download_progress = file.received, file.size
                if time.monotonic() - logged_at > PROGRESS_S:
                    here = (
                        f"{file.received >> 20} of {file.size >> 20} MiB of the database are here"
                    )
                    logged_at, context.wait_reason = time.monotonic(), f" ({here})"
                    logger.info("%s", here)
        finally:
            context.wait_reason = ""
            for task in coming:
                task.cancel()
            await asyncio.gather(*coming, return_exceptions=True)

    async def _drop(self, but: bytes = b"") -> None:
        self._file = None
        await offload(drop_copies, self._context, but)


def install(context: Context) -> Path | None:
    """Replace the closed database with the copy, and return where a damaged one is kept.

    This blocks. It raises `Locked` if another program keeps SQLite's write lock, and may be called
    again after any error.
    """
    database, kept = context.database.resolve(), None
    if is_lost(copy_path(context)):  # SQLite would take it for an empty database.
        raise FileNotFoundError(f"the copy {copy_path(context)} was deleted")
    forget_software(context.directory)
    # A file that is only empty stays too: nothing shows whether workers have it open.
    stays = context.applied_index or (database.exists() and is_lost(database))
    has_leftovers = is_lost(database) and any([*file_identities(database).values()][1:])
    if is_set_aside := bool(context.corruption) or has_leftovers:
        kept, context.corruption = quarantine_database(database), ""
    try:
        if (stays and not is_set_aside) or not _move_in(copy_path(context), database):
            _copy_in(context)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if is_set_aside or not may_be_corruption(error):
            raise
        kept = quarantine_database(database)
        _copy_in(context)
    remove_corruption_report(context.directory)
    return kept


def _is_open(database: Path) -> bool:
    """Return whether a connection may use the file. The last one deletes SQLite's `-wal`."""
    return database.with_name(f"{database.name}-wal").exists()


def _move_in(copy: Path, database: Path) -> bool:
    """Give the copy the name and the rights of a database, or return False if that is in use."""
    for path in (copy, database):
        open_database(path).close()  # Both are in WAL mode then, and neither is empty.
    copy_permissions(database, copy)
    new, old = copy.stat(), database.stat()
    if (new.st_uid, new.st_gid) != (old.st_uid, old.st_gid):
        return False
    sync_file(copy)
    try:
        shutil.copystat(database, copy)  # This brings access control lists along.
        if _is_open(database) or _is_open(copy):
            return False
        with database.open("r+b", buffering=0) as former:
            copy.replace(database)
            # A worker that connects just now must not read this file with the new one's `-wal`.
            with suppress(OSError):
                former.write(bytes(512))
                former.truncate()
    except OSError:  # They are on two file systems, or on two mounts of one.
        return False
    sync_directory(database.parent)
    return True


def _copy_in(context: Context) -> None:
    with (
        open_for_editing(copy_path(context)) as source,
        closing(open_database(context.database)) as target,
    ):
        match_page_size(target, source)  # A file that was adopted in place has kept its page size.
        # The copy must be durable, since a member's log lacks these entries. A peer could send them
        # again only as the leader, and may need this node's vote to become that.
        copy_into(target, source, context.settings.lock_yield_ms / 1000 + LOCK_WAIT_S)
