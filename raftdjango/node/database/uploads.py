"""Receives and keeps the files that are uploaded to replace the database, as by `raftctl restore`.

The entry that names such a file is proposed only when a majority has the file on disk. A file is
kept until it has replaced the database, or until the cluster time in its name has passed. An entry
that comes after that time has expired on every node.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.files.durable import sync_folder
from raftdjango.files.space import shortage
from raftdjango.node.limits import COPY_IDLE_S, LOG_KEPT_BYTES
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from pathlib import Path

SYNC_BYTES = 64 * 1024 * 1024
"""An upload is synced after this many bytes. One sync at the end would outlast the request."""


class _Upload:
    """A file that is still being uploaded."""

    def __init__(self, path: Path, digest: bytes, sender: bytes) -> None:
        self.path = path
        self.digest = digest
        self.sender = sender
        self.size = 0
        self.heard_at = time.monotonic()
        self._file = path.open("wb", buffering=0)
        self._sum = hashlib.sha256()
        self._synced = 0

    def add(self, data: bytes) -> None:
        self._file.write(data)
        self._sum.update(data)
        self.size += len(data)
        if self.size - self._synced >= SYNC_BYTES:
            self._sync()

    def verify(self) -> bool:
        self._sync()
        self._file.close()
        return self._sum.digest() == self.digest

    def drop(self) -> None:
        self._file.close()
        self.path.unlink(missing_ok=True)

    def _sync(self) -> None:
        os.fsync(self._file.fileno())
        self._synced = self.size


class UploadedFiles:
    """The uploaded files of one group. Several threads may use it."""

    def __init__(self, folder: Path, database: Path) -> None:
        self._folder = folder
        self._database = database
        self._lock = threading.Lock()
        self._upload: _Upload | None = None
        for leftover in folder.glob("*.part"):
            leftover.unlink()

    def receive(self, request: CopyPart) -> CopyPart:
        """Store a piece of a file. The response has the number of bytes so far, or a refusal."""
        with self._lock:
            try:
                return CopyPart(offset=self._receive(request))
            except OSError as error:
                if self._upload is not None and self._upload.digest == request.digest:
                    self._drop()
                return CopyPart(refusal=str(error))

    def find(self, digest: bytes) -> Path | None:
        """Return the path of the complete file with this digest, or None."""
        return next(self._folder.glob(f"{digest.hex()}.*.sqlite3"), None)

    def sweep(self, time_ms: int) -> None:
        """Remove expired files and an idle upload. `time_ms` is that of the last applied entry."""
        for path in self._folder.glob("*.sqlite3"):
            if int(path.name.split(".")[1]) < time_ms:
                remove_database(path)
        upload = self._upload
        if upload is not None and time.monotonic() - upload.heard_at > COPY_IDLE_S:
            with self._lock:
                self._drop()

    def close(self) -> None:
        """Drop an unfinished upload. Complete files stay."""
        with self._lock:
            self._drop()

    def _receive(self, request: CopyPart) -> int:
        if self.find(request.digest) is not None:
            return request.size
        upload = self._upload
        if upload is None or upload.digest != request.digest:
            upload = self._begin(request)
        upload.heard_at = time.monotonic()
        if request.data and request.offset == upload.size:
            upload.add(request.data)
            if upload.size >= request.size:
                self._finish(upload, request.until_ms)
        return upload.size

    def _begin(self, request: CopyPart) -> _Upload:
        if self._upload is not None and self._upload.sender != request.name:
            raise OSError("another file is on its way there; wait until that is over")
        self._drop()  # A machine sends one file at a time, so it has given up its earlier upload.
        self._folder.mkdir(mode=0o700, exist_ok=True)
        if why := space_problem(self._folder, self._database, request.size):
            raise OSError(why)
        path = self._folder / f"{request.digest.hex()}.part"
        self._upload = _Upload(path, request.digest, request.name)
        return self._upload

    def _finish(self, upload: _Upload, until_ms: int) -> None:
        if not upload.verify():
            raise OSError("it was damaged on its way")
        keep(upload.path, upload.digest, until_ms)
        self._upload = None

    def _drop(self) -> None:
        if self._upload is not None:
            self._upload.drop()
            self._upload = None


def space_problem(folder: Path, database: Path, size: int) -> str:
    """Return a message if there is too little space to restore a file of this size, else "".

    The file needs its size three times: as an upload, in SQLite's write-ahead log and in the
    database. The Raft log needs space as well.
    """
    return shortage([folder, database.resolve().parent], 3 * size + LOG_KEPT_BYTES, 1)


def keep(path: Path, digest: bytes, until_ms: int) -> None:
    """Rename a complete and synced file in the uploads' folder, so that `find` returns it."""
    path.replace(path.with_name(f"{digest.hex()}.{until_ms}.sqlite3"))
    sync_folder(path.parent)
    sync_folder(path.parent.parent)
