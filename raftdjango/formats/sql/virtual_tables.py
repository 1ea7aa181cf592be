"""Finds virtual tables, such as full-text search tables, and the shadow tables that back them.

Each node populates its own virtual tables. The rows are identical on all nodes, but the index
layout is not. SQLite writes out a full-text index at each COMMIT at the latest, and different nodes
may batch the same log entries into different transactions.
"""

from __future__ import annotations

import sqlite3
from itertools import takewhile
from typing import TYPE_CHECKING

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import fetch_all
from raftdjango.formats.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.sql.tokenizer import Token

DETERMINISTIC_MODULES = frozenset({"fts3", "fts4", "fts4aux", "fts5", "fts5vocab"})
"""Virtual table modules that produce the same rows on every node, given the same statements."""
_CONTENT_SUFFIXES = frozenset({"content", "config"})
_INDEX_SUFFIXES = frozenset({"data", "idx", "docsize", "segments", "segdir", "stat"})
_ROWID_NAMES = frozenset({"rowid", "oid", "_rowid_", "docid"})


def virtual_tables(connection: sqlite3.Connection, schema: str = "main") -> frozenset[str]:
    """Return the names of the virtual tables."""
    # Filter in SQL for speed, since this query runs for every new connection. Virtual tables are
    # the only tables without a root page.
    sql = f"SELECT name FROM {schema}.sqlite_master WHERE type = 'table' AND rootpage = 0"
    return frozenset(name for (name,) in fetch_all(connection, sql))


def shadow_tables(virtual_names: frozenset[str], *, index_only: bool = False) -> frozenset[str]:
    """Return all possible shadow table names for the given virtual tables.

    If `index_only` is true, include only the shadow tables that store index data, whose contents
    may differ between nodes.
    """
    suffixes = _INDEX_SUFFIXES if index_only else _INDEX_SUFFIXES | _CONTENT_SUFFIXES
    return frozenset(f"{name}_{suffix}" for name in virtual_names for suffix in suffixes)


def table_filled_without_order(sql: str, virtual_names: Iterable[str]) -> str | None:
    """Return the virtual table, if any, in which a query's plan would decide the new rowids.

    That happens if an INSERT ... SELECT has neither rowids nor ORDER BY. Different versions of
    SQLite choose different plans. `sql` is a write or a CREATE TRIGGER statement.
    """
    names = {name.lower(): name for name in virtual_names}
    tokens = tokenize(sql)
    for token in tokens:
        if token.symbol != "INTO":
            continue
        insert = list(takewhile(lambda token: token.symbol != ";", tokens))
        if [token.symbol for token in insert[1:2]] == ["."]:
            del insert[:2]  # Skip the name of the database.
        table = names.get(insert[0].unquoted.lower()) if insert else None
        if table is not None and _is_unordered(insert[1:]):
            return table
    return None


def _is_unordered(tokens: list[Token]) -> bool:
    """Return whether an INSERT depends on the query plan, given the tokens after its table."""
    head = takewhile(lambda token: token.symbol not in {"SELECT", "VALUES", "WITH"}, tokens)
    if not _ROWID_NAMES.isdisjoint(token.unquoted.lower() for token in head):
        return False
    keywords = set(_symbols_outside_parentheses(tokens))
    return "FROM" in keywords and "ORDER" not in keywords


def _symbols_outside_parentheses(tokens: list[Token]) -> Iterator[str]:
    depth = 0
    for token in tokens:
        if token.symbol == "(":
            depth += 1
        elif token.symbol == ")":
            depth -= 1
        elif depth == 0:
            yield token.symbol


def rebuild_index(connection: sqlite3.Connection, table: str) -> bool:
    """Rebuild a full-text table's index from its content. Return False if that is not possible."""
    name = quote(table)
    try:
        connection.execute(f"INSERT INTO main.{name} ({name}) VALUES ('rebuild')")
    except sqlite3.OperationalError as error:
        # Contentless tables and other types of virtual table don't support the command.
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_ERROR:
            raise
        return False
    return True
