"""Ensure that user-defined triggers take effect exactly once in each node's database.

A trigger that writes to ordinary tables fires only in the application process. Its changes are
captured and replicated as rows, so the trigger must not fire again in the applier. The trigger is
therefore given a WHEN condition that is true while a marker row exists. The application process
inserts the marker row before it writes, and the row is rolled back with the transaction. The
condition is also true outside raftdjango, so the trigger keeps working if a project leaves.

A trigger that validates rows gets the same condition if it reads tables, the clock or random
numbers, because it could decide differently in the applier. No check is lost, since an entry is
void if any other write has been applied after the transaction's snapshot.

A trigger that writes only to full-text tables fires on every node, because such writes cannot be
captured.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.exceptions import NotReplicable
from raftdjango.formats.sql.create_trigger import CreateTrigger
from raftdjango.formats.sql.pinning import (
    IS_PLAIN_CONNECTION_SQL,
    TIME_AND_RANDOM_FUNCTIONS,
    nondeterminism_reason,
)
from raftdjango.formats.sql.schema import objects
from raftdjango.formats.sql.tokenizer import functions_and_collations, tokenize
from raftdjango.formats.sql.virtual_tables import shadow_tables, virtual_tables

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Iterable, Sequence

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.formats.sql.schema import SchemaObject

FORMAT_VERSION = 2
"""The first format version in which all nodes can apply writes to tables that have triggers."""
CONDITION = "EXISTS (SELECT 1 FROM raftdjango_lock WHERE name = 'worker')"
"""The trigger condition that is true only in an application process's transaction.

This text is stored in the schemas of existing databases, so it must never change.
"""
FULL_CONDITION = f"(0 NOT IN ( {CONDITION} ) OR {IS_PLAIN_CONNECTION_SQL})"
"""The condition that new triggers receive. It is also true with Django's own backend.

Release 0.9 stored only `CONDITION`, and removes only that text when it makes a backup. The rest
then begins with `0 NOT IN ()`, which is always true. This text must never change either.
"""
INSERT_MARKER_SQL = (
    "INSERT OR IGNORE INTO main.raftdjango_lock (name, holder, until_ms) VALUES ('worker', x'', 0)"
)
DELETE_MARKER_SQL = "DELETE FROM main.raftdjango_lock WHERE name = 'worker'"

_FOREIGN_KEY_ACTIONS = ("ON UPDATE CASCADE", "ON UPDATE SET", "ON DELETE CASCADE", "ON DELETE SET")
_QUOTE = re.compile("[\"'`]")


@dataclass(frozen=True, slots=True)
class ProjectTriggers:
    """A summary of the user-defined triggers and virtual tables in a database."""

    tables: frozenset[str] = frozenset()
    """The lowercase names of the tables and views that have triggers."""
    has_conditional_triggers: bool = False
    """Whether at least one trigger fires only in application processes."""
    unconditional_triggers: frozenset[str] = frozenset()
    """The names of the triggers that fire on every node."""
    has_actions: bool = False
    """Whether foreign key actions can change rows in tables that a statement does not mention."""
    has_replace_clause: bool = False
    """Whether any table declares ON CONFLICT REPLACE."""
    virtual: frozenset[str] = frozenset()
    uncaptured: frozenset[str] = frozenset()
    """The virtual tables, their shadow tables, and the views that have INSTEAD OF triggers."""
    shadow_table_pattern: re.Pattern[str] | None = None

    def may_fire(self, sql: str) -> bool:
        """Return whether the statement may write to a table that has triggers."""
        text = sql.lower()
        # Quotes within a name may be escaped in SQL, so match the name only up to the first quote.
        return any(self.has_actions or _QUOTE.split(name)[0] in text for name in self.tables)


def read_triggers(connection: sqlite3.Connection) -> ProjectTriggers:
    """Return a summary of the triggers and virtual tables in a database."""
    triggers = objects(connection, "trigger")
    virtual = virtual_tables(connection)
    if not triggers and not virtual:
        return ProjectTriggers()
    relations = objects(connection, "table", "view")
    tables = frozenset(trigger.table.lower() for trigger in triggers)
    shadows = shadow_tables(virtual).intersection(relation.name for relation in relations)
    return ProjectTriggers(
        tables=tables,
        has_conditional_triggers=any(CONDITION in trigger.sql for trigger in triggers),
        unconditional_triggers=frozenset(
            trigger.name for trigger in triggers if CONDITION not in trigger.sql
        ),
        has_actions=_has_foreign_key_actions(relations),
        has_replace_clause=any(replaces_rows(relation.sql) for relation in relations),
        virtual=virtual,
        uncaptured=virtual | shadows | _views_with_triggers(relations, tables),
        shadow_table_pattern=_name_pattern(shadows),
    )


def _has_foreign_key_actions(relations: Sequence[SchemaObject]) -> bool:
    return any(
        relation.declares(action) for relation in relations for action in _FOREIGN_KEY_ACTIONS
    )


def _views_with_triggers(
    relations: Sequence[SchemaObject], trigger_tables: frozenset[str]
) -> set[str]:
    return {
        relation.name
        for relation in relations
        if relation.type == "view" and relation.name.lower() in trigger_tables
    }


def _name_pattern(names: frozenset[str]) -> re.Pattern[str] | None:
    """Return a pattern that matches any of the names as a whole word, or None if there are none."""
    if not names:
        return None
    return re.compile(rf"(?<!\w)(?:{'|'.join(map(re.escape, sorted(names)))})(?!\w)", re.IGNORECASE)


def replaces_rows(sql: str) -> bool:
    """Return whether a statement, trigger or table definition resolves conflicts with REPLACE."""
    if "replace" not in sql.lower():
        return False
    words = ["", *(token.symbol for token in tokenize(sql)), ""]
    return any(
        word == "REPLACE" and (after == "INTO" or (before in {"OR", "CONFLICT"} and after != "("))
        for before, word, after in zip(words, words[1:], words[2:], strict=False)
    )


def make_replicable(connection: LockedConnection, sql: str, virtual: Iterable[str]) -> str:
    """Rewrite a CREATE TRIGGER statement for replication, or raise `NotReplicable`.

    `virtual` contains the names of the database's virtual tables.
    """
    sql = restore_original_trigger(sql)
    trigger = CreateTrigger(sql)
    virtual = {name.lower() for name in virtual}
    virtual_targets = [name for name in trigger.written_tables if name in virtual]
    ordinary_targets = [name for name in trigger.written_tables if name not in virtual]
    nondeterminism = _describe_nondeterminism(trigger, connection.registered_names)
    if virtual_targets:
        _check_virtual_table_trigger(trigger, virtual_targets[0], ordinary_targets, nondeterminism)
        return sql
    if not ordinary_targets and nondeterminism is None and not trigger.reads_tables:
        return sql  # The trigger only validates its own row, so it can fire on every node.
    _check_conditional_trigger(connection, trigger.name, sql)
    return trigger.with_condition(FULL_CONDITION)


def _check_virtual_table_trigger(
    trigger: CreateTrigger,
    virtual_table: str,
    ordinary_tables: Sequence[str],
    nondeterminism: str | None,
) -> None:
    """Reject a trigger that writes to a virtual table, unless it can safely fire on every node."""
    if ordinary_tables:
        raise NotReplicable(
            f'The trigger "{trigger.name}" cannot be replicated, because it writes to both the '
            f'virtual table "{virtual_table}", which each node updates separately, and the table '
            f'"{ordinary_tables[0]}", whose rows are replicated. Split it into two triggers.'
        )
    if nondeterminism is not None:
        raise NotReplicable(
            f'The trigger "{trigger.name}" cannot be replicated, because it writes to the virtual '
            f'table "{virtual_table}" on every node but is not deterministic. {nondeterminism} '
            "Store the value in a column and make the trigger read it from there."
        )
    if trigger.is_instead_of:
        raise NotReplicable(
            f'The INSTEAD OF trigger "{trigger.name}" cannot be replicated, because it writes to '
            f'the virtual table "{virtual_table}" but would never fire when the changes are '
            "applied. Define the trigger on the view's underlying table instead."
        )


def _check_conditional_trigger(connection: LockedConnection, name: str, sql: str) -> None:
    """Raise `NotReplicable` if a trigger that fires only in application processes is unsafe."""
    reason = nondeterminism_reason(sql, allow_time_zone=True) or connection.local_function_reason(
        sql
    )
    if reason:
        raise NotReplicable(f'The trigger "{name}" cannot be replicated. {reason}')
    if replaces_rows(sql):
        raise NotReplicable(
            f'The trigger "{name}" cannot be replicated, because it uses REPLACE, which deletes '
            "rows in a way that cannot be captured. Use INSERT ... ON CONFLICT (...) DO UPDATE "
            "instead."
        )


def restore_original_trigger(sql: str) -> str:
    """Remove raftdjango's condition from a CREATE TRIGGER statement."""
    for condition in (FULL_CONDITION, CONDITION):
        if condition in sql:
            return CreateTrigger(sql).without_condition(condition)
    return sql


