"""The cursor that hands every statement to the connection's `Transaction`, and buffers its result.

An unfinished SELECT would pin the snapshot of the whole connection. The connection would then not
see what the applier has written since, not even its own commits.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.history import HistoryStep, ResultDigest, StatementAnswer
from raftdjango.backends.sqlite3.parameters import frozen, frozen_sets
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import Kind, parse

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator
    from typing import Self

    Rows = Iterable[tuple[Any, ...]]

BATCH_ROWS = 10_000
"""So many rows are fetched at once where the result need not fit into memory."""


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

    def step(self, answer: StatementAnswer) -> HistoryStep:
        """Return what the history keeps of this statement."""
        return HistoryStep(self.sql, self.params, self.many, self.as_statement, answer)


class ReplicatedCursor(SQLiteCursorWrapper):
    """Django's SQLite cursor, with buffered results and replicated writes."""

    execute_statement: Callable[[UserStatement], None]
    """`Transaction.execute` of the cursor's connection. The wrapper sets it."""
    answer: StatementAnswer | None = None
    """The last statement's answer in the transaction's history; None outside of transactions."""
    _rows: Rows | None = None
    """The rows of the last statement that the project's code has yet to fetch."""
    _unexecuted: UnexecutedResult | None = None
    """The result of the last statement, if this connection has not executed it."""

    def last_answer(self, error: Exception | None = None) -> StatementAnswer:
        """Return what the execution that has just ended gave, before any row is fetched."""
        if error is not None:
            return StatementAnswer(None, error=f"{type(error).__name__}: {error}")
        return StatementAnswer(self._digest(), *self._count_and_key())

    def _digest(self) -> ResultDigest | None:
        return None if self._rows is None else ResultDigest(self._rows)

    def _count_and_key(self) -> tuple[int, int | None]:
        count, key, _ = self._unexecuted or (super().rowcount, None, ())
        return count, super().lastrowid if key is None else key

    @property
    def rowcount(self) -> int:
        """The number of changed rows. Once the project has read it, a replay must give the same."""
        answer = self.answer
        if answer is None or answer.error:
            return self._count_and_key()[0]
        answer.count_seen = True
        return answer.count

    @property
    def lastrowid(self) -> int | None:
        """The last inserted rowid. Once the project has read it, a replay must give the same."""
        answer = self.answer
        if answer is None or answer.error:
            return self._count_and_key()[1]
        answer.key_seen = True
        return answer.key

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
        self._rows = self.answer = self._unexecuted = None
        if many:
            super().executemany(query, params)
        else:
            super().execute(query, params)
        if super().description is not None:
            self._rows = self._buffer()

    def _buffer(self) -> Rows:
        """Return the rows of the query that has just been executed."""
        return self._fetch(super().fetchall)

    def _batches(self) -> Iterator[list[Any]]:
        return iter(partial(self._fetch, partial(super().fetchmany, BATCH_ROWS)), [])

    def _fetch(self, fetch: Callable[[], list[Any]]) -> list[Any]:
        """Fetch rows as tuples, since a replay could not compare the objects of a row factory."""
        factory, self.row_factory = self.row_factory, None
        try:
            return super().connection.fetch(fetch)  # type: ignore[attr-defined,no-any-return]
        finally:
            self.row_factory = factory

    def answer_unexecuted(self, result: UnexecutedResult, rows: Rows | None = None) -> None:
        """Give the cursor the result of a write that this connection has not executed."""
        self._rows, self.answer, self._unexecuted = rows, None, result

    def _unread(self) -> Iterator[Any]:
        if self._rows is None:
            return iter(super().fetchone, None)  # The driver knows whether the cursor is closed.
        self._rows = rows = iter(self._rows)
        factory: Any = self.row_factory
        return rows if factory is None else map(partial(factory, self), rows)

    def fetchone(self) -> Any:
        return next(self._unread(), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self._unread(), max(0, self.arraysize if size is None else size)))

    def fetchall(self) -> list[Any]:
        return list(self._unread())

    def __next__(self) -> Any:
        return next(self._unread())

    def close(self) -> None:
        self._rows = None
        with super().connection.lock:  # type: ignore[attr-defined]
            super().close()
