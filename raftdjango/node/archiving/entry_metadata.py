"""Keeps what the log lacks of each applied entry, in a file beside it: the verdict and the time."""

from __future__ import annotations

import sqlite3
import zlib
from typing import TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]

from raftdjango.applier import remove_database
from raftdjango.fileio.modes import create_private

if TYPE_CHECKING:
    from pathlib import Path

Note = tuple[int, bytes, str]
"""The Unix time, the verdict and the rejection of a `FeedEntry`."""


class Notes:
    """The notes of consecutive entries. One thread at a time may use it, and gets `sqlite3.Error`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def extent(self) -> tuple[int, int] | None:
        """Return the first and the last index, or None if there is no note."""
        first, last = self._execute("SELECT min(first), max(last) FROM notes").fetchone()
        return None if first is None else (first, last)

    def add(self, first: int, notes: list[Note]) -> None:
        """Store the notes of the entries that follow the last one."""
        data = msgpack.packb(notes)
        row = first + len(notes) - 1, first, data, zlib.crc32(data)
        self._execute("INSERT INTO notes VALUES (?, ?, ?, ?)", *row)

    def read(self, first: int, last: int) -> list[Note]:
        """Return the notes of these entries, which must all be there."""
        notes: list[Note] = []
        rows = self._execute("SELECT first, data, crc FROM notes WHERE last >= ?", first)
        for begins, data, crc in rows:
            if begins > first + len(notes) or zlib.crc32(data) != crc:
                break
            notes += msgpack.unpackb(data, use_list=False)[first + len(notes) - begins :]
            if first + len(notes) > last:
                rows.close()
                return notes[: last - first + 1]
        raise sqlite3.DatabaseError(f"the note of entry {first + len(notes)} is damaged")

    def drop_before(self, index: int) -> None:
        """Delete notes before this index. A few may stay."""
        self._execute("DELETE FROM notes WHERE last < ?", index)

    def drop_after(self, index: int) -> None:
        """Delete all notes after this index, and perhaps a few before."""
        self._execute("DELETE FROM notes WHERE last > ?", index)

    def remove(self) -> None:
        """Delete the file."""
        self.close()
        remove_database(self._path)

    def close(self) -> None:
        """Close the file."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _execute(self, sql: str, *parameters: object) -> sqlite3.Cursor:
        if self._connection is None:
            create_private(self._path)
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False
            )
            # A power cut may take the last notes. The database still has their verdicts.
            self._connection.executescript(
                "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = NORMAL;"
                "PRAGMA wal_autocheckpoint = 100;"
                "CREATE TABLE IF NOT EXISTS notes (last INTEGER PRIMARY KEY, first, data, crc)"
            )
        return self._connection.execute(sql, parameters)
