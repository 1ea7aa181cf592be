"""Makes the project's own triggers take effect exactly once in each database.

A trigger that writes ordinary tables fires only in the worker. Its changes are captured and travel
as rows, so the applier must not fire it again. For that the trigger gets a condition, which holds
only while a marker row exists. The worker inserts the row before it writes, and rolls it back.

A trigger that writes only full-text tables fires on every node, because such writes cannot be
captured. So does a trigger that only checks rows, because a check that passes in the worker may
fail at the entry's place in the log.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from raftdjango.exceptions import NotReplicable
from raftdjango.sql.create_trigger import CreateTrigger
from raftdjango.sql.pinning import TIME_AND_RANDOM_FUNCTIONS, unpinnable
from raftdjango.sql.schema import objects
from raftdjango.sql.tokenizer import NO_TOKEN, tokenize
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

LEVEL = 2
"""The cluster level from which all nodes can apply writes to tables with triggers."""
CONDITION = "EXISTS (SELECT 1 FROM raftdjango_lock WHERE name = 'worker')"
"""Holds only in a worker's transaction. Existing schemas contain this text, so never change it."""
MEET_CONDITION = (
    "INSERT OR IGNORE INTO main.raftdjango_lock (name, holder, until_ms) VALUES ('worker', x'', 0)"
)
END_CONDITION = "DELETE FROM main.raftdjango_lock WHERE name = 'worker'"

_ACTIONS = ("ON UPDATE CASCADE", "ON UPDATE SET", "ON DELETE CASCADE", "ON DELETE SET")
_QUOTE = re.compile("[\"'`]")


class ProjectFunctions(Protocol):
    """The SQL functions and collations that Python code has registered on a connection."""

    made_by_user: set[str]

    def only_here(self, sql: str) -> str | None:
        """Return why the nodes cannot execute `sql`, if it uses a function that they lack."""

    def refuse_own_functions(self, table: str) -> None:
        """Raise `NotReplicable` if the table's declaration uses such a function."""


@dataclass(frozen=True, slots=True)
class ProjectTriggers:
    """A summary of the triggers and virtual tables of a database."""

    tables: frozenset[str] = frozenset()
    """The lower-case names of the tables and views that have triggers."""
    conditional: bool = False
    """Whether some trigger fires only in workers."""
    unconditional: frozenset[str] = frozenset()
    """The names of the triggers that fire on every node."""
    has_actions: bool = False
    """Whether foreign keys may change rows in tables that a statement does not name."""
    has_replace_clause: bool = False
    """Whether some table declares ON CONFLICT REPLACE."""
    virtual: frozenset[str] = frozenset()
    uncaptured: frozenset[str] = frozenset()
    """The virtual tables, their shadow tables, and the views that have INSTEAD OF triggers."""
    shadow_table_pattern: re.Pattern[str] | None = None

    def may_fire(self, sql: str) -> bool:
        """Return whether the write may reach a table that has triggers."""
        text = sql.lower()
        return any(self.has_actions or _QUOTE.split(name)[0] in text for name in self.tables)


def read_triggers(connection: sqlite3.Connection) -> ProjectTriggers:
    """Summarize the triggers and virtual tables of a database."""
    triggers, virtual = objects(connection, "trigger"), virtual_tables(connection)
    if not triggers and not virtual:
        return ProjectTriggers()
    declared = objects(connection, "table", "view")
    tables = frozenset(trigger.table.lower() for trigger in triggers)
    views = {each.name for each in declared if each.type == "view" and each.name.lower() in tables}
    shadows = shadow_tables(virtual).intersection(each.name for each in declared)
    pattern = rf"(?<!\w)(?:{'|'.join(map(re.escape, sorted(shadows)))})(?!\w)"
    return ProjectTriggers(
        tables=tables,
        conditional=any(CONDITION in trigger.sql for trigger in triggers),
        unconditional=frozenset(each.name for each in triggers if CONDITION not in each.sql),
        has_actions=any(each.declares(action) for each in declared for action in _ACTIONS),
        has_replace_clause=any(replaces_rows(each.sql) for each in declared),
        virtual=virtual,
        uncaptured=virtual | shadows | views,
        shadow_table_pattern=re.compile(pattern, re.IGNORECASE) if shadows else None,
    )


