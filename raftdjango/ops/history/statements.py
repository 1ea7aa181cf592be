"""Tells which table a replicated SQL statement writes to, from the statement's first words."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.classify import parse
from raftdjango.formats.sql.tokenizer import NO_TOKEN, tokenize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.sql.tokenizer import Token

_WORDS_MAX = 10
"""Enough tokens to reach the last table name in any statement that this module recognizes."""


class Target(NamedTuple):
    """What a statement does to which table."""

    verb: str
    """INSERT, UPDATE, DELETE, CREATE, ALTER, RENAME or DROP."""
    table: str
    new_name: str = ""
    """The name that RENAME gives the table."""
    replaces: bool = False
    """Whether the statement may also delete rows that it conflicts with, without counting them."""
    is_counted: bool = True
    """False if the statement begins with WITH, for which Python's driver reports no row count."""


def target_of(sql: str) -> Target | None:
    """Return a statement's target. Statements about indexes, views and triggers have none."""
    verb = parse(sql).keyword
    words = list(islice(_after(verb, tokenize(sql)), _WORDS_MAX))
    if verb in {"INSERT", "REPLACE", "UPDATE", "DELETE"}:
        return _row_target(verb, words)._replace(is_counted=next(tokenize(sql)).symbol != "WITH")
    if verb in {"CREATE", "ALTER", "DROP"}:
        return _schema_target(verb, words)
    return None


def _after(verb: str, tokens: Iterator[Token]) -> Iterator[Token]:
    """Skip the verb, and any WITH clause that precedes it."""
    depth = 0
    for token in tokens:
        depth += {"(": 1, ")": -1}.get(token.symbol, 0)
        if depth == 0 and token.symbol == verb:
            break
    return tokens


def _row_target(verb: str, words: list[Token]) -> Target:
    replaces = verb == "REPLACE"
    if _skip(words, "OR"):
        replaces = words.pop(0).symbol == "REPLACE"
    _skip(words, "FROM" if verb == "DELETE" else "INTO")
    return Target("INSERT" if verb == "REPLACE" else verb, _take_name(words), replaces=replaces)


def _schema_target(verb: str, words: list[Token]) -> Target | None:
    _skip(words, "VIRTUAL")
    # A conditional CREATE destroys nothing, and the log does not say whether it had any effect.
    if not _skip(words, "TABLE") or _skip(words, "IF", "NOT", "EXISTS"):
        return None
    _skip(words, "IF", "EXISTS")
    table = _take_name(words)
    if _skip(words, "RENAME", "TO"):
        return Target("RENAME", table, _take_name(words))
    return Target(verb, table)


def _skip(words: list[Token], *symbols: str) -> bool:
    """Remove these keywords from the start of `words`, and return whether they were there."""
    if tuple(word.symbol for word in words[: len(symbols)]) != symbols:
        return False
    del words[: len(symbols)]
    return True


def _take_name(words: list[Token]) -> str:
    name = (words.pop(0) if words else NO_TOKEN).unquoted
    return _take_name(words) if _skip(words, ".") else name
