"""Stores files in three tables, which are created on the first write.

Each file row maps a name to a *content id*, which identifies an immutable sequence of chunks.
Content that no file refers to is listed as unused, either because it is still being uploaded or
because its file was deleted. Unused content is purged after `UNUSED_RETENTION_S`. As a result, an
interrupted upload is never visible, and a download can finish even if the file is deleted.

The tables are not Django models, so the database needs neither a router nor `migrate`.
"""

from __future__ import annotations

import math
import time
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

from django.db import connections, transaction

from raftdjango.backends.node_client import work
from raftdjango.backends.node_client.consistency_scopes import (
    active_scope,
    has_explicit_level,
    is_unchecked,
)
from raftdjango.backends.sqlite3.read_waits import has_current_reads
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.tracing import executemany_untraced
from raftdjango.consistency import linearizable, local
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.transaction import atomic_retry

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

T = TypeVar("T")

UNUSED_RETENTION_S = 3600
"""How long unused content is kept after its last chunk was written or its file was deleted."""
PURGE_CHUNKS_MAX = 32
"""Maximum number of chunks purged per transaction."""
LIST_PAGE_ROWS = 1000
"""Number of names fetched per query when listing a directory."""
LOCAL_CONFIRM_TIMEOUT_S = 1.0
"""How long a caller in `local()` tries to confirm that a file is missing."""
LOCAL_CONFIRM_PAUSE_S = 10.0
"""How long such callers stop trying after a failure, because a page may look up many files."""
AFTER_SLASH = "0"
"""The character after "/". `directory + AFTER_SLASH` sorts after every path in the directory."""
FILE_TABLE = "raft_file"
CHUNK_TABLE = "raft_file_piece"
UNUSED_TABLE = "raft_file_unused"
SCHEMA = (
    """CREATE TABLE IF NOT EXISTS raft_file_piece (
        content text NOT NULL, start integer NOT NULL, data blob NOT NULL,
        PRIMARY KEY (content, start))""",
    # An upload continues only if `size` matches the number of bytes that it has written. This
    # detects chunks that were removed by a purge or a restore during the upload.
    """CREATE TABLE IF NOT EXISTS raft_file_unused (
        content text NOT NULL PRIMARY KEY, size integer, clear_after real NOT NULL)""",
    "CREATE INDEX IF NOT EXISTS raft_file_unused_due ON raft_file_unused (clear_after)",
    """CREATE TABLE IF NOT EXISTS raft_file (
        bucket text NOT NULL, name text NOT NULL, content text NOT NULL, size integer NOT NULL,
        sha256 text NOT NULL, created real NOT NULL, modified real NOT NULL,
        PRIMARY KEY (bucket, name))""",
    "CREATE INDEX IF NOT EXISTS raft_file_content ON raft_file (content)",
)

_confirmation_failed_at: dict[str, float] = {}


class FileRow(NamedTuple):
    """A row of `raft_file`. The field names must match the column names.

    `content` is the content id. `created` and `modified` are Unix timestamps.
    """

    name: str
    content: str
    size: int
    sha256: str
    created: float
    modified: float


