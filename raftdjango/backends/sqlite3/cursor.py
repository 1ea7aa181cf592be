"""Cursors: every statement goes through the connection's `Transaction`, every result is read to its end.

An unfinished SELECT would pin the snapshot of its whole connection: rows that the applier wrote since,
one's own included, would not be seen.
"""

from __future__ import annotations

import sqlite3
from collections import deque
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends.sqlite3.base import SQLiteCursorWrapper

from raftdjango.backends.sqlite3.history import Answer, Result, Step
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.classify import Kind, classify

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from typing import Self

    from raftdjango.backends.sqlite3.connection import LockedConnection

_STORED = frozenset({type(None), int, float, str, bytes})


class Unexecuted(NamedTuple):
    """What a cursor tells of a write that has not been executed, its rows aside."""

    changed_rows: int
    key: int | None = None
    """The last one that was inserted."""
    names: tuple[str, ...] = ()
    """Of the columns that it returns."""


class UserStatement:
    """One call of a cursor."""

    __slots__ = ("as_statement", "cursor", "has_waited", "kind", "many", "params", "sql")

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
        self.kind = classify(sql)
        self.has_waited = False
        """Whether it has waited for locked rows.  It does so once, or queue workers would starve it."""
        self.as_statement = as_statement
        """Whether its rows travel as the statement that writes them."""

    @property
    def is_of_rows(self) -> bool:
        """Whether it writes rows that travel as such."""
        return self.kind is Kind.WRITE and not self.as_statement

    def run(self) -> None:
        """On the local database."""
        self.cursor.run(self.sql, self.params, many=self.many)

    def driver_sql(self) -> str:
        """The statement as SQLite gets it."""
        if self.params is None:
            return self.sql
        names = list(self.params) if isinstance(self.params, Mapping) else None
        return str(self.cursor.convert_query(self.sql, param_names=names))

    def answer(self, error: Exception | None = None) -> Answer:
        """What it has just come to."""
        cursor = self.cursor
        if error is not None:
            return Answer(None, error=f"{type(error).__name__}: {error}")
        return Answer(cursor.result(), cursor.changed_rows, cursor.last_key)

    def step(self, answer: Answer) -> Step:
        """Return what the history keeps of this statement."""
        return Step(self.sql, self.params, self.many, self.as_statement, answer)


class ReplicatedCursor(SQLiteCursorWrapper):
    """Django's SQLite cursor, buffered, whose writes are replicated."""

    connection: LockedConnection
    execute_statement: Callable[[UserStatement], None]
    """`Transaction.execute` of the cursor's connection. The wrapper sets it."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.rows: deque[tuple[Any, ...]] | None = None
        self.answer: Answer | None = None
        """What a block remembers of the last statement."""
        self._unexecuted: Unexecuted | None = None
        """What there is to tell of a statement that was not executed here."""

    @property
    def rowcount(self) -> int:
        """As the driver's; a block remembers that its code has asked for it."""
        answer = self.answer
        if answer is None or answer.error:
            return self.changed_rows
        answer.count_seen = True
        return answer.count

    @property
    def lastrowid(self) -> int | None:
        """As the driver's, likewise."""
        answer = self.answer
        if answer is None or answer.error:
            return self.last_key
        answer.key_seen = True
        return answer.key

    @property
    def changed_rows(self) -> int:
        """How many rows the last statement has changed; -1 for none that does."""
        return super().rowcount if self._unexecuted is None else self._unexecuted.changed_rows

    @property
    def last_key(self) -> int | None:
        """The rowid of the row inserted last."""
        key = None if self._unexecuted is None else self._unexecuted.key
        return super().lastrowid if key is None else key

    @property
    def description(self) -> Any:
        """As the driver's."""
        if self._unexecuted is None:
            return super().description
        names = self._unexecuted.names
        return tuple((name, *[None] * 6) for name in names) or None

    def execute(self, query: str, params: Any = None) -> Self:
        """Execute a statement; a write in autocommit is committed by the cluster when it returns."""
        # It may have to run again later, when its code has changed what it gave.
        self.execute_statement(UserStatement(self, query, kept(params)))
        return self

    def executemany(self, query: str, param_list: Iterable[Any]) -> Self:
        """Execute a statement once for each set of parameters, as one transaction."""
        # It may have to run more than once, so a generator will not do.
        self.execute_statement(UserStatement(self, query, list(map(kept, param_list)), many=True))
        return self

    def executescript(self, *args: Any) -> Any:
        """Refused: the driver commits before it."""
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
        self, answer: Unexecuted, rows: Iterable[tuple[Any, ...]] | None = None
    ) -> None:
        """Give what a write that was not executed here would have given."""
        self.answer = None
        self.rows = None if rows is None else deque(rows)
        self._unexecuted = answer

    def fetch_plain(self, fetch: Callable[[], list[Any]]) -> list[Any]:
        """Rows as tuples: those of a factory might never equal those that are read again."""
        factory, self.row_factory = self.row_factory, None
        try:
            return self.connection.fetch(fetch)
        finally:
            self.row_factory = factory

    def made(self, row: Any) -> Any:
        """The row as the application wants it."""
        return row if self.row_factory is None or row is None else self.row_factory(self, row)

    def result(self) -> Result | None:
        """Names what the last query gave; call it before fetching."""
        return None if self.rows is None else Result(self.rows)

    def driver_sql(self, query: str, params: Any) -> str:
        """The statement as SQLite gets it, with positional parameters."""
        if params is None:
            return query
        if isinstance(params, Mapping):
            raise NotReplicable(
                "Not replicable: a statement that travels as such takes positional parameters."
            )
        return str(self.convert_query(query))

    def fetchone(self) -> Any:
        """The next row, or None."""
        if self.rows is None:
            return super().fetchone()
        return self.made(self.rows.popleft()) if self.rows else None

    def fetchmany(self, size: int | None = None) -> list[Any]:
        """The next rows, `arraysize` of them if not said."""
        if self.rows is None:
            return super().fetchmany(self.arraysize if size is None else size)
        count = min(self.arraysize if size is None else size, len(self.rows))
        return [self.made(self.rows.popleft()) for _ in range(count)]

    def fetchall(self) -> list[Any]:
        """All rows that are left."""
        if self.rows is None:
            return super().fetchall()
        rows = list(self.rows if self.row_factory is None else map(self.made, self.rows))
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
        """Drop the buffer too."""
        self.rows = None
        with self.connection.lock:
            super().close()


def kept(params: Any) -> Any:
    """A statement's parameters, which stay so whatever its code makes of them later."""
    if isinstance(params, dict):
        return dict(zip(params, kept(tuple(params.values())), strict=True))
    if isinstance(params, (list, tuple)):
        if _STORED.issuperset(map(type, params)):
            return tuple(params)
        return storage_parameters(params)
    return params


def storage_parameters(params: Sequence[Any] | None) -> tuple[Any, ...]:
    """Parameters as storage classes, by the driver's own adapters."""
    return tuple([each if type(each) in _STORED else _adapt(each) for each in params or ()])


def _adapt(value: Any) -> Any:
    value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    if type(value) is bool:
        return int(value)
    return bytes(value) if isinstance(value, (bytearray, memoryview)) else value
