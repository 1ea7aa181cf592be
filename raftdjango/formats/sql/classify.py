"""Classifies an SQL statement by its first few tokens, and extracts its table or savepoint name.

A misclassified statement can cause a confusing error, but never an unreplicated write, because the
connection's authorizer (`Guard`) rejects any write that is not being captured.
"""

from __future__ import annotations

import re
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.quoting import unquote
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.sql.tokenizer import NO_TOKEN, QUOTED_NAME_PATTERN, tokenize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.sql.tokenizer import Token


class StatementKind(Enum):
    """The kind of a statement, which determines how the backend executes it."""

    READ = "read"
    WRITE = "write"
    """A statement that modifies rows. The capture triggers record its changes."""
    SEQUENCE = "sequence"
    """A write to `sqlite_sequence`, replicated as SQL because that table cannot have triggers."""
    SCHEMA = "schema"
    """A DDL, REINDEX or ANALYZE statement. These statements are replicated as SQL."""
    PRAGMA = "pragma"
    SAVEPOINT = "savepoint"
    RELEASE = "release"
    ROLLBACK_TO = "rollback to"
    TRANSACTION = "transaction"
    """A BEGIN, COMMIT, END or ROLLBACK statement."""
    UNSUPPORTED = "unsupported"
    """An ATTACH, DETACH or VACUUM statement, which the backend rejects."""

    # Use the faster C implementation. `Enum.__hash__` is written in Python, and a statement's kind
    # is hashed several times per execution.
    __hash__ = object.__hash__


SAVEPOINT_KINDS = frozenset(
    {StatementKind.SAVEPOINT, StatementKind.RELEASE, StatementKind.ROLLBACK_TO}
)
WRITE_KINDS = frozenset({StatementKind.WRITE, StatementKind.SEQUENCE, StatementKind.SCHEMA})

_KINDS_BY_KEYWORD = {
    "SELECT": StatementKind.READ,
    "VALUES": StatementKind.READ,
    "EXPLAIN": StatementKind.READ,
    "INSERT": StatementKind.WRITE,
    "REPLACE": StatementKind.WRITE,
    "UPDATE": StatementKind.WRITE,
    "DELETE": StatementKind.WRITE,
    "CREATE": StatementKind.SCHEMA,
    "DROP": StatementKind.SCHEMA,
    "ALTER": StatementKind.SCHEMA,
    "REINDEX": StatementKind.SCHEMA,
    "ANALYZE": StatementKind.SCHEMA,
    "PRAGMA": StatementKind.PRAGMA,
    "SAVEPOINT": StatementKind.SAVEPOINT,
    "RELEASE": StatementKind.RELEASE,
    "BEGIN": StatementKind.TRANSACTION,
    "COMMIT": StatementKind.TRANSACTION,
    "END": StatementKind.TRANSACTION,
    "ROLLBACK": StatementKind.TRANSACTION,
    "ATTACH": StatementKind.UNSUPPORTED,
    "DETACH": StatementKind.UNSUPPORTED,
    "VACUUM": StatementKind.UNSUPPORTED,
}
_KEYWORDS_AFTER_WITH = frozenset({"SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"})
_BEGIN_MODES = frozenset({"DEFERRED", "IMMEDIATE", "EXCLUSIVE"})
_TARGET_TABLE_PATTERN = re.compile(rf"(?:INSERT INTO|UPDATE|DELETE FROM) ({QUOTED_NAME_PATTERN})")
_NAME = rf"{QUOTED_NAME_PATTERN}|`[^`]++`|\[[^\]]++\]|\w++"
_ASSIGNED_TABLE_PATTERN = re.compile(
    rf"\b(?:UPDATE(?:\s+OR\s+\w+)?|INTO)\s+(?:(?:{_NAME})\.)?({_NAME})", re.IGNORECASE
)
_SET_PATTERN = re.compile(r"\sSET\s", re.IGNORECASE)
_ASSIGNED_COLUMN_PATTERN = re.compile(rf"(?:^|,)\s*+({_NAME})\s*+=")


class Assignment(NamedTuple):
    """The SET clause of an UPDATE or an upsert."""

    table: str
    columns: tuple[tuple[str, str], ...]
    """The case-folded table and name of each column."""


class ParsedStatement(NamedTuple):
    """The information that `parse()` extracts from the beginning of a statement."""

    kind: StatementKind
    keyword: str
    """The statement's first keyword in uppercase, not counting a leading WITH clause."""
    table: str = ""
    """The target table of a write. Only set if the statement has the form that Django generates."""
    name: str = ""
    """A lowercase savepoint or PRAGMA name, or the uppercase keyword after BEGIN or CREATE."""


