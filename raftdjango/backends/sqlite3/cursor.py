"""The cursor that hands every statement to the connection's `Transaction`, and buffers its result.

An unfinished SELECT would pin the snapshot of the whole connection. The connection would then not
see what the applier has written since, not even its own commits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.history import HistoryStep, ResultDigest, StatementAnswer
from raftdjango.backends.sqlite3.parameters import frozen, frozen_sets, positional
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import Kind, parse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection


class UnexecutedResult(NamedTuple):
    """What a cursor reports of a write that this connection has not executed."""

    changed_rows: int
    key: int | None = None
    """The rowid of the last inserted row."""
    names: tuple[str, ...] = ()
    """The names of the columns in RETURNING."""


class UserStatement:
    """One call of `execute()` or `executemany()`, by the project's code or by a replay."""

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
        """Whether it is replicated as its SQL, and not as the rows that it changes."""

    @property
    def is_of_rows(self) -> bool:
        """Whether this is a write whose changed rows are replicated."""
        return self.kind is Kind.WRITE and not self.as_statement

    def run(self) -> None:
        """Execute the statement on the local database."""
        self.cursor.run(self.sql, self.params, many=self.many)

    def driver_sql(self) -> str:
        """Return the SQL with SQLite's placeholders in place of Django's."""
        if self.params is None:
            return self.sql
        names = list(self.params) if isinstance(self.params, Mapping) else None
        return str(self.cursor.convert_query(self.sql, param_names=names))

    def answer(self, error: Exception | None = None) -> StatementAnswer:
        """Return what the execution that has just ended gave, or the error that it raised."""
        cursor = self.cursor
        if error is not None:
            return StatementAnswer(None, error=f"{type(error).__name__}: {error}")
        return StatementAnswer(cursor.result(), cursor.changed_rows, cursor.last_key)

    def step(self, answer: StatementAnswer) -> HistoryStep:
        """Return what the history keeps of this statement."""
        return HistoryStep(self.sql, self.params, self.many, self.as_statement, answer)


class ReplicatedCursor(SQLiteCursorWrapper):
    """Django's SQLite cursor, with buffered results and replicated writes."""

    connection: LockedConnection
    execute_statement: Callable[[UserStatement], None]
    """`Transaction.execute` of the cursor's connection. The wrapper sets it."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.rows: deque[tuple[Any, ...]] | None = None
        self.answer: StatementAnswer | None = None
        """The last statement's answer in the transaction's history; None outside of transactions.
        """
        self._unexecuted: UnexecutedResult | None = None
        """The result of the last statement, if this connection has not executed it."""

    @property
    def rowcount(self) -> int:
        """The number of changed rows. Once the project has read it, a replay must give the same."""
        answer = self.answer
        if answer is None or answer.error:
            return self.changed_rows
        answer.count_seen = True
        return answer.count

    @property
    def lastrowid(self) -> int | None:
        """The last inserted rowid. Once the project has read it, a replay must give the same."""
        answer = self.answer
        if answer is None or answer.error:
            return self.last_key
        answer.key_seen = True
        return answer.key

    @property
    def changed_rows(self) -> int:
        """The value of `rowcount`, without recording that the project has read it."""
        return super().rowcount if self._unexecuted is None else self._unexecuted.changed_rows

    @property
    def last_key(self) -> int | None:
        """The value of `lastrowid`, without recording that the project has read it."""
        key = None if self._unexecuted is None else self._unexecuted.key
        return super().lastrowid if key is None else key

    @property
    def description(self) -> Any:
        """The columns of the result, also for a write that was sent unexecuted."""
        if self._unexecuted is None:
            return super().description
        names = self._unexecuted.names
        return tuple((name, *[None] * 6) for name in names) or None

    def execute(self, query: str, params: Any = None) -> Self:
        """Execute a statement. In autocommit, a write is committed when this returns."""
        self.execute_statement(UserStatement(self, query, frozen(params)))
        return self

    def executemany(self, query: str, param_list: Iterable[Any]) -> Self:
        """Execute a statement once for each set of parameters, as one transaction."""
        self.execute_statement(UserStatement(self, query, frozen_sets(param_list), many=True))
        return self

    def executescript(self, *args: Any) -> Any:
        """Refuse, since the driver commits before it runs a script."""
        raise NotReplicable(
            "Not replicable: executescript() commits on this machine alone. "
            "Execute the statements one by one."
        )

    def run(self, query: str, params: Any, *, many: bool) -> None:
        """Execute on the local database and buffer the result."""
        self.rows = self.answer = self._unexecuted = None
        if many:
            super().executemany(query, params)
        else:
            super().execute(query, params)
        if self.description is not None:
            self.rows = deque(self.fetch_plain(super().fetchall))

    def answer_unexecuted(
        self, answer: UnexecutedResult, rows: Iterable[tuple[Any, ...]] | None = None
    ) -> None:
        """Give the cursor the result of a write that this connection has not executed."""
        self.answer = None
        self.rows = None if rows is None else deque(rows)
        self._unexecuted = answer

    def fetch_plain(self, fetch: Callable[[], list[Any]]) -> list[Any]:
        """Fetch rows as tuples, since a replay could not compare the objects of a row factory."""
        factory, self.row_factory = self.row_factory, None
        try:
            return self.connection.fetch(fetch)
        finally:
            self.row_factory = factory

    def apply_row_factory(self, row: Any) -> Any:
        return row if self.row_factory is None or row is None else self.row_factory(self, row)

    def result(self) -> ResultDigest | None:
        """Return a digest of the last query's rows. Call this before any of them is fetched."""
        return None if self.rows is None else ResultDigest(self.rows)

    def for_entry(self, query: str, params: Any) -> tuple[str, tuple[Any, ...]]:
        """Return the SQL and the values of one execution, with positional placeholders."""
        return positional(query, params, self.convert_query)

    def fetchone(self) -> Any:
        if self.rows is None:
            return super().fetchone()
        return self.apply_row_factory(self.rows.popleft()) if self.rows else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        if self.rows is None:
            return super().fetchmany(self.arraysize if size is None else size)
        count = min(self.arraysize if size is None else size, len(self.rows))
        return [self.apply_row_factory(self.rows.popleft()) for _ in range(count)]

    def fetchall(self) -> list[Any]:
        if self.rows is None:
            return super().fetchall()
        rows = list(
            self.rows if self.row_factory is None else map(self.apply_row_factory, self.rows)
        )
        self.rows.clear()
        return rows

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        row = self.fetchone()
        if row is None:
            raise StopIteration
        return row

    def close(self) -> None:
        self.rows = None
        with self.connection.lock:
            super().close()
