"""Detect large UPDATE and DELETE statements in migrations that can be replicated as SQL.

Millions of changed rows do not fit in a log entry, so such a statement is executed on every node,
like the migration's DDL. A statement qualifies only if it processes each row of a single table
independently, so that its effect does not depend on the order in which a node visits the rows.
"""

from __future__ import annotations

from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.pinning import PINNED_FUNCTIONS, nondeterminism_reason
from raftdjango.formats.sql.tokenizer import NO_TOKEN, TokenKind, functions_and_collations, tokenize

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.cursor import UserStatement
    from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
    from raftdjango.formats.sql.tokenizer import Token

ROWS_MIN = 10_000
"""Minimum number of rows for a statement to count as a backfill. Smaller changes are captured."""
_DISQUALIFYING_KEYWORDS = frozenset({"SELECT", "VALUES", "FROM", "LIMIT", "RETURNING", "MATCH"})
_ORDER_DEPENDENT_NAMES = frozenset(
    {"random", "randomblob", "rand", "uuidv4", "uuidv7", "rowid", "oid", "_rowid_"}
)
"""Functions and columns whose value for a given row can differ between nodes.

Random numbers depend on the order in which rows are visited, and nodes may assign different rowids.
"""
_COLLATIONS = frozenset({"binary", "nocase", "rtrim"})
_FUNCTION_OPERATORS = frozenset({"like", "glob", "regexp"})
"""Operators that SQLite implements by calling the function of the same name."""


class _ParsedChange(NamedTuple):
    """A parsed UPDATE or DELETE that processes each row independently."""

    table: str
    assigned_columns: frozenset[str]
    """The lowercase names of the assigned columns."""
    function_names: frozenset[str]
    """The lowercase names of the functions and collations that the statement may use."""
    count_sql: str
    """A query that counts the matching rows, up to a limit given as the last parameter."""
    set_parameter_count: int
    """The number of parameters that precede the WHERE clause."""


def is_backfill(local: LocalTransaction, statement: UserStatement) -> bool:
    """Return whether a write in a migration is large and has the same effect on every node."""
    params = statement.params
    if statement.many or not isinstance(params, tuple | list | None):
        return False
    change = _parse(statement.driver_sql())
    if change is None or local.capture.foreign_keys_enabled():
        return False
    if not _table_qualifies(local, change) or _uses_overridden_functions(local, change):
        return False
    row_count = 0
    with local.ignore_probe_errors():
        where_parameters = (params or ())[change.set_parameter_count :]
        ((row_count,),) = local.connection.rows(change.count_sql, (*where_parameters, ROWS_MIN))
    return bool(row_count >= ROWS_MIN)


def _table_qualifies(local: LocalTransaction, change: _ParsedChange) -> bool:
    spec = local.spec(change.table)
    if spec is None or spec.resolves_conflicts:
        return False
    project = local.capture.project
    if spec.name.lower() in project.tables or spec.name in project.uncaptured:
        return False
    # A unique constraint violation can depend on the order of the rows.
    unique_columns = {spec.table.columns[position].lower() for position in spec.unique_columns}
    return unique_columns.isdisjoint(change.assigned_columns)


def _uses_overridden_functions(local: LocalTransaction, change: _ParsedChange) -> bool:
    """Return whether a function or collation may behave differently here than in the applier."""
    connection = local.connection
    if connection.overrides(change.function_names | _COLLATIONS):
        return True
    return "like" in change.function_names and connection.is_customized


@lru_cache(maxsize=256)
def _parse(sql: str) -> _ParsedChange | None:
    """Parse `UPDATE table SET ... [WHERE ...]` or `DELETE FROM table [WHERE ...]`."""
    parts = _split_at_table(sql)
    if parts is None:
        return None
    table, rest = parts
    names = frozenset(token.unquoted.lower() for token in rest if token.is_identifier)
    if not _is_order_independent(sql, rest, names):
        return None
    set_tokens, where_tokens = _split_at_where(rest)
    assigned_columns = _assigned_columns(set_tokens)
    if assigned_columns is None:
        return None
    condition = sql[where_tokens[0].start : where_tokens[-1].end] if where_tokens else ""
    called_names = (names & _FUNCTION_OPERATORS).union(
        token.unquoted.lower() for token, _ in functions_and_collations(sql)
    )
    return _ParsedChange(
        table=table.unquoted,
        assigned_columns=assigned_columns,
        function_names=called_names
        - PINNED_FUNCTIONS,  # Pinned functions use the entry's time on every node.
        count_sql=f"SELECT count(*) FROM (SELECT 1 FROM {table.text} {condition} LIMIT ?)",
        set_parameter_count=sum(token.kind is TokenKind.PARAMETER for token in set_tokens),
    )


def _split_at_table(sql: str) -> tuple[Token, list[Token]] | None:
    """Return the table name of a simple UPDATE or DELETE, and the tokens that follow it."""
    tokens = [token for token in tokenize(sql) if token.symbol != ";"]
    match [token.symbol for token in tokens[:3]], tokens:
        case ["UPDATE", _, "SET"], [_, table, *rest]:
            return table, rest
        case ["DELETE", "FROM", _], [_, _, table, *rest] if not rest or rest[0].symbol == "WHERE":
            return table, rest
        case _:
            return None


def _split_at_where(tokens: list[Token]) -> tuple[list[Token], list[Token]]:
    for index, token in enumerate(tokens):
        if token.symbol == "WHERE":
            return tokens[:index], tokens[index:]
    return tokens, []


def _is_order_independent(sql: str, tokens: list[Token], names: frozenset[str]) -> bool:
    if names & _ORDER_DEPENDENT_NAMES or nondeterminism_reason(sql):
        return False
    return all(_is_allowed_token(previous, token) for previous, token in pairwise(tokens))


def _is_allowed_token(previous: Token, token: Token) -> bool:
    is_table_name = previous.symbol == "IN" and token.symbol != "("
    is_named_or_numbered = token.kind is TokenKind.PARAMETER and token.text != "?"
    return not (is_table_name or is_named_or_numbered or token.symbol in _DISQUALIFYING_KEYWORDS)


def _assigned_columns(tokens: list[Token]) -> frozenset[str] | None:
    """Return the columns of a SET clause, or None if it uses the `(a, b) = ...` form."""
    columns = set()
    depth = 0
    for previous, token in pairwise([NO_TOKEN, *tokens]):
        if depth == 0 and previous.symbol in {"SET", ","}:
            if not token.is_identifier:
                return None
            columns.add(token.unquoted.lower())
        if token.symbol == "(":
            depth += 1
        elif token.symbol == ")":
            depth -= 1
    return frozenset(columns)