@lru_cache(maxsize=2048)
def parse(sql: str) -> ParsedStatement:
    """Parse the beginning of an SQL statement.

    An unrecognized statement is treated as a read. This is safe because the authorizer rejects
    writes that are not being captured.
    """
    tokens = tokenize(sql)
    keyword = _first_keyword(tokens)
    if keyword == "WITH":
        keyword = _keyword_after_with(tokens)
        return ParsedStatement(_KINDS_BY_KEYWORD[keyword], keyword)
    kind = _KINDS_BY_KEYWORD.get(keyword, StatementKind.READ)
    if kind is StatementKind.WRITE:
        return _parse_write(sql, keyword, tokens)
    if keyword == "ROLLBACK" and any(token.symbol == "TO" for token in tokens):
        kind = StatementKind.ROLLBACK_TO
    if kind in SAVEPOINT_KINDS:
        return ParsedStatement(kind, keyword, name=_savepoint_name(tokens))
    return ParsedStatement(kind, keyword, name=_name_after(keyword, tokens))


@lru_cache(maxsize=2048)
def assignment_of(sql: str) -> Assignment | None:
    """Return the columns that a statement sets.

    The statement of a `bulk_update()` is too long to tokenize. Patterns read Django's SQL exactly,
    but a comparison in a list or a string of handwritten SQL can add a column.
    """
    if parse(sql).kind is not StatementKind.WRITE:
        return None
    target = _ASSIGNED_TABLE_PATTERN.search(sql)
    clause = target and _SET_PATTERN.search(sql, target.end())
    if not (target and clause):
        return None
    table = _unquote_name(target[1])
    names = map(_unquote_name, _ASSIGNED_COLUMN_PATTERN.findall(sql[clause.end() :]))
    return Assignment(table, tuple((fold_case(table), fold_case(name)) for name in names))


def _unquote_name(name: str) -> str:
    return unquote(name) if name[0] in '"`[' else name


def classify(sql: str) -> StatementKind:
    """Return the kind of an SQL statement."""
    return parse(sql).kind


def explains_pragma(sql: str) -> bool:
    """Return whether an EXPLAIN statement describes a pragma, which may take effect anyway."""
    prefix = {";", "EXPLAIN", "QUERY", "PLAN"}
    symbols = (token.symbol for token in tokenize(sql) if token.symbol not in prefix)
    return next(symbols, "") == "PRAGMA"


def _first_keyword(tokens: Iterator[Token]) -> str:
    """Consume tokens up to and including the statement's first keyword, and return the keyword."""
    for token in tokens:
        if token.symbol not in {";", "("}:
            return token.symbol
    return ""


def _keyword_after_with(tokens: Iterator[Token]) -> str:
    """Skip the common table expressions of a WITH clause and return the keyword that follows."""
    depth = 0
    for token in tokens:
        if token.symbol == "(":
            depth += 1
        elif token.symbol == ")":
            depth -= 1
        elif depth == 0 and token.symbol in _KEYWORDS_AFTER_WITH:
            return token.symbol
    return "SELECT"


def _parse_write(sql: str, keyword: str, tokens: Iterator[Token]) -> ParsedStatement:
    """Parse a write statement whose first keyword has already been consumed from `tokens`."""
    kind = StatementKind.SEQUENCE if _writes_sqlite_sequence(tokens) else StatementKind.WRITE
    target = _TARGET_TABLE_PATTERN.match(sql)
    return ParsedStatement(kind, keyword, table=unquote(target[1]) if target else "")


def _name_after(keyword: str, tokens: Iterator[Token]) -> str:
    """Return `ParsedStatement.name`, given the tokens after a statement's keyword."""
    if keyword == "CREATE":
        return next(tokens, NO_TOKEN).symbol
    if keyword == "BEGIN":
        mode = next(tokens, NO_TOKEN).symbol
        return mode if mode in _BEGIN_MODES else ""
    if keyword == "PRAGMA":
        name = next(tokens, NO_TOKEN)
        if next(tokens, NO_TOKEN).symbol == ".":
            name = next(tokens, NO_TOKEN)  # The first name was that of the schema.
        return name.unquoted.lower()
    return ""


def _savepoint_name(tokens: Iterator[Token]) -> str:
    """Return the savepoint name, which is the statement's last token, in lowercase."""
    remaining = [token for token in tokens if token.symbol != ";"]
    return remaining[-1].unquoted.lower() if remaining else ""


def _writes_sqlite_sequence(tokens: Iterator[Token]) -> bool:
    """Return whether a write targets `sqlite_sequence`, given the tokens after its keyword."""
    token = next(tokens, NO_TOKEN)
    if token.symbol == "OR":
        next(tokens, NO_TOKEN)  # Skip the conflict resolution keyword, such as IGNORE.
        token = next(tokens, NO_TOKEN)
    if token.symbol in {"INTO", "FROM"}:
        token = next(tokens, NO_TOKEN)
    name = token.unquoted.lower()
    if name == "main" and next(tokens, NO_TOKEN).symbol == ".":
        name = next(tokens, NO_TOKEN).unquoted.lower()
    return name == "sqlite_sequence"
