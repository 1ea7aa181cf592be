"""Which entries may share a COMMIT, and which are so little work that a caller may wait for them."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING

from raftdjango.applier.faults import EnvironmentFault, Rejected
from raftdjango.applier.outcomes import PRUNE_EVERY
from raftdjango.writeset import (
    BlindDelete,
    BlindUpdate,
    ChangeWhere,
    Compare,
    Delete,
    InsertStaged,
    MalformedCommand,
    Restore,
    Stage,
    Statement,
    Unstage,
    Update,
    ValidatedRead,
    WriteSet,
    decode_command,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.applier.entries import LogEntry
    from raftdjango.applier.operations import Operations
    from raftdjango.writeset import Command, Operation

    Group = list[tuple[LogEntry, Command | None]]

LIGHT_ROWS_MAX = 64
"""Rows that light entries may write or certify, together."""
LIGHT_VALUE_BYTES_MAX = 64 * 1024
"""Longest value, and longest row to be written, that SQLite may meet at them."""


def groups(entries: Sequence[LogEntry]) -> Iterator[tuple[Group, bool | None]]:
    """Entries that may share a COMMIT, in order.  With an entry that may not comes what SQLite's
    foreign keys must be for it; None: they are off and the entries are looked after here.
    """
    group: Group = []
    for entry in entries:
        try:
            command = None if entry.command is None else decode_command(entry.command)
        except MalformedCommand as error:
            if group:
                yield group, None
            raise EnvironmentFault(f"Entry {entry.index} cannot be applied: {error}") from error
        body = command.body if command is not None else None
        if isinstance(body, Restore | Compare):
            if group:
                yield group, None
            yield [(entry, command)], False
            group = []
        elif isinstance(body, WriteSet) and (
            body.foreign_keys_off or Statement in map(type, body.operations)
        ):
            if group:
                yield group, None
            yield [(entry, command)], not body.foreign_keys_off
            group = []
        else:
            group.append((entry, command))
    if group:
        yield group, None


def has_staged_rows(group: Group) -> bool:
    """Whether an entry inserts rows that have come in pieces."""
    bodies = [command.body for _, command in group if command is not None]
    return any(
        isinstance(body, WriteSet) and InsertStaged in map(type, body.operations) for body in bodies
    )


def light_group(entries: Sequence[LogEntry], operations: Operations) -> Group | None:
    """The entries, if one COMMIT does and the work is bounded by rows; else None.

    It is not where old outcomes are pruned, the schema is to be read anew, triggers fire, or keys are
    removed: SQLite looks for children of a key in whatever way it finds.  How long rows are that exist
    already turns out only when they are met: see `light_bounds`.
    """
    light: Group = []
    rows = 0
    try:
        for group, foreign_keys in groups(entries):
            if foreign_keys is not None:
                return None
            light = group
        for entry, command in light:
            body = None if command is None else command.body
            if entry.index % PRUNE_EVERY == 0 or isinstance(body, (Stage, Unstage)):
                return None
            if not isinstance(body, WriteSet):
                continue
            if not operations.knows_schema or _is_unbounded(body):
                return None
            rows += sum(map(_row_count, body.operations))
            if rows > LIGHT_ROWS_MAX:
                return None
            if any(_is_more(each, operations) for each in body.operations):
                return None
    except (EnvironmentFault, Rejected):
        return None  # As the full way will say.
    return light or None


@contextmanager
def light_bounds(connection: sqlite3.Connection, operations: Operations) -> Iterator[None]:
    """Have SQLite raise an error (`is_too_long`) rather than touch what is longer than light."""
    before = connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, LIGHT_VALUE_BYTES_MAX)
    operations.bounded = True
    try:
        yield
    finally:
        operations.bounded = False
        connection.setlimit(sqlite3.SQLITE_LIMIT_LENGTH, before)


def _is_unbounded(write_set: WriteSet) -> bool:
    """Whether tables are compared, or queries repeated: how much work that is cannot be known."""
    reads = write_set.reads
    if reads is not None and (reads.queries or len(reads.tables) > LIGHT_ROWS_MAX):
        return True
    return bool(write_set.expected_digest)


def _row_count(operation: Operation) -> int:
    return len(operation.keys) if isinstance(operation, (BlindUpdate, BlindDelete)) else 1


def _is_more(operation: Operation, operations: Operations) -> bool:
    """Whether it may come to more than its own rows."""
    if isinstance(operation, (Statement, ValidatedRead)):
        return False
    if isinstance(operation, (ChangeWhere, InsertStaged)):
        return True
    return operations.plan(operation.table).has_triggers or _removes_keys(operation, operations)


def _removes_keys(operation: Operation, operations: Operations) -> bool:
    """Whether rows that others may refer to lose a key."""
    if isinstance(operation, (Delete, BlindDelete)):
        return bool(operations.plan(operation.table).incoming)
    if isinstance(operation, (Update, BlindUpdate)):
        plan = operations.plan(operation.table)
        own = len(
            plan.table.columns
        )  # Behind them are generated columns: anything may change those.
        changed = {place for place, _ in operation.changes} if plan.incoming else ()
        keys = (place for link in plan.incoming for place in link.positions)
        return any(place in changed or place >= own for place in keys)
    return False
