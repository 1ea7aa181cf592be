"""Broadcast tables, which Celery's broker and the channel layer use to reach many processes.

A broadcast is stored as a single row regardless of the number of readers, and each reader tracks
its own position in the table. Reading therefore requires no writes, and a reader that dies leaves
nothing to clean up. A broadcast table has an auto-increment `id` and an indexed `expires_ms`.

Readers rely on the ids being in commit order. `append()` describes how to keep that order.
"""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db import connections

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.events.sources import local_database
from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.system_tables.schema import read_state

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Sequence

    from django.db.models import Model

PURGE_DELAY_MS = 60_000
"""Expired rows are purged once any row is this far past its expiry time.

Purging in batches means that most messages don't incur a second write.
"""
BATCH_SIZE = 200
"""Maximum number of rows read or appended in one batch."""
READ_BYTES_MAX = 4 * 1024 * 1024
"""A batch that is being read ends early once its rows have reached this size."""
REMEMBERED_ROWS = 1000
"""Number of recent rows that a reader can identify individually if the database reverts."""


def append(using: str, rows: Sequence[Model]) -> None:
    """Insert up to `BATCH_SIZE` rows of one model atomically.

    Don't call this inside an application's transaction. Such a transaction may yield the write lock
    and keep its ids, which would then be committed after higher ones. For the same reason, this
    function executes a single statement instead of calling `bulk_create()`, which may open a
    transaction.
    """
    meta = rows[0]._meta
    fields = [field for field in meta.concrete_fields if not field.primary_key]
    columns = ", ".join(quote(str(field.column)) for field in fields)
    placeholders = f"({', '.join(['%s'] * len(fields))})"
    values = ", ".join([placeholders] * len(rows))
    with connections[using].cursor() as cursor:
        cursor.execute(
            f"INSERT INTO {quote(meta.db_table)} ({columns}) VALUES {values}",  # noqa: S608
            tuple(getattr(row, field.attname) for row in rows for field in fields),
        )


def purge(using: str, models: Iterable[type[Model]]) -> int:
    """Delete the expired rows of these models if a purge is due, and return the cluster time."""
    now_ms = replication_of(connections[using]).client.cluster_time_ms()
    for model in models:
        rows = model._default_manager.using(using)
        if rows.filter(expires_ms__lt=now_ms - PURGE_DELAY_MS).exists():
            # If `CommitUncertain` propagated, the caller would assume that its own message might
            # have been committed.
            with suppress(CommitUncertain):
                rows.filter(expires_ms__lt=now_ms).delete()
    return now_ms


def cluster_id_of(database: sqlite3.Connection) -> bytes:
    """Return the id of a database's cluster, which changes in a recovery. It may be empty."""
    state = read_state(database, any_format_version=True)
    return (state and state.cluster_id) or b""


class _RowKey(NamedTuple):
    """Identifies a row. The timestamp distinguishes it from a later row that reuses its id."""

    id: int
    time_ms: int
    cluster_id: bytes
    """The cluster in which the row was written, or empty if the table doesn't record it."""


_BEFORE_FIRST_ROW = _RowKey(0, 0, b"")
_KEY_LENGTH = len(_RowKey._fields)


