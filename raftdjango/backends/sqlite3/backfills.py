"""Recognises the large UPDATEs and DELETEs of a migration that every node can execute itself.

Millions of changed rows fit into no entry, so such a statement is replicated as SQL, like the
migration's DDL. Only a statement that looks at each row of one table on its own qualifies. Its
effect cannot depend on the order in which a node's query plan visits the rows.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.sql.pinning import PINNED_FUNCTIONS, nondeterminism_reason
from raftdjango.sql.tokenizer import NO_TOKEN, TokenKind, functions_and_collations, tokenize

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.sql.tokenizer import Token

ROWS_MIN = 10_000
"""A statement that changes fewer rows is captured like any other."""
_BEYOND_THE_ROW = frozenset({"SELECT", "VALUES", "FROM", "LIMIT", "RETURNING", "MATCH"})
_BY_ORDER = frozenset(
    {"random", "randomblob", "rand", "uuidv4", "uuidv7", "rowid", "oid", "_rowid_"}
)
"""Random numbers are drawn in the order of the visits, and nodes may number rows differently."""
_COLLATIONS = frozenset({"binary", "nocase", "rtrim"})
_OPERATORS = frozenset({"like", "glob", "regexp"})
"""SQLite calls the functions of these names."""


class _Change(NamedTuple):
    """What the text of a qualifying statement says."""

    table: str
    assigned: frozenset[str]
    calls: frozenset[str]
    """The functions and collations that it may use. These and the columns are in lower case."""
    count_sql: str
    """A query for the number of its rows, up to a limit that is the last parameter."""
    skipped: int
    """How many of the statement's parameters come before its condition."""


def is_backfill(local: LocalTransaction, statement: UserStatement) -> bool:
    """Return whether a migration's write is large, and has the same effect on every node."""
    params, capture, connection = statement.params, local.capture, local.connection
    if statement.many or not isinstance(params, tuple | list | None):
        return False
    change = _parse(statement.driver_sql())
    if change is None or capture.foreign_keys_enabled():
        return False
    spec = local.spec(change.table)
    if spec is None or spec.resolves_conflicts or spec.name.lower() in capture.project.tables:
        return False
    # Whether a unique constraint fails depends on the order of the rows.
    unique = {spec.table.columns[at].lower() for at in spec.unique_columns}
    if (
        unique & change.assigned
        or spec.name in capture.project.uncaptured
        or connection.overrides(change.calls | _COLLATIONS)
        or ("like" in change.calls and connection.is_customised)
    ):
        return False
    found = 0
    with local.trial():
        parameters = (*(params or ())[change.skipped :], ROWS_MIN)
        ((found,),) = connection.rows(change.count_sql, parameters)
    return bool(found >= ROWS_MIN)


@lru_cache(maxsize=256)
def _parse(sql: str) -> _Change | None:
    """Read `UPDATE table SET ... [WHERE ...]` or `DELETE FROM table [WHERE ...]`."""
    tokens = [token for token in tokenize(sql) if token.symbol != ";"]
    match [token.symbol for token in tokens[:3]], tokens:
        case ["UPDATE", _, "SET"], [_, table, *rest]:
            pass
        case ["DELETE", "FROM", _], [_, _, table, *rest] if not rest or rest[0].symbol == "WHERE":
            pass
        case _:
            return None
    names = frozenset(token.unquoted.lower() for token in rest if token.is_identifier)
    if (
        names & _BY_ORDER
        or nondeterminism_reason(sql)
        or not all(map(_stays_in_row, pairwise(rest)))
    ):
        return None
    where = next((at for at, token in enumerate(rest) if token.symbol == "WHERE"), len(rest))
    assigned = _assigned(rest[:where])
    if assigned is None:
        return None
    condition = sql[rest[where].start : rest[-1].end] if rest[where:] else ""
    called = (names & _OPERATORS).union(
        token.unquoted.lower() for token, _ in functions_and_collations(sql)
    )
    return _Change(
        table.unquoted,
        assigned,
        called - PINNED_FUNCTIONS,  # The entry gives these the same time on every node.
        f"SELECT count(*) FROM (SELECT 1 FROM {table.text} {condition} LIMIT ?)",
        sum(token.kind is TokenKind.PARAMETER for token in rest[:where]),
    )


def _stays_in_row(pair: tuple[Token, Token]) -> bool:
    before, token = pair
    names_table = before.symbol == "IN" and token.symbol != "("
    is_numbered = token.kind is TokenKind.PARAMETER and token.text != "?"
    return not (names_table or is_numbered or token.symbol in _BEYOND_THE_ROW)


def _assigned(tokens: list[Token]) -> frozenset[str] | None:
    """Return the columns of a SET clause, or None if it assigns several at once."""
    columns, depth = set(), 0
    for before, token in pairwise([NO_TOKEN, *tokens]):
        if not depth and before.symbol in {"SET", ","}:
            if not token.is_identifier:
                return None
            columns.add(token.unquoted.lower())
        depth += (token.symbol == "(") - (token.symbol == ")")
    return frozenset(columns)
