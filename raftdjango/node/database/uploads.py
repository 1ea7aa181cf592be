"""Receives and stores uploaded files that will replace the database, as in `raftctl restore`.

The entry that refers to an uploaded file is proposed only after a majority has the file on disk.
The file is kept until the database has been replaced or the file's expiry time has passed. The
expiry time is a cluster time and is part of the file name. Deleting an expired file is safe,
because every node treats an entry that arrives after that time as expired.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.applier import remove_database
from raftdjango.node.context import Component
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX, SNAPSHOT_IDLE_TIMEOUT_S
from raftdjango.node.link.calls import Declined, Upload
from raftdjango.node.tasks import next_tick, offload
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.space import bytes_needed_to_replace, describe_shortage
from raftdjango.utils.files.transfer import IncomingFile

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.node.applier import Applier
    from raftdjango.node.context import Handlers


class UploadedFiles:
    """The uploaded files of one group. This class is thread-safe."""

    def __init__(self, group_dir: Path, database: Path) -> None:
        self._directory = group_dir / layout.UPLOADS_DIR
        self._database = database
        self._lock = threading.Lock()
        self._incoming: IncomingFile | None = None
        self._sender = b""
        self._last_chunk_at = 0.0
        for leftover in self._directory.glob(layout.PARTIAL_UPLOAD.format("*")):
            unsynced.remove(leftover)

    def receive(self, upload: Upload) -> int:
        """Store a chunk and return the number of bytes of the file received so far.

        Raise `Declined` if another machine is uploading a file or the chunk cannot be stored.
        """
        with self._lock:
            if self.find(upload.digest) is not None:
                return upload.size
            file = self._incoming
            if file is not None and file.digest != upload.digest and self._sender != upload.name:
                raise Declined(
                    "Another file is being uploaded to this node. Wait for that upload to finish."
                )
            try:
                return self._store_chunk(upload)
            except OSError as error:
                self._discard_incoming()
                raise Declined(str(error)) from error

    def find(self, digest: bytes) -> Path | None:
        """Return the path of the complete file with this digest, or None."""
        return next(self._directory.glob(layout.UPLOAD.format(digest.hex(), "*")), None)

    def is_in_use(self) -> bool:
        """Return whether there are any complete or partial uploads for `sweep` to examine."""
        if self._incoming is not None:
            return True
        return any(self._directory.glob(layout.UPLOAD.format("*", "*")))

    def sweep(self, time_ms: int) -> None:
        """Delete expired files and any stalled upload.

        `time_ms` is the cluster time of the last applied entry.
        """
        for path in self._directory.glob(layout.UPLOAD.format("*", "*")):
            expires_at_ms = int(path.name.split(".")[1])
            if expires_at_ms < time_ms:
                remove_database(path)
        if (
            self._incoming is not None
            and time.monotonic() - self._last_chunk_at > SNAPSHOT_IDLE_TIMEOUT_S
        ):
            self.close()

    def close(self) -> None:
        """Discard any partial upload. Complete files are kept."""
        with self._lock:
            self._discard_incoming()

    def _store_chunk(self, upload: Upload) -> int:
        file = self._incoming
        if file is None or file.digest != upload.digest:
            file = self._begin_upload(upload)
        self._last_chunk_at = time.monotonic()
        if upload.data:
            file.put(upload.offset, upload.data)
            if file.is_complete:
                finalize_upload(file.path, file.digest, upload.until_ms)
                self._incoming = None
        return file.received

    def _begin_upload(self, upload: Upload) -> IncomingFile:
        # A machine uploads one file at a time, so the sender has abandoned any previous upload.
        self._discard_incoming()
        durable.make_directory(self._directory)
        if shortage := describe_restore_shortage(self._directory, self._database, upload.size):
            raise OSError(shortage)
        path = self._directory / layout.PARTIAL_UPLOAD.format(upload.digest.hex())
        self._sender = upload.name
        self._incoming = IncomingFile(path, upload.size, upload.digest)
        return self._incoming

    def _discard_incoming(self) -> None:
        if self._incoming is not None:
            unsynced.remove(self._incoming.path)
            self._incoming = None


class Uploads(Component):
    """Accepts uploads on a running member and makes the files available to the applier."""

    def __init__(self, files: UploadedFiles, applier: Applier) -> None:
        self._files = files
        self._applier = applier
        applier.find_file = files.find

    def handlers(self) -> Handlers:
        return {Upload: self._receive}

    async def _receive(self, upload: Upload, caller: object) -> CallEnvelope:
        return CallEnvelope(offset=await offload(self._files.receive, upload))

    async def run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(next_tick(loop, 1.0) - loop.time())
            if self._files.is_in_use():
                # Use a thread, because deleting a large file would delay the heartbeats.
                with suppress(OSError):
                    await offload(self._files.sweep, self._applier.state.time_ms)

    async def close(self) -> None:
        await offload(self._files.close)


def describe_restore_shortage(
    directory: Path, database: Path, size: int, stored: int | None = None
) -> str | None:
    """Return a message if there is not enough space to restore `size` bytes, or None otherwise.

    `stored` is the number of bytes that will be written to `directory` before the restore, and
    defaults to `size`. The calculation also reserves space for the log.
    """
    if stored is None:
        stored = size
    needed_bytes = stored + bytes_needed_to_replace(database, size) + LOG_RETAINED_BYTES_MAX
    return describe_shortage([directory, database.resolve().parent], needed_bytes, fraction=1)


def finalize_upload(path: Path, digest: bytes, until_ms: int) -> None:
    """Give a file its final name so that `UploadedFiles.find` returns it.

    The file must be in the uploads directory and must already be complete and synced to disk.
    """
    durable.rename(path, path.with_name(layout.UPLOAD.format(digest.hex(), until_ms)))