def triggers_to_recreate(connection: LockedConnection) -> list[SchemaObject]:
    """Return the triggers to recreate if an earlier release has stored any without its condition.

    SQLite fires triggers in an order that follows from their creation, so the result also includes
    the triggers that need no change.
    """
    virtual = virtual_tables(connection)
    triggers = []
    is_outdated = False
    for trigger in objects(connection, "trigger"):
        with suppress(NotReplicable):  # A trigger that is rejected today stays as it is.
            sql = make_replicable(connection, trigger.sql, virtual)
            is_outdated |= FULL_CONDITION in sql and FULL_CONDITION not in trigger.sql
            triggers.append(trigger)
    return triggers if is_outdated else []


def _describe_nondeterminism(trigger: CreateTrigger, python_functions: set[str]) -> str | None:
    """Return the reason why the trigger is nondeterministic, or None if it is deterministic."""
    reason = nondeterminism_reason(trigger.sql) or _describe_nondeterministic_call(
        trigger, python_functions
    )
    if reason:
        return reason
    for token in trigger.tokens:
        if token.symbol in {"CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME"}:
            return f"The value of {token.symbol} may differ between nodes."
        if token.symbol in {"ROLLBACK", "FAIL"}:
            return (
                f"The effect of {token.symbol} may differ between nodes, because it depends on "
                "which entries a node applies in the same transaction."
            )
    return None


def _describe_nondeterministic_call(
    trigger: CreateTrigger, python_functions: set[str]
) -> str | None:
    for token, is_collation in functions_and_collations(trigger.sql):
        name = token.unquoted.lower()
        if name in TIME_AND_RANDOM_FUNCTIONS and not is_collation:
            return f"The function {name}() may return a different value on each node."
        if name in python_functions:
            if is_collation:
                return f"The collation {name} is not built into SQLite."
            return f"The function {name}() is not built into SQLite."
    return None