class Reader:
    """Returns each row that is appended after the first call to `read()`, once and in order.

    Ids normally only increase, even across `raftctl restore`. However, they are reused if the
    database reverts to an earlier state, for example when a cluster is recovered from a member that
    was lagging. Each read therefore verifies that the row at the current position still exists. If
    it doesn't, the reader resumes after the last remaining row that it has seen.

    A recovery also moves cluster time back, so neither the id nor the time distinguishes a new row
    from a lost one. If the table records each row's cluster, that does. Otherwise, the reader
    relies on forgetting the lost rows as soon as it has reached the end of the table, and may skip
    rows that were written before then.
    """

    def __init__(
        self,
        using: str,
        model: type[Model],
        columns: Sequence[str],
        *,
        time_column: str,
        cluster_column: str | None = None,
    ) -> None:
        """Create a reader of `columns`. The value in `time_column` must be higher in newer rows."""
        cluster_sql = quote(cluster_column) if cluster_column else "x''"
        self._key_columns = f"id, {quote(time_column)}, {cluster_sql}"
        self._using = using
        self._table = quote(model._meta.db_table)
        self._columns = ", ".join(map(quote, columns))
        self._position: _RowKey | None = None
        self._recent_keys: dict[_RowKey, None] = {}
        """The keys of the last `REMEMBERED_ROWS` rows, oldest first."""
        self._horizon_by_cluster: dict[bytes, _RowKey] = {}
        """The highest id and the latest timestamp of each cluster's rows before `_recent_keys`."""
        self._cluster_id = b""
        """The cluster to which the remembered rows belong."""

    def read(self) -> list[tuple[Any, ...]]:
        """Return the columns of the next batch of rows, or an empty list if there are no more.

        The first successful call only determines the starting position.
        """
        with local_database(self._using) as database:
            cluster_id = cluster_id_of(database)
            if self._position is None:
                self._position = self._reset_seen_rows(database, cluster_id)
                return []
            while rows := self._rows_after(database, self._position):
                self._position = _RowKey(*rows[-1][:_KEY_LENGTH])
                new_rows = [row for row in rows if not self._has_seen(_RowKey(*row[:_KEY_LENGTH]))]
                for row in new_rows:
                    self._remember(_RowKey(*row[:_KEY_LENGTH]))
                if new_rows:
                    return [row[_KEY_LENGTH:] for row in new_rows]
            if cluster_id != self._cluster_id:
                self._reset_seen_rows(database, cluster_id, f"id <= {self._position.id}")
        return []

    def _reset_seen_rows(
        self, database: sqlite3.Connection, cluster_id: bytes, condition: str = "1"
    ) -> _RowKey:
        """Treat only the rows that match `condition` as seen, and return the last row's key."""
        rows = self._select(database, self._key_columns, f"WHERE {condition} ORDER BY id")
        self._cluster_id = cluster_id
        self._recent_keys = {}
        self._horizon_by_cluster = {}
        key = _BEFORE_FIRST_ROW
        for row in rows:
            key = _RowKey(*row)
            self._remember(key)
        return key

    def _rows_after(self, database: sqlite3.Connection, position: _RowKey) -> list[Any]:
        """Return the rows after `position`, first moving back if that row no longer exists."""
        while True:
            # A single query verifies the position and reads the rows, so both use one snapshot.
            rows = self._select_batch(database, position.id)
            if position == _BEFORE_FIRST_ROW:
                return rows
            if rows and rows[0][:_KEY_LENGTH] == position:
                return rows[1:]
            position = self._last_seen_row_before(database, position)
            self._position = position

    def _select_batch(self, database: sqlite3.Connection, first_id: int) -> list[Any]:
        """Return a batch of rows from `first_id` on. That row doesn't count towards the size."""
        sql = (
            f"SELECT {self._key_columns}, {self._columns} FROM {self._table} "  # noqa: S608
            f"WHERE id >= {first_id} ORDER BY id LIMIT {BATCH_SIZE}"
        )
        rows = []
        size = 0
        with closing(database.execute(sql)) as cursor:
            while size < READ_BYTES_MAX and (row := cursor.fetchone()):
                rows.append(row)
                if row[0] != first_id:
                    size += sum(len(value) for value in row if isinstance(value, str | bytes))
        return rows

    def _last_seen_row_before(self, database: sqlite3.Connection, position: _RowKey) -> _RowKey:
        before_id = position.id
        while rows := self._select(
            database,
            self._key_columns,
            f"WHERE id < {before_id} ORDER BY id DESC LIMIT {BATCH_SIZE}",
        ):
            for key in map(_RowKey._make, rows):
                if self._has_seen(key):
                    return key
            before_id = rows[-1][0]
        return _BEFORE_FIRST_ROW

    def _has_seen(self, key: _RowKey) -> bool:
        if key in self._recent_keys:
            return True
        horizon = self._horizon_by_cluster.get(key.cluster_id, _BEFORE_FIRST_ROW)
        return key.id <= horizon.id and key.time_ms <= horizon.time_ms

    def _remember(self, key: _RowKey) -> None:
        self._recent_keys[key] = None
        if len(self._recent_keys) > REMEMBERED_ROWS:
            oldest = next(iter(self._recent_keys))
            del self._recent_keys[oldest]
            horizon = self._horizon_by_cluster.get(oldest.cluster_id, oldest)
            self._horizon_by_cluster[oldest.cluster_id] = oldest._replace(
                id=max(horizon.id, oldest.id), time_ms=max(horizon.time_ms, oldest.time_ms)
            )

    def _select(self, database: sqlite3.Connection, columns: str, clauses: str) -> list[Any]:
        return database.execute(f"SELECT {columns} FROM {self._table} {clauses}").fetchall()  # noqa: S608