class FileTables:
    """SQL access to the files of one bucket. All methods expect normalized file names."""

    def __init__(self, alias: str, bucket: str) -> None:
        self._alias = alias
        self._bucket = bucket

    # -- Reading -------------------------------------------------------------------------------

    def find(self, name: str) -> FileRow | None:
        """Return the file with the given name, or None if it doesn't exist."""
        columns = ", ".join(FileRow._fields)
        sql = f"SELECT {columns} FROM raft_file WHERE bucket = %s AND name = %s"  # noqa: S608
        rows = self._select(sql, self._bucket, name)
        return FileRow(*rows[0]) if rows else None

    def is_directory(self, name: str) -> bool:
        """Return whether the directory `name` or any of its subdirectories contains a file."""
        return bool(self._fetch_names(name, start_at="", limit=1))

    def names(self, directory: str, *, recursive: bool) -> Iterator[str]:
        """Yield the paths of the files in a directory.

        If `recursive` is false, yield each subdirectory with a trailing slash instead of its files.
        """
        start_at = ""
        prefix_length = len(directory) + 1 if directory else 0
        while page := self._fetch_names(directory, start_at=start_at, limit=LIST_PAGE_ROWS):
            for name in page:
                if name < start_at:
                    continue  # The file is in a subdirectory that has already been yielded.
                slash_index = name.find("/", prefix_length)
                if recursive or slash_index < 0:
                    yield name
                    start_at = f"{name}\x01"
                else:
                    yield name[: slash_index + 1]
                    start_at = name[:slash_index] + AFTER_SLASH

    def _fetch_names(self, directory: str, *, start_at: str, limit: int) -> list[str]:
        sql = "SELECT name FROM raft_file WHERE bucket = %s AND name >= %s"
        if directory:
            sql += " AND name < %s"
            bounds = [max(start_at, f"{directory}/"), directory + AFTER_SLASH]
        else:
            bounds = [start_at]
        rows = self._select(f"{sql} ORDER BY name LIMIT {limit}", self._bucket, *bounds)
        return [name for (name,) in rows]

    def chunk_at(self, content_id: str, position: int) -> tuple[int, bytes]:
        """Return the offset and data of the last chunk that starts at or before `position`."""
        # Content never changes, and arrives before the row that the caller has found.
        with local(self._alias):
            rows = self._select(
                "SELECT start, data FROM raft_file_piece WHERE content = %s AND start <= %s "
                "ORDER BY start DESC LIMIT 1",
                content_id,
                position,
            )
        return rows[0] if rows else (0, b"")

    def read_confirming_miss(self, lookup: Callable[[], T]) -> T:
        """Return the result of `lookup`, and repeat it with a new proof if it finds nothing.

        Even a request that has waited may miss a file that exists. Another machine may have saved
        the file since, and the row that refers to the file may be in a different database that is
        more up to date on this machine. The lookup is not repeated inside a transaction.
        """
        result = self._read(lookup)
        if result or connections[self._alias].in_atomic_block:
            return result
        if has_explicit_level(self._alias) and active_scope(self._alias) is None:
            return self._read_if_available(lookup) or result
        if is_unchecked() or not has_current_reads(self._alias):
            return self._read_linearizable(lookup)
        current = work.current()
        if current is None or current.has_ended:
            return result  # The lookup has just had a proof of its own.
        return self._read_with_new_proof(lookup)

    def _read_with_new_proof(self, lookup: Callable[[], T]) -> T:
        with work.recognized():  # Unlike `wait_again()`, this keeps the other databases' proofs.
            is_member = has_current_reads(self._alias)  # On a replica, new work does not wait.
            result = self._read(lookup) if is_member else self._read_linearizable(lookup)
        work.after_statement()  # Otherwise, the caller would seem to have been blocked.
        return result

    def _read_if_available(self, lookup: Callable[[], T]) -> T | None:
        """Confirm a miss for a caller that prefers stale data to an error."""
        failed_at = _confirmation_failed_at.get(self._alias, -math.inf)
        if time.monotonic() - failed_at < LOCAL_CONFIRM_PAUSE_S:
            return None
        try:
            return self._read_linearizable(lookup, LOCAL_CONFIRM_TIMEOUT_S)
        except ClusterUnavailable:
            _confirmation_failed_at[self._alias] = time.monotonic()
            return None

    def _read_linearizable(self, lookup: Callable[[], T], timeout_s: float | None = None) -> T:
        with linearizable(self._alias, timeout_s=timeout_s):
            return self._read(lookup)

    def _read(self, lookup: Callable[[], T]) -> T:
        """Wait as a single query would, and then let `lookup` run any number of queries."""
        connection = connections[self._alias]
        if not connection.get_autocommit():
            return lookup()  # A transaction waits only once anyway.
        with connection.wrap_database_errors:
            replication_of(connection).transaction.before_direct_query()
        with local(self._alias):
            return lookup()

    def _select(self, sql: str, *params: Any) -> list[Any]:
        """Run a query, or return no rows if the tables have not been created yet."""
        return self._read(lambda: self._fetch_all(sql, *params) if self._tables_exist() else [])

    def _tables_exist(self) -> bool:
        return bool(self._fetch_all("SELECT 1 FROM sqlite_master WHERE name = 'raft_file'"))

    def _fetch_all(self, sql: str, *params: Any) -> list[Any]:
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql, params)
            return list(cursor.fetchall())

    def _execute(self, sql: str, *params: Any) -> int:
        """Execute a statement and return the number of affected rows."""
        with connections[self._alias].cursor() as cursor:
            cursor.execute(sql, params)
            return int(cursor.rowcount)

    # -- Writing -------------------------------------------------------------------------------

    def write(self, operation: Callable[[], T]) -> T:
        """Run `operation` in a new transaction, or in a savepoint if a transaction is open.

        `add_chunks()`, `add_file()` and `remove_file()` must be called from such an operation.
        """
        with local(self._alias):  # The commit fails if the transaction has read stale data.
            if not self._tables_exist():
                self._run_atomically(self._create_tables)
            return self._run_atomically(operation)

    def _create_tables(self) -> None:
        for sql in SCHEMA:
            self._execute(sql)

    def _run_atomically(self, operation: Callable[[], T]) -> T:
        if connections[self._alias].in_atomic_block:
            with transaction.atomic(self._alias):
                return operation()
        return atomic_retry(self._alias)(operation)()

    def add_chunks(self, content_id: str, start: int, chunks: Sequence[bytes]) -> None:
        """Append chunks to an upload at offset `start`. An offset of 0 starts a new upload.

        Raise `OSError` if a purge or a restore has removed any of the earlier chunks.
        """
        if start == 0:
            self._mark_unused(content_id, 0)
        updated_count = self._execute(
            "UPDATE raft_file_unused SET size = %s, clear_after = %s "
            "WHERE content = %s AND size = %s",
            start + sum(map(len, chunks)),
            now() + UNUSED_RETENTION_S,
            content_id,
            start,
        )
        if not updated_count:
            raise OSError(
                "The file was not saved because the upload stalled for more than "
                f"{UNUSED_RETENTION_S} seconds or the database was restored during the upload. "
                "Save the file again."
            )
        rows = []
        for chunk in chunks:
            rows.append((content_id, start, chunk))
            start += len(chunk)
        with connections[self._alias].cursor() as cursor:
            executemany_untraced(cursor, "INSERT INTO raft_file_piece VALUES (%s, %s, %s)", rows)

    def add_file(self, file: FileRow) -> None:
        """Make an upload visible. Call this in the transaction that adds the last chunks."""
        self._unmark_unused(file.content)
        sql = "INSERT INTO raft_file VALUES (%s, %s, %s, %s, %s, %s, %s)"
        self._execute(sql, self._bucket, *file)

    def remove_file(self, file: FileRow) -> None:
        """Delete a file's row and mark its content as unused, to be purged later."""
        sql = "DELETE FROM raft_file WHERE bucket = %s AND name = %s"
        self._execute(sql, self._bucket, file.name)
        # The content of a restored file may still be marked as unused. See `_purge()`.
        self._unmark_unused(file.content)
        self._mark_unused(file.content, file.size)

    def _mark_unused(self, content_id: str, size: int) -> None:
        sql = "INSERT INTO raft_file_unused VALUES (%s, %s, %s)"
        self._execute(sql, content_id, size, now() + UNUSED_RETENTION_S)

    def _unmark_unused(self, content_id: str) -> None:
        self._execute("DELETE FROM raft_file_unused WHERE content = %s", content_id)

    # -- Purging -------------------------------------------------------------------------------

    def purge_batch(self) -> bool:
        """Delete a batch of expired chunks from any bucket. Return False if nothing has expired."""
        select_expired = partial(
            self._select,
            "SELECT content FROM raft_file_unused WHERE clear_after < %s "
            "ORDER BY clear_after LIMIT %s",
            now(),
            PURGE_CHUNKS_MAX,
        )
        if not select_expired():
            return False
        self.write(lambda: self._purge([content_id for (content_id,) in select_expired()]))
        return True

    def _purge(self, content_ids: Sequence[str]) -> None:
        chunk_budget = PURGE_CHUNKS_MAX
        for content_id in content_ids:
            # `restore --missing-rows` can restore a file while its content is marked as unused.
            if self._fetch_all("SELECT 1 FROM raft_file WHERE content = %s", content_id):
                self._unmark_unused(content_id)
                continue
            chunk_budget -= self._execute(
                "DELETE FROM raft_file_piece WHERE content = %s AND start IN ("
                "SELECT start FROM raft_file_piece WHERE content = %s ORDER BY start LIMIT %s)",
                content_id,
                content_id,
                chunk_budget,
            )
            if not chunk_budget:
                # The content may be only partly purged. Set `size` to NULL so that a stalled upload
                # cannot resume.
                sql = "UPDATE raft_file_unused SET size = NULL WHERE content = %s"
                self._execute(sql, content_id)
                return
            self._unmark_unused(content_id)


def display_name(bucket: str, name: str) -> str:
    """Format a file name for command output, including the bucket unless it is the default."""
    return name if bucket == "default" else f"{name} (bucket {bucket})"


def now() -> float:
    """Return the current Unix time.

    An incorrect clock can make an upload or a download fail, but cannot corrupt a stored file.
    """
    return time.time()  # noqa: TID251
