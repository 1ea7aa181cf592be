"""Stores files in three tables, which the first write creates.

A file is a name for a *content*, which is a series of pieces and never changes. A content without a
name is listed as unused: it is still being uploaded, or its file was deleted. It is cleared after
`UNUSED_S`. So a killed upload leaves nothing visible, and a download outlasts the file's deletion.

The tables are no models, so that the database needs neither a router nor `migrate`.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db import connections, transaction

from raftdjango.consistency import linearizable
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

T = TypeVar("T")

UNUSED_S = 3600
"""An unused content is cleared this long after its last piece was written or its file deleted."""
CLEARED_PIECES_MAX = 32
"""How many pieces one transaction clears."""
LIST_ROWS = 1000
AFTER_SLASH = "0"
"""The next character. `folder + AFTER_SLASH` sorts just after all names in that folder."""
FILES, PIECES, UNUSED = "raft_file", "raft_file_piece", "raft_file_unused"
SCHEMA = (
    """CREATE TABLE IF NOT EXISTS raft_file_piece (
        content text NOT NULL, start integer NOT NULL, data blob NOT NULL,
        PRIMARY KEY (content, start))""",
    # An upload goes on only if `size` is what it has written, which clearing and a restore change.
    """CREATE TABLE IF NOT EXISTS raft_file_unused (
        content text NOT NULL PRIMARY KEY, size integer, clear_after real NOT NULL)""",
    "CREATE INDEX IF NOT EXISTS raft_file_unused_due ON raft_file_unused (clear_after)",
    """CREATE TABLE IF NOT EXISTS raft_file (
        bucket text NOT NULL, name text NOT NULL, content text NOT NULL, size integer NOT NULL,
        sha256 text NOT NULL, created real NOT NULL, modified real NOT NULL,
        PRIMARY KEY (bucket, name))""",
    "CREATE INDEX IF NOT EXISTS raft_file_content ON raft_file (content)",
)


class FileRow(NamedTuple):
    """One file. Its times are Unix times."""

    name: str
    content: str
    size: int
    sha256: str
    created: float
    modified: float


class FileTables:
    """The files of one bucket in one replicated database. Names are normalized already."""

    def __init__(self, alias: str, bucket: str) -> None:
        self._alias = alias
        self._bucket = bucket

    # -- reading -------------------------------------------------------------------------------

    def find(self, name: str) -> FileRow | None:
        """Return the file of this name, or None."""
        sql = f"SELECT {', '.join(FileRow._fields)} FROM raft_file WHERE bucket = %s AND name = %s"  # noqa: S608
        rows = self._select(sql, self._bucket, name)
        return FileRow(*rows[0]) if rows else None

    def is_directory(self, name: str) -> bool:
        """Return whether any file is in this folder, or below it."""
        return bool(self._names(name, first="", limit=1))

    def names(self, directory: str, *, recursive: bool) -> Iterator[str]:
        """Yield the files in a folder, and unless `recursive`, its folders with a final slash."""
        first, depth = "", len(directory) + bool(directory)
        while names := self._names(directory, first=first, limit=LIST_ROWS):
            for name in names:
                if name < first:
                    continue
                if recursive or (slash := name.find("/", depth)) < 0:
                    yield name
                    first = f"{name}\x01"
                else:
                    yield name[: slash + 1]
                    first = name[:slash] + AFTER_SLASH

    def _names(self, directory: str, *, first: str, limit: int) -> list[str]:
        sql = "SELECT name FROM raft_file WHERE bucket = %s AND name >= %s"
        values = [self._bucket, max(first, f"{directory}/") if directory else first]
        if directory:
            sql, values = f"{sql} AND name < %s", [*values, directory + AFTER_SLASH]
        return [name for (name,) in self._select(f"{sql} ORDER BY name LIMIT {limit}", *values)]

    def piece_at(self, content: str, position: int) -> tuple[int, bytes]:
        """Return the start and the data of the last piece that begins at or before a position."""
        rows = self._select(
            "SELECT start, data FROM raft_file_piece WHERE content = %s AND start <= %s "
            "ORDER BY start DESC LIMIT 1",
            content,
            position,
        )
        return rows[0] if rows else (0, b"")

    def confirmed(self, look: Callable[[], T]) -> T:
        """Return what `look` finds. Before it reports nothing, make sure that this is no old news.

        Another machine may have saved the file a moment ago, and the row that names it may be in
        another database, which this machine has applied sooner.
        """
        if (found := look()) or connections[self._alias].in_atomic_block:
            return found
        with linearizable(self._alias):
            return look()

    def _select(self, sql: str, *values: Any) -> list[Any]:
        return self._execute(sql, *values) if self._exist() else []

    def _exist(self) -> bool:
        return bool(self._execute("SELECT 1 FROM sqlite_master WHERE name = 'raft_file'"))

    def _execute(self, sql: str, *values: Any) -> list[Any]:
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql, values)
            return list(cursor.fetchall())

    def _change(self, sql: str, *values: Any) -> int:
        """Execute a statement, and return the number of rows that it has changed."""
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql, values)
            return int(cursor.rowcount)

    # -- writing: all methods but `write` are called inside of it ---------------------------------

    def write(self, change: Callable[[], T]) -> T:
        """Run `change` in a transaction of its own, or as a part of the one that is open."""
        if not self._exist():
            self._atomically(lambda: [self._change(sql) for sql in SCHEMA])
        return self._atomically(change)

    def _atomically(self, change: Callable[[], T]) -> T:
        if connections[self._alias].in_atomic_block:
            with transaction.atomic(self._alias):
                return change()
        return atomic_retry(self._alias)(change)()

    def add_pieces(self, content: str, start: int, pieces: Sequence[bytes]) -> None:
        """Append to a content, which begins if `start` is 0. Raise `OSError` if it is cleared."""
        if not start:
            self._release(content, 0)
        if not self._change(
            "UPDATE raft_file_unused SET size = %s, clear_after = %s WHERE content = %s AND size = %s",
            start + sum(map(len, pieces)),
            now() + UNUSED_S,
            content,
            start,
        ):
            raise OSError(
                f"Nothing was saved: the upload paused for more than {UNUSED_S} seconds, or the "
                "database was restored meanwhile. Save the file again."
            )
        rows = []
        for piece in pieces:
            rows.append((content, start, piece))
            start += len(piece)
        # Unlike `execute`, this keeps no parameters in `connection.queries` under DEBUG.
        with connections[self._alias].cursor() as cursor:
            cursor.executemany("INSERT INTO raft_file_piece VALUES (%s, %s, %s)", rows)

    def add_file(self, file: FileRow) -> None:
        """Give a content its name, in the transaction that has added its last pieces."""
        self._unlist(file.content)
        values = self._bucket, *file
        self._change("INSERT INTO raft_file VALUES (%s, %s, %s, %s, %s, %s, %s)", *values)

    def remove_file(self, file: FileRow) -> None:
        """Delete a file's name, and leave its content to be cleared."""
        sql = "DELETE FROM raft_file WHERE bucket = %s AND name = %s"
        self._change(sql, self._bucket, file.name)
        self._unlist(file.content)  # See `_clear`.
        self._release(file.content, file.size)

    def _release(self, content: str, size: int) -> None:
        sql = "INSERT INTO raft_file_unused VALUES (%s, %s, %s)"
        self._change(sql, content, size, now() + UNUSED_S)

    def _unlist(self, content: str) -> None:
        self._change("DELETE FROM raft_file_unused WHERE content = %s", content)

    # -- clearing ------------------------------------------------------------------------------

    def clear_some(self) -> bool:
        """Delete some pieces that are due, of any bucket. Return False if there are none."""
        due = partial(
            self._select,
            "SELECT content FROM raft_file_unused WHERE clear_after < %s ORDER BY clear_after LIMIT %s",
            now(),
            CLEARED_PIECES_MAX,
        )
        if not due():
            return False
        self.write(lambda: self._clear([content for (content,) in due()]))
        return True

    def _clear(self, contents: Sequence[str]) -> None:
        left = CLEARED_PIECES_MAX
        for content in contents:
            # `restore --missing-rows` brings a file back, and leaves its content listed as unused.
            if self._execute("SELECT 1 FROM raft_file WHERE content = %s", content):
                self._unlist(content)
                continue
            left -= self._change(
                "DELETE FROM raft_file_piece WHERE content = %s AND start IN ("
                "SELECT start FROM raft_file_piece WHERE content = %s ORDER BY start LIMIT %s)",
                content,
                content,
                left,
            )
            if not left:
                sql = "UPDATE raft_file_unused SET size = NULL WHERE content = %s"
                self._change(sql, content)
                return
            self._unlist(content)


def shown_name(bucket: str, name: str) -> str:
    """Return what commands call a file."""
    return name if bucket == "default" else f"{name} (bucket {bucket})"


def now() -> float:
    """Return the Unix time. A wrong clock can fail an upload or a download, but not harm a file."""
    return time.time()  # noqa: TID251
