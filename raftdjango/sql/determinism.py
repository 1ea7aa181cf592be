"""Finds SQL that gives the same result on every node if its table has the same rows.

The applier of every node evaluates the condition of a large update or delete, and the queries in entries of
earlier releases.  So a result must not depend on the plan, build or version of SQLite: on which of two equal
values DISTINCT keeps, on the order in which floats are added, on functions of the user, on where an error ends
the query.  Nor may the applier be held up: a query reads one table, once at most, since a join or subquery can
take far longer on other rows.  Only SQL on a short list passes.

The list is part of the log's format.  A node that does not know a query of a log entry stops, so a
release that lets more through, or less, needs a new format version.
"""

from __future__ import annotations

import re
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING

from raftdjango.entries.rows import DIGEST_BYTES, pack_row

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from raftdjango.entries.commands import Row

SQL_LENGTH_MAX = 64 * 1024

_TOKEN = re.compile(
    r"""\s*(?:
      (?P<text>'(?:[^']|'')*')
    | "(?P<name>(?:[^"]|"")+)"
    | (?P<number>\d{1,18}(?![\w.$]))
    | (?P<word>[A-Za-z_][\w$]*)
    | (?P<mark><=|>=|<>|!=|==|=|<(?!<)|>(?!>)|[,()+]|-(?![->])|[.*](?!\d)|\?(?!\d))
    )\s*""",
    re.VERBOSE | re.ASCII,
)
_NUMBER = re.compile(r"\s*[+-]?(?:\d++\.?\d*+|\.\d+)(?:e[+-]?\d+)?\s*", re.IGNORECASE | re.ASCII)
"""Possessive: users' texts may begin with many digits, and backtracking would take quadratic time."""
_INTEGER = re.compile(r"\s*[+-]?\d{1,18}\s*", re.ASCII)


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_ALLOWED_WORDS = _words(
    """AND AS ASC BETWEEN BY CASE DESC ELSE END FIRST FROM IN IS ISNULL LAST LIMIT NOT NOTNULL NULL
    NULLS OR ORDER SELECT THEN WHEN WHERE"""
)
_REFUSED_WORDS = _words(
    """ABORT ACTION ADD AFTER ALL ALTER ALWAYS ANALYZE ATTACH AUTOINCREMENT BEFORE BEGIN CASCADE CAST
    CHECK COLLATE COLUMN COMMIT CONFLICT CONSTRAINT CREATE CROSS CURRENT CURRENT_DATE CURRENT_TIME
    CURRENT_TIMESTAMP DATABASE DEFAULT DEFERRABLE DEFERRED DELETE DETACH DISTINCT DO DROP EACH ESCAPE
    EXCEPT EXCLUDE EXCLUSIVE EXISTS EXPLAIN FAIL FILTER FOLLOWING FOR FOREIGN FULL GENERATED GLOB GROUP GROUPS
    HAVING IF IGNORE IMMEDIATE INDEX INDEXED INITIALLY INNER INSERT INSTEAD INTERSECT INTO JOIN KEY LEFT LIKE MATCH
    MATERIALIZED NATURAL NO NOTHING OF OFFSET ON OTHERS OUTER OVER PARTITION PLAN PRAGMA PRECEDING PRIMARY QUERY
    RAISE RANGE RECURSIVE REFERENCES REGEXP REINDEX RELEASE RENAME REPLACE RESTRICT RETURNING RIGHT
    ROLLBACK ROW ROWS SAVEPOINT SET TABLE TEMP TEMPORARY TIES TO TRANSACTION TRIGGER UNBOUNDED UNION
    UNIQUE UPDATE USING VACUUM VALUES VIEW VIRTUAL WINDOW WITH WITHIN WITHOUT"""
)
"""All other words that mean something to SQLite; as a name, each of them can be quoted."""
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
_BEFORE_PARENTHESIS = _FUNCTIONS | _words(
    "AND BETWEEN BY CASE ELSE IN IS NOT OR SELECT THEN WHEN WHERE"
)
_AFTER_TABLE = ("WHERE", "ORDER", "LIMIT")


@dataclass(frozen=True, slots=True)
class _Token:
    kind: str
    text: str
    """Words in capitals."""
    start: int = field(default=0, compare=False)
    end: int = field(default=0, compare=False)


_END = _Token("end", "")


def is_number(text: str) -> bool:
    """Whether a numeric column makes a number of the text."""
    return _NUMBER.fullmatch(text) is not None


def is_exact(text: str) -> bool:
    """Whether SQLite, should it make a number of the text, makes an integer: versions of it do not
    agree on the last bit of others.
    """
    return not is_number(text) or _INTEGER.fullmatch(text) is not None


def may_be_parameters(parameters: Row) -> bool:
    """Whether a repeatable query stays one with these parameters."""
    return all(type(p) is not float and (type(p) is not str or is_exact(p)) for p in parameters)


