"""Runs the statements of an undo in one transaction of the cluster's database.

The project's triggers fire, as they do for any other write. The change already includes what they
did at the time, so they may repeat a part of the undo: a trigger that subtracts a deleted line from
its order's total does so although the undo also reverts the total. The planned rows are therefore
written again if a trigger has changed them. Triggers also keep the full-text indexes current.
"""

from __future__ import annotations

from collections import Counter
from contextlib import contextmanager, nullcontext
from itertools import groupby
from typing import TYPE_CHECKING, Any

from django.db import IntegrityError, connections, transaction
from django.utils.translation import gettext

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.formats.sql.schema import ROW_CHANGING_ACTIONS, fold_case, foreign_keys, objects
from raftdjango.ops.missing_rows.templates import (
    column_terms,
    execute_many,
    insert_template,
    quote_for_template,
    unmatched_rows,
    update_template,
)
from raftdjango.ops.missing_rows.writing import ROW_OVERHEAD_BYTES, VALUE_OVERHEAD_BYTES
from raftdjango.ops.undo.rows import Action
from raftdjango.transaction import transaction_mode

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence

    from raftdjango.formats.sql.schema import SchemaObject, TableDefinition
    from raftdjango.ops.undo.rows import Counts, Step

BATCH_ROWS_MAX = 100_000
"""Number of rows after which a transaction ends if it can, because it blocks other writers."""


def written_tables(counts: Mapping[tuple[str, str], Counts], alias: str) -> set[str]:
    """Return the tables of a database to which a plan with these counts writes."""
    return {table for (other, table), count in counts.items() if other == alias and count.writes}


def project_triggers(copy: sqlite3.Connection, tables: Collection[str]) -> list[SchemaObject]:
    """Return the triggers on some tables, apart from those for full-text indexes."""
    return [
        trigger
        for trigger in objects(copy, "trigger")
        if CONDITION in trigger.sql and fold_case(trigger.table) in tables
    ]


@contextmanager
def locked_transaction(
    alias: str, copy: sqlite3.Connection, tables: Collection[str]
) -> Iterator[Any]:
    """Begin a transaction for some tables, and yield a cursor. Its first query takes the lock."""
    connection = connections[alias]
    # An action such as ON DELETE CASCADE would hit rows that the undo has yet to give their earlier
    # parent. SQLite cannot disable only the actions, but the plan has checked every reference.
    has_actions = any(
        {key.on_delete, key.on_update} & ROW_CHANGING_ACTIONS and fold_case(key.parent) in tables
        for key in foreign_keys(copy)
    )
    with (
        connection.constraint_checks_disabled() if has_actions else nullcontext(),
        transaction_mode("IMMEDIATE", alias),
        transaction.atomic(alias),
        connection.cursor() as cursor,
    ):
        # Foreign keys that were not created by Django may be checked immediately.
        cursor.execute("PRAGMA defer_foreign_keys = ON")
        yield cursor


def take_batch(steps: Iterator[Step], bytes_max: int) -> list[Step]:
    """Consume the steps of one transaction. It exceeds the limit if its rows belong together."""
    batch = []
    size = 0
    for step in steps:
        batch.append(step)
        size += _estimate_size(step)
        if step.may_commit and (size >= bytes_max or len(batch) >= BATCH_ROWS_MAX):
            break
    return batch


def _estimate_size(step: Step) -> int:
    values = _parameters(step, step.row.action)
    lengths = (len(value) for value in values if isinstance(value, str | bytes))
    return ROW_OVERHEAD_BYTES + VALUE_OVERHEAD_BYTES * len(values) + sum(lengths)


def write_steps(cursor: Any, steps: Sequence[Step], *, has_triggers: bool) -> int:
    """Run the steps. Return the number of rows that triggers keep from their planned values."""
    if not has_triggers:
        _run(cursor, steps)
        return 0
    final_steps = [step for step in steps if not step.is_temporary]
    _settle(cursor, steps)
    _settle(cursor, final_steps)
    return _count_altered(cursor, final_steps)


def _run(cursor: Any, steps: Iterable[Step]) -> None:
    for template, group in groupby(steps, lambda step: _template(step, step.row.action)):
        similar = list(group)
        rows = [_parameters(step, step.row.action) for step in similar]
        if execute_many(cursor, template, rows) != len(rows):
            raise _prevented(similar[0].table)


def _settle(cursor: Any, steps: Iterable[Step]) -> None:
    """Run each step in the form that its row needs, since a trigger may have written the row."""
    for step in steps:
        if action := _needed_action(cursor, step):
            execute_many(cursor, _template(step, action), [_parameters(step, action)])


def _needed_action(cursor: Any, step: Step) -> Action | None:
    table = step.table
    key = step.row.id.key
    exists = not unmatched_rows(cursor, table, table.key_names, [key])
    if step.values is None:
        return Action.REMOVE if exists else None
    if not exists:
        return step.row.action
    row = (*key, *step.values.values())
    differs = unmatched_rows(cursor, table, (*table.key_names, *step.values), [row])
    return Action.REVERT if differs else None


def _count_altered(cursor: Any, steps: Iterable[Step]) -> int:
    """Count the rows that have other values than planned, and fail if any is missing or left."""
    needs = Counter((step.table, _needed_action(cursor, step)) for step in steps)
    for table, action in needs:
        if action in {Action.RESTORE, Action.REMOVE}:
            raise _prevented(table)
    return sum(count for (_, action), count in needs.items() if action)


def _prevented(table: TableDefinition) -> IntegrityError:
    return IntegrityError(
        gettext("A trigger prevented some rows of %(table)s from being written.")
        % {"table": table.name}
    )


def _template(step: Step, action: Action) -> str:
    table = step.table
    if step.values is None:
        same_key = column_terms(table.key_names, "=", " AND ")
        return f"DELETE FROM {quote_for_template(table.name)} WHERE {same_key}"
    build = insert_template if action is Action.RESTORE else update_template
    return build(table, tuple(step.values))


def _parameters(step: Step, action: Action) -> tuple[Any, ...]:
    values = tuple((step.values or {}).values())
    return values if action is Action.RESTORE else (*values, *step.row.id.key)
