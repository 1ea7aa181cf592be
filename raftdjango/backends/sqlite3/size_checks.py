"""Refuses two kinds of writes that would fill the memory before a capture trigger sees them.

SQLite makes several copies of a value on its way into a table. And if a table has triggers, SQLite
keeps all rows of an INSERT ... SELECT in a temporary table before it inserts the first.
`capture/packing.py` refuses everything else that is too large.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3.capture.packing import too_large
from raftdjango.sql.quoting import quote
from raftdjango.sql.tokenizer import QUOTED_NAME_PATTERN, tokenize

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.sql.tokenizer import Token

TEXT_FACTOR = 3
"""As a text, a number takes at most so many times the bytes that it takes in an entry."""
_WITH_VALUES = re.compile(rf'UPDATE|DELETE|INSERT INTO {QUOTED_NAME_PATTERN} \([\w", ]*\) VALUES')
"""How Django begins its writes, none of which is an INSERT ... SELECT."""
_INSERTING_ALL = (["INSERT"], ["REPLACE"], ["INSERT", "OR", "REPLACE"], ["INSERT", "OR", "ABORT"])


def refuse_huge_value(statement: UserStatement, local: LocalTransaction, bytes_max: int) -> None:
    """Raise `TransactionTooLarge` if a parameter of a write is too large for any entry."""
    # A write in another spelling than Django's is refused once it has stored the value.
    table = statement.parsed.table if statement.parsed.keyword != "DELETE" else ""
    for value in statement.params if table and type(statement.params) is tuple else ():
        is_huge = (type(value) is str or type(value) is bytes) and len(value) > bytes_max
        if is_huge and not _may_be_stored(local, table, len(value)):
            raise too_large(bytes_max)


def _may_be_stored(local: LocalTransaction, table: str, length: int) -> bool:
    """Return whether the table has such a long value, which `save()` may write back unchanged."""
    spec = local.spec(table)
    if spec is None:
        return False
    lengths = ", ".join(f"length(CAST({quote(each)} AS BLOB)) >= ?1" for each in spec.table.columns)
    sql = f"SELECT 1 FROM main.{quote(spec.name)} WHERE 1 IN ({lengths}) LIMIT 1"
    return bool(local.connection.rows(sql, (length,)))


class _InsertSelect(NamedTuple):
    """The parts of an INSERT ... SELECT that stores every row of its query."""

    prefix: str
    """The WITH clause before INSERT, if there is one."""
    table: str
    query: str


def refuse_huge_select(statement: UserStatement, local: LocalTransaction, bytes_max: int) -> None:
    """Raise `TransactionTooLarge` if the rows of an INSERT ... SELECT are far too large.

    This executes the query once more, keeps none of its rows, and stops when they are too many.
    """
    if _WITH_VALUES.match(statement.sql) or statement.many or not statement.is_of_rows:
        return
    insert = _read_insert_select(statement.driver_sql())
    spec = insert and local.spec(insert.table)
    if (
        not insert
        or not spec
        or spec.resolves_conflicts  # This and a trigger may ignore rows.
        or spec.name.lower() in local.capture.project.tables
        or local.connection.only_here(statement.sql)  # The project's function may count its calls.
    ):
        return

    def measure() -> None:
        left, params = TEXT_FACTOR * bytes_max, statement.params or ()
        with closing(sqlite3.Cursor(local.connection)) as cursor:
            cursor.execute(f"{insert.prefix} SELECT * FROM ({insert.query}) LIMIT 0", params)
            columns = [f"c{at}" for at in range(len(cursor.description))]
            size = " + ".join(f"ifnull(length(CAST({each} AS BLOB)), 0)" for each in columns)
            sql = (
                f"{insert.prefix} SELECT * FROM (WITH raftdjango_source ({', '.join(columns)})"
                f" AS ({insert.query}) SELECT {size} + {len(columns)} FROM raftdjango_source)"
            )
            for (row_bytes,) in cursor.execute(sql, params):
                if (left := left - row_bytes) < 0:
                    raise too_large(bytes_max)

    with local.trial():
        local.run(measure)


@lru_cache(maxsize=256)
def _read_insert_select(sql: str) -> _InsertSelect | None:
    """Return the statement's parts, or None if it is of another kind or may ignore rows."""
    outer: list[Token] = []  # Of each part in parentheses, this gets only the closing one.
    depth = 0
    for token in tokenize(sql):
        depth += (token.symbol == "(") - (token.symbol == ")")
        if depth == 0:
            outer.append(token)
    words = [token.symbol for token in outer]
    # A query with GROUP BY may take long for few rows, so it is not executed twice.
    if "INTO" not in words or "SELECT" not in words or {"CONFLICT", "GROUP"} & set(words):
        return None
    into = words.index("INTO")
    verb = next((at for at in range(into) if words[at] in {"INSERT", "REPLACE"}), into)
    name = into + (3 if words[into + 2 : into + 3] == ["."] else 1)
    first = name + 1 + (words[name + 1 : name + 2] == [")"])
    if words[verb:into] not in _INSERTING_ALL or not {"SELECT", "WITH"} & {*words[first:][:1]}:
        return None
    end = next((at for at, word in enumerate(words) if word in {"RETURNING", ";"}), len(words))
    query = sql[outer[first].start : outer[end - 1].end]
    return _InsertSelect(sql[: outer[verb].start], outer[name].unquoted, query)
