"""Recognises SQL that gives the same result on every node whose table has the same rows.

Every node's applier evaluates the condition of a large UPDATE or DELETE, and the queries in legacy
entries. Their results must therefore not depend on SQLite's query plan, build or version: on which
of two equal values DISTINCT keeps, on the order in which floats are added, on the project's own
functions, or on the row at which an error ends the query. Nor may they hold up the applier, so they
read one table at most once: a join or subquery can take far longer on other rows. Only SQL that is
built from a short allowlist passes.

What `is_repeatable()` accepts is part of the log's format. A node stops at an entry with a query
that it does not accept, so a release that accepts more or less needs a new format version.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from itertools import pairwise
from typing import TYPE_CHECKING

from raftdjango.sql.tokenizer import NO_TOKEN, Token, TokenKind, tokenize
from raftdjango.sql.values import converts_exactly

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.sql.values import Row

SQL_LENGTH_MAX = 64 * 1024
_DIGITS_MAX = 18
_WHITE_SPACE = " \t\n\v\f\r"


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


ARITHMETIC = _words("+ - *")
_COMPARISONS = _words("< <= > >= = == <> !=")
_ALLOWED_OPERATORS = ARITHMETIC | _COMPARISONS | _words(", . ( )")
_ALLOWED_WORDS = _words(
    """AND AS ASC BETWEEN BY CASE DESC ELSE END FIRST FROM IN IS ISNULL LAST LIMIT NOT NOTNULL NULL
    NULLS OR ORDER SELECT THEN WHEN WHERE"""
)
_REFUSED_WORDS = _words(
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
"""All of SQLite's other keywords. A column with such a name passes if it is quoted."""
_REFUSED_NAMES = frozenset(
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
_REFUSED_PREFIXES = ("raftdjango_", "sqlite_", "pragma_")
_FUNCTIONS = frozenset({"COALESCE", "IFNULL", "NULLIF"})
_WORDS_IN_EXPRESSIONS = (_ALLOWED_WORDS | _FUNCTIONS) - _words("AS FROM LIMIT ORDER WHERE")
_BEFORE_PARENTHESIS = _FUNCTIONS | _words(
    "AND BETWEEN BY CASE ELSE IN IS NOT OR SELECT THEN WHEN WHERE"
)
_AFTER_TABLE = ("WHERE", "ORDER", "LIMIT")


def are_repeatable_parameters(parameters: Row) -> bool:
    """Return whether all versions of SQLite convert these parameters in the same way."""
    return all(
        type(value) is not float and (type(value) is not str or converts_exactly(value))
        for value in parameters
    )


def is_literal(sql: str) -> bool:
    """Return whether the expression is a single literal, which may be in parentheses."""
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
def is_repeatable(sql: str) -> bool:
    """Return whether every node may execute the query again."""
    tokens = _allowed_tokens(sql)
    if not tokens or tokens[0].symbol != "SELECT":
        return False
    return _Grammar(tokens, allows_arithmetic=False).accepts(_after_count(tokens))


@lru_cache(maxsize=1024)
def storage_sql(sql: str, columns: int) -> str:
    """Wrap a query so that it returns storage values even if the connection has converters.

    The columns of a UNION have the declared types of its first part, which here has none.
    """
    nothing = ", ".join(["NULL"] * columns)
    return f"SELECT {nothing} WHERE 0 UNION ALL SELECT * FROM ({sql})"


def _after_count(tokens: list[Token]) -> int:
    """Return the position of FROM in `SELECT COUNT(...) [AS name] FROM`, or 1 for other queries.

    COUNT must be alone, because a column beside an aggregate would come from an arbitrary row.
    """
    if len(tokens) < 5 or tokens[1].symbol != "COUNT" or tokens[2].symbol != "(":
        return 1
    end = 3
    while end < len(tokens) and (tokens[end].is_identifier or tokens[end].symbol in {".", "*"}):
        end += 1
    match [token.symbol for token in tokens[end : end + 4]]:
        case [")", "FROM", *_]:
            return end + 1
        case [")", "AS", _, "FROM"]:
            return end + 3
    return 1


# UPDATE and DELETE with a condition --------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class RowExpression:
    """An expression over the columns of one row that has the same value on every node."""

    start: int
    end: int
    """The offsets of the expression in the SQL text, including the white space after it."""
    names: frozenset[str]
    """The quoted names in the expression, with their quotes. They name columns or the table."""
    is_parameter: bool
    """Whether the expression is nothing but one parameter."""
    may_convert: bool
    """Whether it has arithmetic or compares columns, which may convert between text and number."""
    has_arithmetic: bool
    """Whether it has `+`, `-` or `*`."""


@lru_cache(maxsize=4096)
def repeatable_change(sql: str) -> tuple[tuple[str, RowExpression], ...] | None:
    """Parse what follows the table's name in an UPDATE or DELETE.

    For `SET "a" = ?, "b" = ("b" + ?) WHERE "c" > ?`, return each quoted column with its new value,
    and then "" with the condition. The SET clause and the WHERE clause are both optional.

    Return None if the effect may depend on more than the rows of the table. The caller must rule
    out that it depends on the order in which rows are changed, as it does for unique columns.
    """
    is_update = sql.startswith("SET ")
    tokens = _allowed_tokens(sql, len("SET ") if is_update else 0)
    if tokens is None:
        return None
    where = next((at for at, token in enumerate(tokens) if token.symbol == "WHERE"), len(tokens))
    if where and not is_update:
        return None  # This is the LIMIT of a DELETE, for example.
    clauses = []
    for assignment in _split_at_commas(tokens[:where]) if is_update else ():
        if len(assignment) < 2:
            return None
        column, operator, *value = assignment
        if column.kind is not TokenKind.QUOTED_NAME or operator.symbol != "=":
            return None
        clauses.append((column.text, value))
    if where < len(tokens):
        clauses.append(("", tokens[where + 1 :]))
    if not all(_is_repeatable_expression(value) for _, value in clauses):
        return None
    return tuple((column, _describe(sql, value)) for column, value in clauses)


def _split_at_commas(tokens: list[Token]) -> list[list[Token]]:
    """Split the tokens at the commas that are outside parentheses."""
    parts: list[list[Token]] = [[]]
    depth = 0
    for token in tokens:
        depth += (token.symbol == "(") - (token.symbol == ")")
        if depth == 0 and token.symbol == ",":
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


def _is_repeatable_expression(tokens: list[Token]) -> bool:
    words = {token.symbol for token in tokens if token.kind is TokenKind.WORD}
    if not tokens or not words <= _WORDS_IN_EXPRESSIONS:
        return False
    if _has_arithmetic(tokens) and (tokens[0].kind is TokenKind.WORD or "CASE" in words):
        return False  # Only some of the possible results would be calculated numbers.
    query = [*tokenize("SELECT"), *tokens, *tokenize('FROM "t"')]
    return _Grammar(query, allows_arithmetic=True).accepts(1)


def _describe(sql: str, tokens: list[Token]) -> RowExpression:
    compares_columns = any(
        token.symbol in _COMPARISONS
        and (following.kind is TokenKind.QUOTED_NAME or following.symbol == "(")
        for token, following in pairwise(tokens)
    )
    return RowExpression(
        start=tokens[0].start,
        end=len(sql) - len(sql[tokens[-1].end :].lstrip(_WHITE_SPACE)),
        names=frozenset(token.text for token in tokens if token.kind is TokenKind.QUOTED_NAME),
        is_parameter=len(tokens) == 1 and tokens[0].kind is TokenKind.PARAMETER,
        may_convert=compares_columns or _has_arithmetic(tokens),
        has_arithmetic=_has_arithmetic(tokens),
    )


def _has_arithmetic(tokens: list[Token]) -> bool:
    return any(token.symbol in ARITHMETIC for token in tokens)


# The allowlist -----------------------------------------------------------------------------------


def _allowed_tokens(sql: str, start: int = 0) -> list[Token] | None:
    """Return the tokens of `sql`, or None if it has a comment or a token that is not allowed."""
    if len(sql) > SQL_LENGTH_MAX:
        return None
    tokens, end = [], start
    for token in _format_tokens(sql, start):
        if sql[end : token.start].strip(_WHITE_SPACE):
            return None
        end = token.end
        if not _is_allowed(token) or (token.symbol == "*" and sql[end : end + 1].isdigit()):
            return None
        tokens.append(token)
    return None if sql[end:].strip(_WHITE_SPACE) else tokens


def _format_tokens(sql: str, start: int) -> Iterator[Token]:
    """Yield the tokens as the log's format defines them, which differs from SQLite in two ways.

    A blob literal is the word X and a string, and a vertical tab is always white space.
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
        return text.isascii() and symbol not in _REFUSED_WORDS and _is_allowed_name(text)
    if kind is TokenKind.QUOTED_NAME:
        # SQLite reads a name in double quotes as a string if no column has that name.
        name = text[1:-1]
        return text[0] == '"' and name != "" and _is_allowed_name(name) and converts_exactly(name)
    if kind is TokenKind.STRING:
        return converts_exactly(text[1:-1])
    if kind is TokenKind.NUMBER:
        return text.isdigit() and len(text) <= _DIGITS_MAX
    return text == "?" or symbol in _ALLOWED_OPERATORS


def _is_allowed_name(name: str) -> bool:
    name = name.lower()
    return name not in _REFUSED_NAMES and not name.startswith(_REFUSED_PREFIXES)


class _Grammar:
    """Checks that each token of a query stands in a position where it is allowed.

    The queries in legacy entries must not have arithmetic, which joined the allowlist later.
    """

    def __init__(self, tokens: list[Token], *, allows_arithmetic: bool) -> None:
        self._tokens = tokens
        self._allows_arithmetic = allows_arithmetic
        self._open_parentheses = 0
        self._tables = 0
        self._rules: dict[str, Callable[[int], bool]] = {
            "(": self._open,
            ")": self._close,
            "*": self._star,
            "+": lambda position: allows_arithmetic,
            "-": lambda position: allows_arithmetic,
            ".": self._dot,
            "SELECT": lambda position: False,
            "FROM": self._from,
            "IN": lambda position: self._at(position + 1).symbol == "(",
            "LIMIT": self._limit,
        }

    def accepts(self, start: int) -> bool:
        """Return whether the tokens from position `start` on are allowed and read one table."""
        for position in range(start, len(self._tokens)):
            rule = self._rules.get(self._tokens[position].symbol)
            if rule is not None and not rule(position):
                return False
        return not self._open_parentheses and self._tables == 1

    def _at(self, position: int) -> Token:
        return self._tokens[position] if position < len(self._tokens) else NO_TOKEN

    def _open(self, position: int) -> bool:
        """Refuse a call of any function that is not on the allowlist."""
        self._open_parentheses += 1
        before = self._at(position - 1)
        if before.symbol == "*":
            return self._allows_arithmetic
        if before.kind is TokenKind.OPERATOR:
            return before.symbol not in {")", "."}
        return before.symbol in _BEFORE_PARENTHESIS

    def _close(self, position: int) -> bool:
        self._open_parentheses -= 1
        return self._open_parentheses >= 0

    def _from(self, position: int) -> bool:
        """Accept exactly one table, which may have an alias."""
        self._tables += 1
        if self._open_parentheses or not self._at(position + 1).is_identifier:
            return False
        position += 2
        if self._at(position).symbol == ".":
            position += 2
        if self._at(position).symbol == "AS":
            position += 1
        following = self._at(position)
        if following.is_identifier and following.symbol not in _AFTER_TABLE:
            following = self._at(position + 1)
        return following is NO_TOKEN or following.symbol in _AFTER_TABLE

    def _star(self, position: int) -> bool:
        """Accept `*` for all columns, and as a multiplication if arithmetic is allowed."""
        before, following = self._at(position - 1).symbol, self._at(position + 1).symbol
        is_all_columns = before in {"SELECT", ",", "."} and following in {"FROM", ","}
        return is_all_columns or self._allows_arithmetic

    def _dot(self, position: int) -> bool:
        following = self._at(position + 1)
        return following.is_identifier or following.symbol == "*"

    def _limit(self, position: int) -> bool:
        """Accept a LIMIT only if it is a number that ends the query."""
        is_last = self._at(position + 2) is NO_TOKEN and not self._open_parentheses
        return is_last and self._at(position + 1).kind is TokenKind.NUMBER
