"""Receives and keeps the files that are uploaded to replace the database, as by `raftctl restore`.

The entry that names such a file is proposed only when a majority has the file on disk. A file is
kept until it has replaced the database, or until the cluster time in its name has passed. An entry
that comes after that time has expired on every node.
"""

from __future__ import annotations

import asyncio
import threading
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.data_dir import layout
from raftdjango.fileio.durable import sync_directory
from raftdjango.fileio.space import bytes_needed_to_replace, describe_shortage
from raftdjango.fileio.transfer import IncomingFile
from raftdjango.node.context import Part
from raftdjango.node.limits import LOG_KEPT_BYTES, SNAPSHOT_IDLE_S
from raftdjango.node.link.calls import Declined, Upload
from raftdjango.node.tasks import next_tick, offload
from raftdjango.wire.peer_pb2 import CallEnvelope

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.applier import Applier
    from raftdjango.node.context import Handlers


class UploadedFiles:
    """The uploaded files of one group. Several threads may use it."""

    def __init__(self, group_dir: Path, database: Path) -> None:
        self._directory = group_dir / layout.UPLOADS_DIR
        self._database = database
        self._lock = threading.Lock()
        self._incoming: IncomingFile | None = None
        self._sender, self._heard_at = b"", 0.0
        for leftover in self._directory.glob(layout.PARTIAL_UPLOAD.format("*")):
            leftover.unlink()

    def receive(self, upload: Upload) -> int:
        """Store a chunk, and return how many bytes of its file are here, or raise `Declined`."""
        with self._lock:
            if self.find(upload.digest) is not None:
                return upload.size
            file = self._incoming
            if file is not None and file.digest != upload.digest and self._sender != upload.name:
                raise Declined("another file is on its way there; wait until that is over")
            try:
                return self._receive(upload)
            except OSError as error:
                self._drop()
                raise Declined(str(error)) from error

    def find(self, digest: bytes) -> Path | None:
        """Return the path of the complete file with this digest, or None."""
        return next(self._directory.glob(layout.UPLOAD.format(digest.hex(), "*")), None)

    def is_in_use(self) -> bool:
        """Return whether there is anything that `sweep` may have to remove."""
        return self._incoming is not None or any(
            self._directory.glob(layout.UPLOAD.format("*", "*"))
        )

    def sweep(self, time_ms: int) -> None:
        """Remove expired files and an idle upload. `time_ms` is that of the last applied entry."""
        for path in self._directory.glob(layout.UPLOAD.format("*", "*")):
            if int(path.name.split(".")[1]) < time_ms:
                remove_database(path)
        if self._incoming is not None and time.monotonic() - self._heard_at > SNAPSHOT_IDLE_S:
            self.close()

    def close(self) -> None:
        """Drop an unfinished upload. Complete files stay."""
        with self._lock:
            self._drop()

    def _receive(self, upload: Upload) -> int:
        file = self._incoming
        if file is None or file.digest != upload.digest:
            self._drop()  # A machine sends one file at a time, so it has given up its earlier one.
            self._directory.mkdir(mode=0o700, exist_ok=True)
            if reason := space_problem(self._directory, self._database, upload.size):
                raise OSError(reason)
            path = self._directory / layout.PARTIAL_UPLOAD.format(upload.digest.hex())
            self._sender = upload.name
            file = self._incoming = IncomingFile(path, upload.size, upload.digest)
        self._heard_at = time.monotonic()
        if upload.data:
            file.put(upload.offset, upload.data)
            if file.is_complete:
                keep(file.path, file.digest, upload.until_ms)
                self._incoming = None
        return file.received

    def _drop(self) -> None:
        if self._incoming is not None:
            self._incoming.path.unlink(missing_ok=True)
            self._incoming = None


class Uploads(Part):
    """Takes a running member's uploads, and gives them to its applier."""

    def __init__(self, files: UploadedFiles, applier: Applier) -> None:
        self._files, self._applier = files, applier
        applier.find_file = files.find

    def handlers(self) -> Handlers:
        return {Upload: self._receive}

    async def _receive(self, upload: Upload, caller: object) -> CallEnvelope:
        return CallEnvelope(offset=await offload(self._files.receive, upload))

    async def run(self) -> None:
        while True:
            await asyncio.sleep(next_tick(loop := asyncio.get_running_loop(), 1.0) - loop.time())
            if self._files.is_in_use():  # Deleting gigabytes would hold up the heartbeats.
                with suppress(OSError):
                    await offload(self._files.sweep, self._applier.state.time_ms)

    async def close(self) -> None:
        await offload(self._files.close)


def space_problem(directory: Path, database: Path, size: int, stored: int | None = None) -> str:
    """Return a message if there is too little space to restore a file of this size, else "".

    First `stored` more bytes go into `folder`, by default the file. The log needs space as well.
    """
    needed = (
        (size if stored is None else stored)
        + bytes_needed_to_replace(database, size)
        + LOG_KEPT_BYTES
    )
    return describe_shortage([directory, database.resolve().parent], needed, 1)


def keep(path: Path, digest: bytes, until_ms: int) -> None:
    """Rename a complete and synced file in the uploads' folder, so that `find` returns it."""
    path.replace(path.with_name(layout.UPLOAD.format(digest.hex(), until_ms)))
    sync_directory(path.parent)
    sync_directory(path.parent.parent)
