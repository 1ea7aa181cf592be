"""A cursor that passes every statement to the connection's `Transaction` and buffers the result.

Buffering is necessary because a partially read SELECT keeps the whole connection on its snapshot.
The connection would then see none of the applier's later writes, not even the transactions that the
connection itself had committed.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.history import HistoryStep, ResultDigest, StatementResult
from raftdjango.backends.sqlite3.last_write import UNKNOWN
from raftdjango.backends.sqlite3.parameters import copy_param_sets, copy_params
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.classify import StatementKind, parse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection

    Rows = Iterable[tuple[Any, ...]]

BATCH_ROWS = 10_000
"""Number of rows to fetch at a time from a result that may not fit in memory."""


class BlindResult(NamedTuple):
    """The values that a cursor reports for a blind write in place of a local result."""

    changed_rows: int
    lastrowid: int | None = None
    """The rowid of the last inserted row."""
    column_names: tuple[str, ...] = ()
    """The column names in the RETURNING clause."""


class UserStatement:
    """A call to `execute()` or `executemany()`, made by the application or by a replay."""

    __slots__ = ("as_statement", "cursor", "kind", "many", "params", "parsed", "sql")

    def __init__(
        self,
        cursor: ReplicatedCursor,
        sql: str,
        params: Any,
        *,
        many: bool = False,
        as_statement: bool = False,
    ) -> None:
        self.cursor = cursor
        self.sql = sql
        self.params = params
        self.many = many
        self.parsed = parse(sql)
        self.kind = self.parsed.kind
        self.as_statement = as_statement
        """Whether the statement is replicated as SQL rather than as the rows that it changes."""

    @property
    def is_row_write(self) -> bool:
        """Whether this is a write that is replicated as the rows that it changes."""
        return self.kind is StatementKind.WRITE and not self.as_statement

    @property
    def is_insert(self) -> bool:
        return self.parsed.keyword in {"INSERT", "REPLACE"}

    def run(self) -> None:
        """Execute the statement on the local database."""
        connection = self.cursor.local_connection
        connection.last_write.prepare_for(connection, self.sql)
        execute = partial(self.cursor.run, self.sql, self.params, many=self.many)
        if self.kind is StatementKind.WRITE or self.kind is StatementKind.SEQUENCE:
            connection.last_write.run_write(connection, execute, is_insert=self.is_insert)
        else:
            execute()

    def driver_sql(self) -> str:
        """Return the SQL with Django's placeholders converted to SQLite's syntax."""
        if self.params is None:
            return self.sql
        names = list(self.params) if isinstance(self.params, Mapping) else None
        return str(self.cursor.convert_query(self.sql, param_names=names))

    def step(self, result: StatementResult) -> HistoryStep:
        """Return the history step that records this statement and its result."""
        return HistoryStep(self.sql, self.params, self.many, self.as_statement, result)


class ReplicatedCursor(SQLiteCursorWrapper):
    """Extends Django's SQLite cursor with buffered results and replicated writes."""

    execute_statement: Callable[[UserStatement], None]
    """The connection's `Transaction.execute` method. The database wrapper sets this attribute."""
    recorded_result: StatementResult | None = None
    """The last statement's result in the transaction's history, or None outside a transaction."""
    _rows: Rows | None = None
    """The rows from the last statement's result that have not been fetched yet."""
    _blind_result: BlindResult | None = None
    """The result of the last statement, if that statement was a blind write."""

    @property
    def local_connection(self) -> LockedConnection:
        """The real connection, which a subclass may hide behind a proxy in `connection`."""
        return super().connection  # type: ignore[return-value]

    def last_result(self, error: Exception | None = None) -> StatementResult:
        """Return the result of the last statement. Call this before any rows are fetched."""
        if error is not None:
            return StatementResult(None, error=f"{type(error).__name__}: {error}")
        return StatementResult(self._digest(), *self._rowcount_and_lastrowid())

    def _digest(self) -> ResultDigest | None:
        return None if self._rows is None else ResultDigest(self._rows)

    def _rowcount_and_lastrowid(self) -> tuple[int, int | None]:
        if self._blind_result is None:
            return super().rowcount, super().lastrowid
        rowcount, lastrowid, _ = self._blind_result
        if lastrowid is None:
            lastrowid = super().lastrowid
        return rowcount, lastrowid

    @property
    def has_empty_result(self) -> bool:
        """Whether the last statement was a query without rows. Read this before fetching."""
        return self._rows == []

    @property
    def rowcount(self) -> int:
        """The changed row count. If the application reads this value, a replay must match it."""
        result = self.recorded_result
        if result is None or result.error:
            rowcount, _ = self._rowcount_and_lastrowid()
            return rowcount
        result.rowcount_was_read = True
        return result.rowcount

    @property
    def lastrowid(self) -> int | None:
        """The last inserted rowid. If the application reads this value, a replay must match it."""
        result = self.recorded_result
        if result is None or result.error:
            _, lastrowid = self._rowcount_and_lastrowid()
            return lastrowid
        result.lastrowid_was_read = True
        return result.lastrowid

    @property
    def description(self) -> Any:
        """The DB-API description of the result columns. For blind writes, it is emulated."""
        if self._blind_result is None:
            return super().description
        names = self._blind_result.column_names
        if not names:
            return None
        return tuple((name, None, None, None, None, None, None) for name in names)

    def execute(self, query: str, params: Any = None) -> Self:
        """Execute a statement. In autocommit mode, a write is committed before this returns."""
        self.execute_statement(UserStatement(self, query, copy_params(params)))
        return self

    def executemany(self, query: str, param_list: Iterable[Any]) -> Self:
        """Execute a statement once for each set of parameters, in a single transaction."""
        self.execute_statement(UserStatement(self, query, copy_param_sets(param_list), many=True))
        return self

    def executescript(self, *args: Any) -> Any:
        """Raise `NotReplicable`, because `sqlite3` commits before it runs a script."""
        raise NotReplicable(
            "executescript() is not supported on a replicated database, because it would commit "
            "on this machine only. Execute the statements one at a time."
        )

    def run(self, query: str, params: Any, *, many: bool) -> None:
        """Execute a statement on the local database and buffer the result."""
        self._rows = None
        self.recorded_result = None
        self._blind_result = None
        if many:
            super().executemany(query, params)
        else:
            super().execute(query, params)
        if super().description is not None:
            self._rows = self._buffer()

    def _buffer(self) -> Rows:
        """Fetch and return all rows of the query that was just executed."""
        return self._fetch(super().fetchall)

    def _batches(self) -> Iterator[list[Any]]:
        return iter(partial(self._fetch, partial(super().fetchmany, BATCH_ROWS)), [])

    def _fetch(self, fetch: Callable[[], list[Any]]) -> list[Any]:
        """Fetch rows as tuples, because a replay cannot compare objects from a row factory."""
        factory = self.row_factory
        self.row_factory = None
        try:
            return self.local_connection.fetch(fetch)
        finally:
            self.row_factory = factory

    def set_blind_result(
        self, result: BlindResult, rows: Rows | None = None, *, is_insert: bool = False
    ) -> None:
        """Set the cursor's result for a blind write, as if the cursor had executed the write."""
        self._rows = rows
        self.recorded_result = None
        self._blind_result = result
        last_write = self.local_connection.last_write
        if result.changed_rows >= 0:
            last_write.changes = result.changed_rows
        if is_insert:
            last_write.rowid = UNKNOWN if result.lastrowid is None else result.lastrowid

    def _remaining_rows(self) -> Iterator[Any]:
        if self._rows is None:
            # Delegate to `sqlite3`, which raises an error if the cursor is closed.
            return iter(super().fetchone, None)
        rows = iter(self._rows)
        self._rows = rows
        factory: Any = self.row_factory
        return rows if factory is None else map(partial(factory, self), rows)

    def fetchone(self) -> Any:
        return next(self._remaining_rows(), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        if size is None:
            size = self.arraysize
        return list(islice(self._remaining_rows(), max(0, size)))

    def fetchall(self) -> list[Any]:
        return list(self._remaining_rows())

    def __next__(self) -> Any:
        return next(self._remaining_rows())

    def close(self) -> None:
        self._rows = None
        with self.local_connection.lock:
            super().close()
