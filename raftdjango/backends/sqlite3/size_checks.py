"""Reject oversized writes that could exhaust memory before a capture trigger fires.

There are two such cases. First, SQLite makes several copies of a value while storing it, whether
the value is a parameter or the statement computes it. Second, if a table has triggers, SQLite
buffers all rows of an INSERT ... SELECT in a temporary table before it inserts any of them. All
other oversized writes are rejected by `capture/packing.py`.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, contextmanager, suppress
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3.capture.packing import too_large
from raftdjango.exceptions import TransactionTooLarge
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.tokenizer import QUOTED_NAME_PATTERN, tokenize
from raftdjango.utils.transaction_memory import value_bytes_max

if TYPE_CHECKING:
    from collections.abc import Container, Iterator

    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.formats.sql.tokenizer import Token

TEXT_SIZE_RATIO_MAX = 3
"""Maximum ratio between a number's size as text and its encoded size in a log entry."""
_ORM_WRITE = re.compile(rf'UPDATE|DELETE|INSERT INTO {QUOTED_NAME_PATTERN} \([\w", ]*\) VALUES')
"""Matches the start of the writes that Django generates, which are never INSERT ... SELECT."""
_INSERT_ALL_KEYWORDS = (
    ["INSERT"],
    ["REPLACE"],
    ["INSERT", "OR", "REPLACE"],
    ["INSERT", "OR", "ABORT"],
)
"""The forms of INSERT that never skip a row."""


def check_value_sizes(statement: UserStatement, local: LocalTransaction, bytes_max: int) -> None:
    """Raise `TransactionTooLarge` if a single parameter of a write is too large for a log entry."""
    # `parsed.table` is set only for SQL in the form that Django generates. Other statements are
    # rejected later, after they have stored the value locally.
    table = statement.parsed.table
    if not table or statement.parsed.keyword == "DELETE" or type(statement.params) is not tuple:
        return
    for value in statement.params:
        is_too_large = (type(value) is str or type(value) is bytes) and len(value) > bytes_max
        if is_too_large and not _has_value_of_length(local, table, len(value)):
            raise too_large(bytes_max)


def _has_value_of_length(local: LocalTransaction, table: str, length: int) -> bool:
    """Return whether the table already contains a value of at least this length.

    In that case, `save()` may be writing that value back unchanged, which adds nothing to the
    entry.
    """
    spec = local.spec(table)
    if spec is None:
        return False
    conditions = ", ".join(
        f"length(CAST({quote(column)} AS BLOB)) >= ?1" for column in spec.table.columns
    )
    sql = f"SELECT 1 FROM main.{quote(spec.name)} WHERE 1 IN ({conditions}) LIMIT 1"
    return bool(local.connection.rows(sql, (length,)))


@contextmanager
def limiting_values(
    statement: UserStatement, local: LocalTransaction, bytes_max: int
) -> Iterator[None]:
    """Raise `TransactionTooLarge` if the block uses a value that this machine could not capture.

    SQLite checks its length limit before it allocates a value. That matters because Linux kills a
    process that exhausts the memory of its machine or container, instead of failing the allocation.
    """
    connection = local.connection
    limit = max(bytes_max, value_bytes_max())
    previous_limit = connection.getlimit(sqlite3.SQLITE_LIMIT_LENGTH)
    # It must stay possible to delete a row that was stored by a machine with more memory.
    if (
        limit >= previous_limit
        or not statement.is_row_write
        or statement.parsed.keyword == "DELETE"
    ):
        yield
        return
    try:
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, limit)
        yield
    except sqlite3.DataError as error:
        if getattr(error, "sqlite_errorcode", None) != sqlite3.SQLITE_TOOBIG:
            raise
        raise TransactionTooLarge(
            f"The statement uses a value or a row of more than {limit:,} bytes, which is too large "
            "for the memory of this machine. Nothing was written. Use smaller values."
        ) from error
    finally:
        with suppress(sqlite3.ProgrammingError):  # A signal handler may have closed the connection.
            connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, previous_limit)


class _InsertSelect(NamedTuple):
    """A parsed INSERT ... SELECT that inserts every row returned by the query."""

    prefix: str
    """The WITH clause that precedes INSERT, if any."""
    table: str
    query: str


