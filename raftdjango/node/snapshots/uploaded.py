"""Files that members were given to become the database, by an entry that names them.

They come here first: an entry is proposed once a majority has its file on disk.  Such a file stays until it
is the database, or until its cluster time is over: an entry that comes later has expired on every node.
"""

from __future__ import annotations

import hashlib
import os
import threading
import time
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.node.data_dir import sync_folder
from raftdjango.node.free_space import shortage
from raftdjango.node.limits import COPY_IDLE_S, LOG_KEPT_BYTES
from raftdjango.wire.peer_pb2 import CopyPart

if TYPE_CHECKING:
    from pathlib import Path

SYNC_BYTES = 64 * 1024 * 1024
"""Synced as they come: all at the end would take longer than an answer may."""


class _Arriving:
    """The one that is on its way."""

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

    def is_whole(self) -> bool:
        self._sync()
        self._file.close()
        return self._sum.digest() == self.digest

    def drop(self) -> None:
        self._file.close()
        self.path.unlink(missing_ok=True)

    def _sync(self) -> None:
        os.fsync(self._file.fileno())
        self._synced = self.size


class GivenFiles:
    """One group's.  Called by several threads."""

    def __init__(self, folder: Path, database: Path) -> None:
        self._folder = folder
        self._database = database
        self._lock = threading.Lock()
        self._arriving: _Arriving | None = None
        for left in folder.glob("*.part"):
            left.unlink()

    def take(self, asked: CopyPart) -> CopyPart:
        """A piece of a file; the answer says how much of it is here, or why it cannot be taken."""
        with self._lock:
            try:
                return CopyPart(offset=self._take(asked))
            except OSError as error:
                if self._arriving is not None and self._arriving.digest == asked.digest:
                    self._drop()
                return CopyPart(refusal=str(error))

    def find(self, digest: bytes) -> Path | None:
        """The file of that digest, if all of it is here."""
        return next(self._folder.glob(f"{digest.hex()}.*.sqlite3"), None)

    def sweep(self, time_ms: int) -> None:
        """Remove what no entry can name any more; `time_ms`: of the last one applied."""
        for path in self._folder.glob("*.sqlite3"):
            if int(path.name.split(".")[1]) < time_ms:
                remove_database(path)
        arriving = self._arriving
        if arriving is not None and time.monotonic() - arriving.heard_at > COPY_IDLE_S:
            with self._lock:
                self._drop()

    def close(self) -> None:
        """Take no more; what is whole stays."""
        with self._lock:
            self._drop()

    def _take(self, asked: CopyPart) -> int:
        if self.find(asked.digest) is not None:
            return asked.size
        arriving = self._arriving
        if arriving is None or arriving.digest != asked.digest:
            arriving = self._begin(asked)
        arriving.heard_at = time.monotonic()
        if asked.data and asked.offset == arriving.size:
            arriving.add(asked.data)
            if arriving.size >= asked.size:
                self._finish(arriving, asked.until_ms)
        return arriving.size

    def _begin(self, asked: CopyPart) -> _Arriving:
        if self._arriving is not None and self._arriving.sender != asked.name:
            raise OSError("another file is on its way there; wait until that is over")
        self._drop()  # Each machine sends one at a time: what came before was given up.
        self._folder.mkdir(mode=0o700, exist_ok=True)
        if why := no_room(self._folder, self._database, asked.size):
            raise OSError(why)
        path = self._folder / f"{asked.digest.hex()}.part"
        self._arriving = _Arriving(path, asked.digest, asked.name)
        return self._arriving

    def _finish(self, arriving: _Arriving, until_ms: int) -> None:
        if not arriving.is_whole():
            raise OSError("it was damaged on its way")
        keep(arriving.path, arriving.digest, until_ms)
        self._arriving = None

    def _drop(self) -> None:
        if self._arriving is not None:
            self._arriving.drop()
            self._arriving = None


def no_room(folder: Path, database: Path, size: int) -> str:
    """Why a file of this size cannot become the database; empty where it can.

    It is there once as it is, once in SQLite's write-ahead log, once in the database; and the log needs some.
    """
    return shortage([folder, database.resolve().parent], 3 * size + LOG_KEPT_BYTES, 1)


def keep(path: Path, digest: bytes, until_ms: int) -> None:
    """Let a whole and synced file be found; it is in the folder already."""
    path.replace(path.with_name(f"{digest.hex()}.{until_ms}.sqlite3"))
    sync_folder(path.parent)
    sync_folder(path.parent.parent)
