"""Leased keys in named pipes, so that a block gets keys without waking its raftnode.

The node writes the next keys of a table's lease into that table's pipe, and a worker reads one for
each row.  The kernel gives each key to one reader, in order, without a lock that a stopped worker could keep.
Nothing of it reaches the disk, so no key comes back after a power cut.  To take keys back, the node reads them.

A pipe that is empty or missing does no harm: the worker then asks the node.
"""

from __future__ import annotations

import os
import stat
from contextlib import suppress
from functools import lru_cache
from hashlib import blake2b
from struct import Struct
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

RECORD = Struct("=QQ")
"""A key, and the log index of its lease."""
KEYS_MAX = 256
"""In a pipe at a time: 4 KiB, which every pipe has room for."""
PIPES_MAX = 64
"""Each takes one of the node's file descriptors."""
_PREFIX = "keys-"


@lru_cache(maxsize=1024)
def _path(folder: str, table: str) -> str:
    return f"{folder}/{_PREFIX}{blake2b(table.encode(), digest_size=16).hexdigest()}"


def take(folder: str, table: str, *, after: int) -> int:
    """The next key, of a lease made behind entry `after`; 0 if there is none."""
    try:
        pipe = os.open(_path(folder, table), os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return 0
    try:
        # A tool that copies the folder may make a file of it, which would give one key again and again.
        record = _read(pipe, 1) if stat.S_ISFIFO(os.fstat(pipe).st_mode) else b""
    finally:
        os.close(pipe)
    key, index = RECORD.unpack(record) if len(record) == RECORD.size else (0, 0)
    return int(key) if index > after else 0


def _read(pipe: int, count: int) -> bytes:
    try:
        return os.read(pipe, count * RECORD.size)
    except BlockingIOError:
        return b""


class KeyPipes:
    """The node's end of the pipes of one group."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._pipes: dict[str, int] = {}
        self._closed = False
        # A killed node's pipe keeps its keys while a worker has it open, and this node could not take them back.
        self._remove()

    def offer(self, table: str, keys: range, index: int) -> int:
        """Put the first of the keys into the table's pipe, which is empty; how many."""
        try:
            if table not in self._pipes:
                if self._closed or len(self._pipes) >= PIPES_MAX:
                    return 0
                self._pipes[table] = self._make(table)
            records = b"".join([RECORD.pack(key, index) for key in keys[:KEYS_MAX]])
            return os.write(self._pipes[table], records) // RECORD.size
        except OSError:  # The disk is full, say, or its file system has no pipes.
            return 0

    def take_back(self, table: str) -> int:
        """Empty the table's pipe; how many of the last keys offered were left in it."""
        return (
            len(_read(self._pipes[table], KEYS_MAX)) // RECORD.size if table in self._pipes else 0
        )

    def _make(self, table: str) -> int:
        path = _path(str(self._folder), table)
        os.mkfifo(path, 0o600)
        return os.open(path, os.O_RDWR | os.O_NONBLOCK)

    def close(self) -> None:
        """Remove the pipes; no more are made."""
        if self._closed:
            return
        self._closed = True
        self._remove()
        while self._pipes:
            os.close(self._pipes.popitem()[1])

    def _remove(self) -> None:
        for path in self._folder.glob(f"{_PREFIX}*"):
            with suppress(OSError):
                path.unlink()
