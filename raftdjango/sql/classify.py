"""Tells from the first words of a statement what kind it is, and what it names.

A wrong answer can cause a confusing error but never an unreplicated write, because the connection's
authorizer (the guard) refuses any write that is not being captured.
"""

from __future__ import annotations

import re
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.sql.quoting import unquote
from raftdjango.sql.tokenizer import NO_TOKEN, QUOTED_NAME_PATTERN, tokenize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.sql.tokenizer import Token


class Kind(Enum):
    """The kind of a statement, which decides how the backend executes it."""

    READ = "read"
    WRITE = "write"
    """A change of rows, which the capture triggers record."""
    SEQUENCE = "sequence"
    """A change of `sqlite_sequence`. That table cannot have triggers, so the SQL is replicated."""
    SCHEMA = "schema"
    """DDL, REINDEX or ANALYZE, which is replicated as SQL."""
    PRAGMA = "pragma"
    SAVEPOINT = "savepoint"
    RELEASE = "release"
    ROLLBACK_TO = "rollback to"
    TRANSACTION = "transaction"
    """BEGIN, COMMIT, END or ROLLBACK."""
    REFUSED = "refused"
    """ATTACH, DETACH or VACUUM."""

    # `Enum.__hash__` is written in Python, and every statement looks up its kind several times.
    __hash__ = object.__hash__


SAVEPOINTS = frozenset({Kind.SAVEPOINT, Kind.RELEASE, Kind.ROLLBACK_TO})
WRITES = frozenset({Kind.WRITE, Kind.SEQUENCE, Kind.SCHEMA})

_KINDS_BY_VERB = {
    "SELECT": Kind.READ,
    "VALUES": Kind.READ,
    "EXPLAIN": Kind.READ,
    "INSERT": Kind.WRITE,
    "REPLACE": Kind.WRITE,
    "UPDATE": Kind.WRITE,
    "DELETE": Kind.WRITE,
    "CREATE": Kind.SCHEMA,
    "DROP": Kind.SCHEMA,
    "ALTER": Kind.SCHEMA,
    "REINDEX": Kind.SCHEMA,
    "ANALYZE": Kind.SCHEMA,
    "PRAGMA": Kind.PRAGMA,
    "SAVEPOINT": Kind.SAVEPOINT,
    "RELEASE": Kind.RELEASE,
    "BEGIN": Kind.TRANSACTION,
    "COMMIT": Kind.TRANSACTION,
    "END": Kind.TRANSACTION,
    "ROLLBACK": Kind.TRANSACTION,
    "ATTACH": Kind.REFUSED,
    "DETACH": Kind.REFUSED,
    "VACUUM": Kind.REFUSED,
}
_VERBS_AFTER_WITH = frozenset({"SELECT", "VALUES", "INSERT", "REPLACE", "UPDATE", "DELETE"})
_BEGIN_MODES = frozenset({"DEFERRED", "IMMEDIATE", "EXCLUSIVE"})
_TARGET = re.compile(rf"(?:INSERT INTO|UPDATE|DELETE FROM) ({QUOTED_NAME_PATTERN})")


class Parsed(NamedTuple):
    """What the beginning of a statement says."""

    kind: Kind
    verb: str
    """The first word in upper case, or the verb that follows a WITH clause."""
    table: str = ""
    """The table of a write, if that begins as Django's do."""
    name: str = ""
    """The savepoint that it names, in lower case; or the word after BEGIN or CREATE, in upper."""


@lru_cache(maxsize=2048)
def parse(sql: str) -> Parsed:
    """Read the beginning of `sql`. An unknown verb counts as a read, which cannot do harm."""
    tokens = tokenize(sql)
    verb = _verb(tokens)
    if verb == "WITH":
        verb = _verb_after_with(tokens)
        return Parsed(_KINDS_BY_VERB[verb], verb)
    kind = _KINDS_BY_VERB.get(verb, Kind.READ)
    if kind is Kind.WRITE:
        kind = Kind.SEQUENCE if _writes_sqlite_sequence(tokens) else kind
        target = _TARGET.match(sql)
        return Parsed(kind, verb, table=unquote(target[1]) if target else "")
    if verb in {"BEGIN", "CREATE"}:
        word = next(tokens, NO_TOKEN).symbol
        return Parsed(kind, verb, name=word if verb == "CREATE" or word in _BEGIN_MODES else "")
    if verb == "ROLLBACK" and any(token.symbol == "TO" for token in tokens):
        kind = Kind.ROLLBACK_TO
    if kind in SAVEPOINTS:
        rest = [token for token in tokens if token.symbol != ";"]
        return Parsed(kind, verb, name=rest[-1].unquoted.lower() if rest else "")
    return Parsed(kind, verb)


def classify(sql: str) -> Kind:
    """Return the kind of `sql`."""
    return parse(sql).kind


def _verb(tokens: Iterator[Token]) -> str:
    """Consume the tokens up to the statement's first word, and return that word."""
    for token in tokens:
        if token.symbol not in {";", "("}:
            return token.symbol
    return ""


def _verb_after_with(tokens: Iterator[Token]) -> str:
    """Skip the common table expressions of a WITH clause, and return the verb that follows."""
    depth = 0
    for token in tokens:
        depth += (token.symbol == "(") - (token.symbol == ")")
        if depth == 0 and token.symbol in _VERBS_AFTER_WITH:
            return token.symbol
    return "SELECT"


def _writes_sqlite_sequence(tokens: Iterator[Token]) -> bool:
    """Return whether the tokens after a write's verb name `sqlite_sequence` as its table."""
    token = next(tokens, NO_TOKEN)
    if token.symbol == "OR":
        next(tokens, NO_TOKEN)  # This is the conflict resolution, such as IGNORE.
        token = next(tokens, NO_TOKEN)
    if token.symbol in {"INTO", "FROM"}:
        token = next(tokens, NO_TOKEN)
    name = token.unquoted.lower()
    if name == "main" and next(tokens, NO_TOKEN).symbol == ".":
        name = next(tokens, NO_TOKEN).unquoted.lower()
    return name == "sqlite_sequence"