@lru_cache(maxsize=4096)
def is_repeatable(sql: str) -> bool:
    """Whether every node may execute the query again."""
    tokens = _tokens(sql) if len(sql) <= SQL_LENGTH_MAX else None
    if not tokens or not _is_word(tokens[0], "SELECT"):
        return False
    return _Reader(tokens).accepts(_after_count(tokens))


@dataclass(frozen=True, slots=True)
class Term:
    """An expression that gives the same on every node for the same row."""

    names: frozenset[str]
    """Quoted in the text: of columns, and of their table."""
    parameters: int
    is_value: bool
    """It is nothing but a parameter."""
    relates: bool
    """It calculates, or compares columns with each other: texts may become numbers, or numbers texts."""
    calculates: bool
    """What it comes to is always a number, or NULL."""
    start: int
    end: int
    """Where it is in the text."""


@lru_cache(maxsize=4096)
def repeatable_change(
    sql: str,
) -> tuple[tuple[tuple[str, Term], ...], Term | None] | None:
    """The assignments and the condition of `SET "a" = ?, "b" = ("b" + ?) WHERE "c" > ?`, or of a part of it.

    None: which rows it changes, or to what, may depend on more than the rows of its table.  So it does where the
    order matters in which it meets them, which is up to the caller: as for unique columns.
    """
    is_update = sql.startswith("SET ")
    tokens = _tokens(sql, 4 * is_update) if len(sql) <= SQL_LENGTH_MAX else None
    if tokens is None:
        return None
    place = next((n for n, token in enumerate(tokens) if _is_word(token, "WHERE")), len(tokens))
    condition = _term(tokens[place + 1 :]) if place < len(tokens) else None
    if place < len(tokens) and condition is None:
        return None
    assignments = []
    for item in _split(tokens[:place]) if is_update else ():
        term = _term(item[2:])
        if term is None or item[0].kind != "name" or not _is_mark(item[1], "="):
            return None
        assignments.append((item[0].text, term))
    return tuple(assignments), condition


def _term(tokens: list[_Token]) -> Term | None:
    """What has to be known of an expression over the columns of one row; None: it is not repeatable."""
    named = [_Token("word", "SELECT"), *tokens, _Token("word", "FROM"), _Token("name", "")]
    reader = _Reader(named, computes=True)
    known = _ALLOWED_WORDS | _FUNCTIONS
    if any(token.kind == "word" and token.text not in known for token in tokens):
        return None
    if not tokens or not reader.accepts(1) or any(map(_orders, tokens)):
        return None
    calculates = any(_is_mark(token, "+", "-", "*") for token in tokens)
    if calculates and (
        tokens[0].kind == "word" or any(_is_word(token, "CASE") for token in tokens)
    ):
        return None  # Only some of what it may come to is calculated.
    return Term(
        frozenset(token.text for token in tokens if token.kind == "name"),
        sum(_is_mark(token, "?") for token in tokens),
        len(tokens) == 1 and _is_mark(tokens[0], "?"),
        any(map(_relates, tokens, [*tokens[1:], _END])),
        calculates,
        tokens[0].start,
        tokens[-1].end,
    )


def _relates(token: _Token, following: _Token) -> bool:
    if token.kind != "mark" or token.text in {"?", ",", ".", "(", ")"}:
        return False
    return token.text in {"+", "-", "*"} or following.kind == "name" or _is_mark(following, "(")


def _orders(token: _Token) -> bool:
    return _is_word(token, "ORDER", "LIMIT", "WHERE", "FROM", "AS")


def _tokens(sql: str, position: int = 0) -> list[_Token] | None:
    """None where something in the text is not on the list."""
    tokens = []
    while position < len(sql):
        match = _TOKEN.match(sql, position)
        if match is None:
            return None
        position = match.end()
        kind = str(match.lastgroup)
        text = match[kind].upper() if kind == "word" else match[kind]
        if kind == "word" and text in _REFUSED_WORDS:
            return None
        if kind in {"word", "name"} and _is_refused_name(text.lower()):
            return None
        if kind == "text" and not is_exact(text[1:-1]):
            return None
        tokens.append(_Token(kind, text, match.start(), match.end()))
    return tokens


def _is_refused_name(name: str) -> bool:
    # A quoted name that is none is a text to SQLite.
    return name in _REFUSED_NAMES or name.startswith(_REFUSED_PREFIXES) or not is_exact(name)


def _is_word(token: _Token, *texts: str) -> bool:
    return token.kind == "word" and token.text in texts


def _is_mark(token: _Token, *texts: str) -> bool:
    return token.kind == "mark" and token.text in texts


