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
from typing import TYPE_CHECKING

from raftdjango.exceptions import NotReplicable
from raftdjango.sql.create_trigger import CreateTrigger
from raftdjango.sql.pinning import TIME_AND_RANDOM_FUNCTIONS, nondeterminism_reason
from raftdjango.sql.schema import objects
from raftdjango.sql.tokenizer import functions_and_collations, tokenize
from raftdjango.sql.virtual_tables import shadow_tables, virtual_tables

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable

    from raftdjango.backends.sqlite3.connection import LockedConnection

FORMAT_VERSION = 2
"""The cluster level from which all nodes can apply writes to tables with triggers."""
CONDITION = "EXISTS (SELECT 1 FROM raftdjango_lock WHERE name = 'worker')"
"""Holds only in a worker's transaction. Existing schemas contain this text, so never change it."""
MEET_CONDITION = (
    "INSERT OR IGNORE INTO main.raftdjango_lock (name, holder, until_ms) VALUES ('worker', x'', 0)"
)
END_CONDITION = "DELETE FROM main.raftdjango_lock WHERE name = 'worker'"

_ACTIONS = ("ON UPDATE CASCADE", "ON UPDATE SET", "ON DELETE CASCADE", "ON DELETE SET")
_QUOTE = re.compile("[\"'`]")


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


def replicable(worker: LockedConnection, sql: str, virtual: Iterable[str]) -> str:
    """Return a CREATE TRIGGER in the form that can be replicated, or raise `NotReplicable`.

    `virtual` names the virtual tables of the database.
    """
    trigger = CreateTrigger(sql)
    virtual = {name.lower() for name in virtual}
    indexed = [name for name in trigger.written_tables if name in virtual]
    ordinary = [name for name in trigger.written_tables if name not in virtual]
    reason = _why_nondeterministic(trigger, worker.made_by_user)
    refused = f'Not replicable: the trigger "{trigger.name}"'
    if indexed and ordinary:
        raise NotReplicable(
            f'{refused} writes "{indexed[0]}", which every node does for itself, and '
            f'"{ordinary[0]}", whose rows are replicated. Make two triggers of it.'
        )
    if indexed and reason:
        raise NotReplicable(
            f'{refused} writes "{indexed[0]}" on every node: {reason.removesuffix(".")}. Keep the value in a '
            "column, and have the trigger take it from there."
        )
    if indexed and trigger.is_instead_of:
        raise NotReplicable(
            f'{refused} writes "{indexed[0]}" instead of a view, and no row would fire it on the '
            "nodes. Put it on the table behind the view."
        )
    if indexed or not (ordinary or reason):
        return sql
    if reason := nondeterminism_reason(sql, in_time_zone=True) or worker.only_here(sql):
        raise NotReplicable(f"{refused}: {reason.removesuffix('.')}.")
    if replaces_rows(sql):
        raise NotReplicable(
            f"{refused} replaces rows, and nothing would tell which ones were deleted for that. "
            "Use INSERT ... ON CONFLICT (...) DO UPDATE."
        )
    return trigger.with_condition(CONDITION)


def as_declared(sql: str) -> str:
    """Return a CREATE TRIGGER as the project wrote it, for a database that leaves the cluster."""
    return CreateTrigger(sql).without_condition(CONDITION) if CONDITION in sql else sql


def _why_nondeterministic(trigger: CreateTrigger, python_functions: set[str]) -> str | None:
    """Return why the trigger might act differently on another node, or None if it cannot."""
    if reason := nondeterminism_reason(trigger.sql):
        return reason
    for token, is_collation in functions_and_collations(trigger.sql):
        name = token.unquoted.lower()
        if name in TIME_AND_RANDOM_FUNCTIONS and not is_collation:
            return f"{name}() may give something else there"
        if name in python_functions:
            return f"{f'the collation {name}' if is_collation else f'{name}()'} is not SQLite's own"
    for token in trigger.tokens:
        if token.symbol in {"CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME"}:
            return f"{token.symbol.lower()} is another one there"
        # The effect of these two would depend on which entries a node applies in one transaction.
        if token.symbol in {"ROLLBACK", "FAIL"}:
            return "what it undoes beside its own statement would differ there"
    return None
