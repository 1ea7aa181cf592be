"""Finds the tables that a database's triggers may change."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.sql.schema import fold_case, objects
from raftdjango.sql.tokenizer import tokenize

if TYPE_CHECKING:
    import sqlite3

_FOREIGN_KEY_ACTIONS = frozenset({"CASCADE", "SET"})


def trigger_targets(connection: sqlite3.Connection) -> frozenset[str]:
    """Return the case-folded names of the tables that any trigger may change.

    The result errs on the safe side. It contains every table that a trigger mentions, and every
    table with a foreign key action, which a trigger can reach without mentioning the table.
    """
    mentioned = {
        fold_case(token.unquoted)
        for trigger in objects(connection, "trigger")
        for token in tokenize(trigger.sql)
    }
    if not mentioned:
        return frozenset()
    return frozenset(
        fold_case(table.name)
        for table in objects(connection, "table")
        if fold_case(table.name) in mentioned
        or any(token.symbol in _FOREIGN_KEY_ACTIONS for token in tokenize(table.sql))
    )