def _after_count(tokens: list[_Token]) -> int:
    """Behind `SELECT COUNT(...)` with nothing else selected; 1 for other queries.

    Beside an aggregate, a column would be that of any row.
    """
    if len(tokens) < 5 or not _is_word(tokens[1], "COUNT") or not _is_mark(tokens[2], "("):
        return 1
    end = 3
    while end < len(tokens) and (
        tokens[end].kind in {"name", "word"} or _is_mark(tokens[end], ".", "*")
    ):
        end += 1
    if end == len(tokens) or not _is_mark(tokens[end], ")"):
        return 1
    end += 1
    rest = tokens[end : end + 3]
    if rest and _is_word(rest[0], "FROM"):
        return end
    if len(rest) == 3 and _is_word(rest[0], "AS") and _is_word(rest[2], "FROM"):
        return end + 2
    return 1


def _split(tokens: list[_Token]) -> list[list[_Token]]:
    """At the commas outside of parentheses."""
    parts: list[list[_Token]] = [[]]
    depth = 0
    for token in tokens:
        depth += _is_mark(token, "(") - _is_mark(token, ")")
        if depth == 0 and _is_mark(token, ","):
            parts.append([])
        else:
            parts[-1].append(token)
    return parts


class _Reader:
    """Goes through the tokens of a query and says whether each may stand where it stands.

    A query that is repeated must not calculate: the list is older than that (`computes`).
    """

    def __init__(self, tokens: list[_Token], *, computes: bool = False) -> None:
        self._tokens = tokens
        self._computes = computes
        self._depth = 0
        """Of parentheses that are open."""
        self._tables = 0
        self._rules: dict[tuple[str, str], Callable[[int], bool]] = {
            ("mark", "("): self._open,
            ("mark", ")"): self._close,
            ("mark", "*"): self._star,
            ("mark", "+"): lambda place: computes,
            ("mark", "-"): lambda place: computes,
            ("mark", "."): self._dot,
            ("word", "SELECT"): lambda place: False,
            ("word", "FROM"): self._from,
            ("word", "IN"): lambda place: _is_mark(self._at(place + 1), "("),
            ("word", "LIMIT"): self._limit,
        }

    def accepts(self, start: int) -> bool:
        """Whether all is well from `start` on."""
        for place in range(start, len(self._tokens)):
            token = self._tokens[place]
            rule = self._rules.get((token.kind, token.text))
            if rule is not None and not rule(place):
                return False
        return not self._depth and self._tables == 1

    def _at(self, place: int) -> _Token:
        return self._tokens[place] if place < len(self._tokens) else _END

    def _open(self, place: int) -> bool:
        self._depth += 1
        before = self._at(place - 1)
        if before.kind == "mark":
            return before.text not in {")", "?", "."} and (self._computes or before.text != "*")
        return _is_word(before, *_BEFORE_PARENTHESIS)

    def _close(self, place: int) -> bool:
        self._depth -= 1
        return self._depth >= 0

    def _from(self, place: int) -> bool:
        """One table and nothing else, perhaps under another name."""
        self._tables += 1
        if self._depth or self._at(place + 1).kind not in {"name", "word"}:
            return False
        place += 2
        if _is_mark(self._at(place), "."):
            place += 2
        if _is_word(self._at(place), "AS"):
            place += 1
        following = self._at(place)
        if following.kind in {"name", "word"} and not _is_word(following, *_AFTER_TABLE):
            following = self._at(place + 1)
        return following is _END or _is_word(following, *_AFTER_TABLE)

    def _star(self, place: int) -> bool:
        """As columns; only changes multiply."""
        if self._computes:
            return True
        before, following = self._at(place - 1), self._at(place + 1)
        columns = _is_word(before, "SELECT") or _is_mark(before, ",", ".")
        return columns and (_is_word(following, "FROM") or _is_mark(following, ","))

    def _dot(self, place: int) -> bool:
        following = self._at(place + 1)
        return following.kind in {"name", "word"} or _is_mark(following, "*")

    def _limit(self, place: int) -> bool:
        is_last = self._at(place + 2) is _END
        return self._at(place + 1).kind == "number" and not self._depth and is_last


@lru_cache(maxsize=1024)
def storage_sql(sql: str, columns: int) -> str:
    """The query's rows as storage classes, whatever a connection's converters would make of them.

    Columns of a UNION have the declared types of its first part, which here has none.
    """
    nothing = ", ".join(["NULL"] * columns)
    return f"SELECT {nothing} WHERE 0 UNION ALL SELECT * FROM ({sql})"


def rows_digest(rows: Iterable[Row]) -> bytes:
    """Names a result in 16 bytes: equal digests, the same rows in whatever order."""
    digest = blake2b(digest_size=DIGEST_BYTES)
    for row in sorted(map(pack_row, rows)):
        digest.update(row)
    return digest.digest()
