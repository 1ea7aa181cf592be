"""Store the entry metadata that the log does not record, such as apply results and Unix times."""

from __future__ import annotations

import sqlite3
import zlib
from typing import TYPE_CHECKING

import msgpack  # type: ignore[import-untyped]

from raftdjango.node.applier import remove_database
from raftdjango.utils.files.modes import create_private

if TYPE_CHECKING:
    from pathlib import Path

EntryMetadata = tuple[int, bytes, str]
"""The Unix time, encoded apply result and rejection reason of an entry."""


class EntryMetadataStore:
    """A SQLite file that holds the metadata of consecutive entries, one batch per row.

    This class is not thread-safe. Callers must handle `sqlite3.Error`.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    def index_range(self) -> tuple[int, int] | None:
        """Return the first and last stored log indexes, or None if the store is empty."""
        first, last = self._execute("SELECT min(first), max(last) FROM notes").fetchone()
        return None if first is None else (first, last)

    def append(self, first: int, batch: list[EntryMetadata]) -> None:
        """Store a batch that starts at log index `first`, directly after the last stored entry."""
        data = msgpack.packb(batch)
        last = first + len(batch) - 1
        self._execute("INSERT INTO notes VALUES (?, ?, ?, ?)", last, first, data, zlib.crc32(data))

    def read(self, first: int, last: int) -> list[EntryMetadata]:
        """Return the metadata of the entries from `first` to `last`, inclusive.

        Raise `sqlite3.DatabaseError` if any metadata is missing or corrupt.
        """
        metadata: list[EntryMetadata] = []
        next_index = first
        rows = self._execute("SELECT first, data, crc FROM notes WHERE last >= ?", first)
        for batch_first, data, crc in rows:
            if batch_first > next_index or zlib.crc32(data) != crc:
                break
            metadata += msgpack.unpackb(data, use_list=False)[next_index - batch_first :]
            next_index = first + len(metadata)
            if next_index > last:
                rows.close()
                return metadata[: last - first + 1]
        raise sqlite3.DatabaseError(f"The metadata for entry {next_index} is missing or corrupt.")

    def delete_before(self, index: int) -> None:
        """Delete the batches that end before `index`. Some earlier entries may remain."""
        if self._execute("DELETE FROM notes WHERE last < ?", index).rowcount:
            # An apply result can contain a row's values, which must not outlive the log entry.
            self._execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()

    def delete_after(self, index: int) -> None:
        """Delete every batch that ends after `index`, even if it starts at or before `index`."""
        self._execute("DELETE FROM notes WHERE last > ?", index)

    def remove(self) -> None:
        """Close the connection and delete the database file."""
        self.close()
        remove_database(self._path)

    def close(self) -> None:
        """Close the connection if it is open."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None

    def _execute(self, sql: str, *parameters: object) -> sqlite3.Cursor:
        if self._connection is None:
            create_private(self._path)
            self._connection = sqlite3.connect(
                self._path, isolation_level=None, check_same_thread=False
            )
            # After a crash, the feed resumes from the last stored batch. Without syncs, a power
            # failure on all machines could lose every batch, and leave a gap in the archive. The
            # syncs are cheap, because a background thread stores a batch about once a second.
            self._connection.executescript(
                "PRAGMA auto_vacuum = FULL; PRAGMA journal_mode = WAL; PRAGMA synchronous = FULL;"
                "PRAGMA wal_autocheckpoint = 100; PRAGMA secure_delete = ON;"
                "CREATE TABLE IF NOT EXISTS notes (last INTEGER PRIMARY KEY, first, data, crc)"
            )
        return self._connection.execute(sql, parameters)
