"""Decides whether SQL is deterministic, meaning that it gives the same result on every node.

The applier on every node evaluates the condition of a large UPDATE or DELETE, as well as the
queries in legacy entries. Given the same rows, the results must not depend on SQLite's query plan,
build options or version. In particular, they must not depend on:

* which of two equal values DISTINCT keeps;
* the order in which floats are added;
* SQL functions defined by the project;
* the row at which an error aborts the query.

Such SQL must not stall the applier either, so it may scan only one table, and only once. The cost
of a join or subquery can vary greatly with the data. Both requirements are enforced by accepting
only SQL that is built from a short allowlist of tokens.

The set of queries that `is_deterministic_query()` accepts is part of the log format. A node stops
applying entries when it reaches a query that it does not accept, so any change to that set requires
a new format version.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING

from raftdjango.formats.sql.tokenizer import NO_TOKEN, Token, TokenKind, tokenize
from raftdjango.formats.sql.values import converts_exactly

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.formats.sql.values import Row

_Clause = tuple[str, list[Token]]
"""A quoted column name and the tokens of its new value. For a condition, see `WHERE_CLAUSE`."""

WHERE_CLAUSE = ""
"""Sentinel that is used instead of a column name to identify the WHERE condition.

Callers rely on this value being falsy.
"""

_POSITION_AFTER_SELECT = 1

SQL_LENGTH_MAX = 64 * 1024
_DIGITS_MAX = 18
_WHITESPACE = " \t\n\v\f\r"


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


ARITHMETIC = _words("+ - *")
_COMPARISONS = _words("< <= > >= = == <> !=")
_ALLOWED_OPERATORS = ARITHMETIC | _COMPARISONS | _words(", . ( )")
_ALLOWED_WORDS = _words(
    """AND AS ASC BETWEEN BY CASE DESC ELSE END FIRST FROM IN IS ISNULL LAST LIMIT NOT NOTNULL NULL
    NULLS OR ORDER SELECT THEN WHEN WHERE"""
)
_FORBIDDEN_WORDS = _words(
    """ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE ATTACH AUTOINCREMENT BEFORE BEGIN CASCADE
    CAST CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE
    CURRENT_TIME CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DETACH DISTINCT DO
    DROP EACH ESCAPE EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FOLLOWING FOR FOREIGN FULL
    GENERATED GLOB GROUP GROUPS HAVING IF IGNORE IMMEDIATE INDEX INDEXED INITIALLY INNER INSERT
    INSTEAD INTERSECT INTO JOIN KEY LEFT LIKE MATCH MATERIALIZED NATURAL NO NOTHING OF OFFSET ON
    OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY RAISE RANGE RECURSIVE REFERENCES
    REGEXP REINDEX RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT ROLLBACK ROW ROWS SAVEPOINT SET
    TABLE TEMP TEMPORARY TIES TO TRANSACTION TRIGGER UNBOUNDED UNION UNIQUE UPDATE USING VACUUM
    VALUES VIEW VIRTUAL WINDOW WITH WITHIN WITHOUT"""
)
"""SQLite keywords that are not on the allowlist. They are allowed as column names if quoted."""
_FORBIDDEN_NAMES = frozenset(
    {
        "rowid",
        "oid",
        "_rowid_",
        "temp",
        "dbstat",
        "bytecode",
        "tables_used",
        "json_each",
        "json_tree",
    }
)
_FORBIDDEN_PREFIXES = ("raftdjango_", "sqlite_", "pragma_")
_ALLOWED_FUNCTIONS = frozenset({"COALESCE", "IFNULL", "NULLIF"})
_WORDS_IN_EXPRESSIONS = (_ALLOWED_WORDS | _ALLOWED_FUNCTIONS) - _words("AS FROM LIMIT ORDER WHERE")
_WORDS_BEFORE_PARENTHESIS = _ALLOWED_FUNCTIONS | _words(
    "AND BETWEEN BY CASE ELSE IN IS NOT OR SELECT THEN WHEN WHERE"
)
_WORDS_AFTER_TABLE = ("WHERE", "ORDER", "LIMIT")


def are_deterministic_parameters(parameters: Row) -> bool:
    """Return whether all SQLite versions convert the given parameters identically."""
    return all(
        type(value) is not float and (type(value) is not str or converts_exactly(value))
        for value in parameters
    )


def is_literal(sql: str) -> bool:
    """Return whether an expression is a single literal, optionally enclosed in parentheses."""
    tokens = list(tokenize(sql))
    while len(tokens) > 2 and (tokens[0].symbol, tokens[-1].symbol) == ("(", ")"):
        tokens = tokens[1:-1]
    if len(tokens) == 2:
        return tokens[0].symbol in {"+", "-"} and tokens[1].kind is TokenKind.NUMBER
    return len(tokens) == 1 and (
        tokens[0].kind in {TokenKind.NUMBER, TokenKind.STRING, TokenKind.BLOB}
        or tokens[0].symbol in {"NULL", "TRUE", "FALSE"}
    )


# Queries in legacy entries -----------------------------------------------------------------------


@lru_cache(maxsize=4096)
def is_deterministic_query(sql: str) -> bool:
    """Return whether a query gives the same result on every node and is safe for the applier."""
    tokens = _allowed_tokens(sql)
    if not tokens or tokens[0].symbol != "SELECT":
        return False
    return _TokenValidator(tokens, allows_arithmetic=False).accepts(_position_after_count(tokens))


@lru_cache(maxsize=1024)
def without_converters(sql: str, column_count: int) -> str:
    """Wrap a query so that it returns raw storage values, bypassing the driver's converters.

    Converters are selected by declared type. A UNION takes its declared types from its first
    SELECT, and the SELECT that is prepended here has none.
    """
    nulls = ", ".join(["NULL"] * column_count)
    return f"SELECT {nulls} WHERE 0 UNION ALL SELECT * FROM ({sql})"


def _position_after_count(tokens: list[Token]) -> int:
    """Return the position of FROM in `SELECT COUNT(...) [AS name] FROM`.

    For any other query, return the position after SELECT. COUNT must be the only result column,
    because SQLite would take the value of any other column from an arbitrary row.
    """
    if len(tokens) < 5 or tokens[1].symbol != "COUNT" or tokens[2].symbol != "(":
        return _POSITION_AFTER_SELECT
    end = 3
    while end < len(tokens) and (tokens[end].is_identifier or tokens[end].symbol in {".", "*"}):
        end += 1
    match [token.symbol for token in tokens[end : end + 4]]:
        case [")", "FROM", *_]:
            return end + 1
        case [")", "AS", _, "FROM"]:
            return end + 3
    return _POSITION_AFTER_SELECT


# UPDATE and DELETE with a condition --------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RowExpression:
    """An expression over the columns of a single row that evaluates identically on every node."""

    start: int
    """The offset at which the expression starts in the SQL text."""
    end: int
    """The offset at which the expression ends in the SQL text, including trailing whitespace."""
    names: frozenset[str]
    """The quoted column and table names in the expression, including their quotes."""
    is_parameter: bool
    """Whether the expression consists of a single parameter."""
    may_convert: bool
    """Whether arithmetic or a column comparison may cause a conversion between text and numbers."""
    has_arithmetic: bool
    """Whether the expression contains `+`, `-` or `*`."""


@lru_cache(maxsize=4096)
def parse_deterministic_change(sql: str) -> tuple[tuple[str, RowExpression], ...] | None:
    """Parse the part of an UPDATE or DELETE statement that follows the table name.

    For example, `SET "a" = ?, "b" = ("b" + ?) WHERE "c" > ?` produces a `(quoted column, value)`
    pair for each assignment, followed by `(WHERE_CLAUSE, condition)`. Both clauses are optional.

    Return None if the statement's effect may depend on anything other than the table's rows. The
    caller must ensure that the effect does not depend on the order in which rows are modified, as
    it can when a unique column is updated.
    """
    is_update = sql.startswith("SET ")
    tokens = _allowed_tokens(sql, len("SET ") if is_update else 0)
    if tokens is None:
        return None
    clauses = _split_clauses(tokens, is_update=is_update)
    if clauses is None:
        return None
    if not all(_is_deterministic_expression(expression) for _, expression in clauses):
        return None
    return tuple((column, _describe_expression(sql, expression)) for column, expression in clauses)


def _split_clauses(tokens: list[Token], *, is_update: bool) -> list[_Clause] | None:
    """Split the tokens into assignments and a condition, or return None if that is not possible."""
    where_position = _find_where(tokens)
    clauses: list[_Clause] = []
    if is_update:
        for assignment in _split_at_commas(tokens[:where_position]):
            if not _is_assignment(assignment):
                return None
            clauses.append((assignment[0].text, assignment[2:]))
    elif where_position > 0:
        return None  # The DELETE has some other clause, such as LIMIT.
    if where_position < len(tokens):
        clauses.append((WHERE_CLAUSE, tokens[where_position + 1 :]))
    return clauses


def _find_where(tokens: list[Token]) -> int:
    """Return the position of the WHERE keyword, or `len(tokens)` if there is none."""
    for position, token in enumerate(tokens):
        if token.symbol == "WHERE":
            return position
    return len(tokens)


def _is_assignment(tokens: list[Token]) -> bool:
    return len(tokens) >= 2 and tokens[0].kind is TokenKind.QUOTED_NAME and tokens[1].symbol == "="


def _split_at_commas(tokens: list[Token]) -> list[list[Token]]:
    """Split a list of tokens at each comma that is not inside parentheses."""
    parts: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        if token.symbol == "(":
            depth += 1
        elif token.symbol == ")":
            depth -= 1
        if depth == 0 and token.symbol == ",":
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


def _is_deterministic_expression(tokens: list[Token]) -> bool:
    words = {token.symbol for token in tokens if token.kind is TokenKind.WORD}
    if not tokens or not words <= _WORDS_IN_EXPRESSIONS:
        return False
    if _has_arithmetic(tokens) and (tokens[0].kind is TokenKind.WORD or "CASE" in words):
        # The result could be a computed number for some rows and a non-computed value for others.
        return False
    query = [*tokenize("SELECT"), *tokens, *tokenize('FROM "t"')]
    return _TokenValidator(query, allows_arithmetic=True).accepts(_POSITION_AFTER_SELECT)


def _describe_expression(sql: str, tokens: list[Token]) -> RowExpression:
    compares_columns = any(
        token.symbol in _COMPARISONS
        and (following.kind is TokenKind.QUOTED_NAME or following.symbol == "(")
        for token, following in pairwise(tokens)
    )
    return RowExpression(
        start=tokens[0].start,
        end=len(sql) - len(sql[tokens[-1].end :].lstrip(_WHITESPACE)),
        names=frozenset(token.text for token in tokens if token.kind is TokenKind.QUOTED_NAME),
        is_parameter=len(tokens) == 1 and tokens[0].kind is TokenKind.PARAMETER,
        may_convert=compares_columns or _has_arithmetic(tokens),
        has_arithmetic=_has_arithmetic(tokens),
    )


def _has_arithmetic(tokens: list[Token]) -> bool:
    return any(token.symbol in ARITHMETIC for token in tokens)


# The allowlist -----------------------------------------------------------------------------------


def _allowed_tokens(sql: str, start: int = 0) -> list[Token] | None:
    """Tokenize `sql`. Return None if it is too long or contains a comment or a forbidden token."""
    if len(sql) > SQL_LENGTH_MAX:
        return None
    tokens = []
    end = start
    for token in _log_format_tokens(sql, start):
        if sql[end : token.start].strip(_WHITESPACE):
            return None
        end = token.end
        if not _is_allowed(token) or (token.symbol == "*" and sql[end : end + 1].isdigit()):
            return None
        tokens.append(token)
    return None if sql[end:].strip(_WHITESPACE) else tokens


def _log_format_tokens(sql: str, start: int) -> Iterator[Token]:
    """Tokenize `sql` by the rules of the log format, which differ from SQLite's in two ways.

    A blob literal is split into the word X and a string, and a vertical tab is always whitespace.
    """
    tokens = tokenize(sql, start)
    while token := next(tokens, None):
        if token.text.startswith(("x'", "X'")):
            yield Token(TokenKind.WORD, token.text[0], token.start, "X")
            tokens = tokenize(sql, token.start + 1)
        elif token.text != "\v":
            yield token


def _is_allowed(token: Token) -> bool:
    kind, text, _, symbol = token
    if kind is TokenKind.WORD:
        return text.isascii() and symbol not in _FORBIDDEN_WORDS and _is_allowed_name(text)
    if kind is TokenKind.QUOTED_NAME:
        return _is_allowed_quoted_name(text)
    if kind is TokenKind.STRING:
        return converts_exactly(text[1:-1])
    if kind is TokenKind.NUMBER:
        return text.isdigit() and len(text) <= _DIGITS_MAX
    return text == "?" or symbol in _ALLOWED_OPERATORS


def _is_allowed_quoted_name(text: str) -> bool:
    name = text[1:-1]
    # SQLite treats a double-quoted name as a string literal if no column has that name, so the name
    # must also be acceptable as a string.
    return text[0] == '"' and name != "" and _is_allowed_name(name) and converts_exactly(name)


def _is_allowed_name(name: str) -> bool:
    name = name.lower()
    return name not in _FORBIDDEN_NAMES and not name.startswith(_FORBIDDEN_PREFIXES)


class _TokenValidator:
    """Checks that each token of a query appears in a position where it is allowed.

    Queries in legacy entries must not use arithmetic, which was added to the allowlist later.
    """

    def __init__(self, tokens: list[Token], *, allows_arithmetic: bool) -> None:
        self._tokens = tokens
        self._allows_arithmetic = allows_arithmetic
        self._parenthesis_depth = 0
        self._table_count = 0
        self._rules_by_symbol: dict[str, Callable[[int], bool]] = {
            "(": self._accepts_opening_parenthesis,
            ")": self._accepts_closing_parenthesis,
            "*": self._accepts_asterisk,
            "+": lambda position: allows_arithmetic,
            "-": lambda position: allows_arithmetic,
            ".": self._accepts_dot,
            "SELECT": lambda position: False,
            "FROM": self._accepts_from,
            "IN": lambda position: self._token_at(position + 1).symbol == "(",
            "LIMIT": self._accepts_limit,
        }

    def accepts(self, start: int) -> bool:
        """Return whether the tokens from `start` onward are valid and read exactly one table."""
        for position in range(start, len(self._tokens)):
            rule = self._rules_by_symbol.get(self._tokens[position].symbol)
            if rule is not None and not rule(position):
                return False
        return not self._parenthesis_depth and self._table_count == 1

    def _token_at(self, position: int) -> Token:
        return self._tokens[position] if position < len(self._tokens) else NO_TOKEN

    def _accepts_opening_parenthesis(self, position: int) -> bool:
        """Accept an opening parenthesis unless it calls a function that is not on the allowlist."""
        self._parenthesis_depth += 1
        previous = self._token_at(position - 1)
        if previous.symbol == "*":
            return self._allows_arithmetic
        if previous.kind is TokenKind.OPERATOR:
            return previous.symbol not in {")", "."}
        return previous.symbol in _WORDS_BEFORE_PARENTHESIS

    def _accepts_closing_parenthesis(self, position: int) -> bool:
        self._parenthesis_depth -= 1
        return self._parenthesis_depth >= 0

    def _accepts_from(self, position: int) -> bool:
        """Accept a FROM clause that names exactly one table, optionally with an alias."""
        self._table_count += 1
        if self._parenthesis_depth or not self._token_at(position + 1).is_identifier:
            return False
        position += 2
        if self._token_at(position).symbol == ".":
            position += 2
        if self._token_at(position).symbol == "AS":
            position += 1
        following = self._token_at(position)
        if following.is_identifier and following.symbol not in _WORDS_AFTER_TABLE:
            following = self._token_at(position + 1)
        return following is NO_TOKEN or following.symbol in _WORDS_AFTER_TABLE

    def _accepts_asterisk(self, position: int) -> bool:
        """Accept `*` as a column wildcard, or as multiplication if arithmetic is allowed."""
        previous = self._token_at(position - 1).symbol
        following = self._token_at(position + 1).symbol
        is_all_columns = previous in {"SELECT", ",", "."} and following in {"FROM", ","}
        return is_all_columns or self._allows_arithmetic

    def _accepts_dot(self, position: int) -> bool:
        following = self._token_at(position + 1)
        return following.is_identifier or following.symbol == "*"

    def _accepts_limit(self, position: int) -> bool:
        """Accept a LIMIT clause only if it has a literal number and is at the end of the query."""
        is_last = self._token_at(position + 2) is NO_TOKEN and not self._parenthesis_depth
        return is_last and self._token_at(position + 1).kind is TokenKind.NUMBER