def check_insert_select_size(
    statement: UserStatement, local: LocalTransaction, bytes_max: int
) -> None:
    """Raise `TransactionTooLarge` if the rows of an INSERT ... SELECT far exceed the size limit.

    This executes the query an extra time without storing its rows, and stops at the limit.
    """
    if _ORM_WRITE.match(statement.sql) or statement.many or not statement.is_row_write:
        return
    insert = _parse_insert_select(statement.driver_sql())
    if insert is None or _may_skip_rows(local, insert.table):
        return
    if local.connection.local_function_reason(statement.sql):
        return  # A user-defined function may have side effects, so it must not be called twice.
    with local.ignore_probe_errors():
        local.run(lambda: _measure_query(statement, local, insert, bytes_max))


def _may_skip_rows(local: LocalTransaction, table: str) -> bool:
    """Return whether an ON CONFLICT clause or a trigger on the table could skip inserted rows."""
    spec = local.spec(table)
    if spec is None:
        return True  # Nothing is known about a table that cannot be replicated.
    return spec.resolves_conflicts or spec.name.lower() in local.capture.project.tables


def _measure_query(
    statement: UserStatement, local: LocalTransaction, insert: _InsertSelect, bytes_max: int
) -> None:
    remaining_bytes = TEXT_SIZE_RATIO_MAX * bytes_max
    params = statement.params or ()
    with closing(sqlite3.Cursor(local.connection)) as cursor:
        cursor.execute(f"{insert.prefix} SELECT * FROM ({insert.query}) LIMIT 0", params)
        columns = [f"c{position}" for position in range(len(cursor.description))]
        size = " + ".join(f"ifnull(length(CAST({column} AS BLOB)), 0)" for column in columns)
        sql = (
            f"{insert.prefix} SELECT * FROM (WITH raftdjango_source ({', '.join(columns)})"
            f" AS ({insert.query}) SELECT {size} + {len(columns)} FROM raftdjango_source)"
        )
        for (row_bytes,) in cursor.execute(sql, params):
            remaining_bytes -= row_bytes
            if remaining_bytes < 0:
                raise too_large(bytes_max)


@lru_cache(maxsize=256)
def _parse_insert_select(sql: str) -> _InsertSelect | None:
    """Parse an INSERT ... SELECT. Return None for other statements, or if rows may be skipped."""
    tokens = _top_level_tokens(sql)
    words = [token.symbol for token in tokens]
    # A query with GROUP BY can be slow even if it returns few rows, so avoid executing it twice.
    if "INTO" not in words or "SELECT" not in words or {"CONFLICT", "GROUP"} & set(words):
        return None
    into_index = words.index("INTO")
    insert_start = _find_word(words[:into_index], {"INSERT", "REPLACE"})
    if words[insert_start:into_index] not in _INSERT_ALL_KEYWORDS:
        return None
    table_index = into_index + 1
    if _word_at(words, table_index + 1) == ".":
        table_index += 2  # Skip the schema name.
    query_start = table_index + 1
    if _word_at(words, query_start) == ")":
        query_start += 1  # Skip the column list.
    if _word_at(words, query_start) not in {"SELECT", "WITH"}:
        return None
    query_end = _find_word(words, {"RETURNING", ";"})
    return _InsertSelect(
        prefix=sql[: tokens[insert_start].start],
        table=tokens[table_index].unquoted,
        query=sql[tokens[query_start].start : tokens[query_end - 1].end],
    )


def _top_level_tokens(sql: str) -> list[Token]:
    """Tokenize the SQL, reducing each parenthesized group to its closing parenthesis."""
    tokens = []
    depth = 0
    for token in tokenize(sql):
        if token.symbol == "(":
            depth += 1
        elif token.symbol == ")":
            depth -= 1
        if depth == 0:
            tokens.append(token)
    return tokens


def _find_word(words: list[str], candidates: Container[str]) -> int:
    """Return the index of the first word that is in `candidates`, or `len(words)` if none is."""
    return next((index for index, word in enumerate(words) if word in candidates), len(words))


def _word_at(words: list[str], index: int) -> str | None:
    return words[index] if index < len(words) else None