def replaces_rows(sql: str) -> bool:
    """Return whether a write, trigger or table resolves conflicts with REPLACE."""
    if "replace" not in sql.lower():
        return False
    words = ["", *(token.symbol for token in tokenize(sql)), ""]
    return any(
        word == "REPLACE" and (after == "INTO" or (before in {"OR", "CONFLICT"} and after != "("))
        for before, word, after in zip(words, words[1:], words[2:], strict=False)
    )


def makes(sql: str) -> str:
    """Return "TRIGGER" for a CREATE TRIGGER, "VIRTUAL" for a CREATE VIRTUAL TABLE, else ""."""
    words = [token.symbol for token in islice(tokenize(sql), 2)]
    return words[1] if words in (["CREATE", "TRIGGER"], ["CREATE", "VIRTUAL"]) else ""


def replicable(functions: ProjectFunctions, sql: str, virtual: Iterable[str]) -> str:
    """Return a CREATE TRIGGER in the form that can be replicated, or raise `NotReplicable`.

    `virtual` names the virtual tables of the database.
    """
    trigger = CreateTrigger(sql)
    virtual = {name.lower() for name in virtual}
    indexed = [name for name in trigger.written_tables if name in virtual]
    ordinary = [name for name in trigger.written_tables if name not in virtual]
    reason = _why_nondeterministic(trigger, functions.made_by_user)
    if indexed and ordinary:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes '
            f'"{indexed[0]}", which every node does '
            f'for itself, and "{ordinary[0]}", whose rows are replicated. Make two triggers of it.'
        )
    if indexed and reason:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes '
            f'"{indexed[0]}" on every node, and '
            f"{reason}. Keep the value in a column, and have the trigger take it from there."
        )
    if indexed and trigger.is_instead_of:
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" writes '
            f'"{indexed[0]}" instead of a view, and no '
            "row would fire it on the nodes. Put it on the table behind the view."
        )
    if indexed or not (ordinary or reason):
        return sql
    if refused := unpinnable(sql, in_time_zone=True) or functions.only_here(sql):
        raise NotReplicable(f'Not replicable: the trigger "{trigger.name}": {refused}.')
    if replaces_rows(sql):
        raise NotReplicable(
            f'Not replicable: the trigger "{trigger.name}" replaces '
            "rows, and nothing would tell which "
            "ones were deleted for that. Use INSERT ... ON CONFLICT (...) DO UPDATE."
        )
    return trigger.with_condition(CONDITION)


def as_declared(sql: str) -> str:
    """Return a CREATE TRIGGER as the project wrote it, for a database that leaves the cluster."""
    return CreateTrigger(sql).without_condition(CONDITION) if CONDITION in sql else sql


def _why_nondeterministic(trigger: CreateTrigger, python_functions: set[str]) -> str | None:
    """Return why the trigger might act differently on another node, or None if it cannot."""
    if reason := unpinnable(trigger.sql):
        return reason
    tokens = [NO_TOKEN, *trigger.tokens, NO_TOKEN]
    for before, token, after in zip(tokens, tokens[1:], tokens[2:], strict=False):
        name = token.unquoted.lower()
        if before.symbol == "COLLATE" and name in python_functions:
            return f"the collation {name} is not SQLite's own"
        if token.symbol in {"CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME"}:
            return f"{name} is another one there"
        if token.is_identifier and after.symbol == "(":
            if name in TIME_AND_RANDOM_FUNCTIONS:
                return f"{name}() may give something else there"
            if name in python_functions:
                return f"{name}() is not SQLite's own"
    # The effect of these two would depend on which entries a node applies in one transaction.
    if any(token.symbol in {"ROLLBACK", "FAIL"} for token in tokens):
        return "what it undoes beside its own statement would differ there"
    return None
