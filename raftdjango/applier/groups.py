"""Which entries may share a COMMIT, and which are so little work that a caller may wait for them."""

from __future__ import annotations

from math import inf
from typing import TYPE_CHECKING

from raftdjango.applier.faults import Rejected
from raftdjango.applier.outcomes import PRUNE_EVERY
from raftdjango.entries import (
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
from raftdjango.entries.errors import EnvironmentFault

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from raftdjango.applier.entries import LogEntry
    from raftdjango.applier.operations import Operations
    from raftdjango.applier.plans import Plan
    from raftdjango.entries import Command, Operation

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
        if type(body) is WriteSet:
            is_alone = body.foreign_keys_off or Statement in map(type, body.operations)
        else:
            is_alone = isinstance(body, Restore | Compare)
        if is_alone:
            if group:
                yield group, None
            yield [(entry, command)], isinstance(body, WriteSet) and not body.foreign_keys_off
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
    already turns out only when they are met: see `LIGHT_VALUE_BYTES_MAX`.
    """
    light: Group = []
    rows = 0.0
    try:
        for group, foreign_keys in groups(entries):
            if foreign_keys is not None:
                return None
            light = group
        for entry, command in light:
            body = None if command is None else command.body
            if entry.index % PRUNE_EVERY == 0:
                return None
            if type(body) is WriteSet:
                rows += _rows_of(body, operations)
            elif isinstance(body, Stage | Unstage):
                return None
            if rows > LIGHT_ROWS_MAX:
                return None
    except (EnvironmentFault, Rejected):
        return None  # As the full way will say.
    return light or None


def _rows_of(write_set: WriteSet, operations: Operations) -> float:
    """How many rows it writes or certifies at most; infinite where that cannot be known."""
    reads = write_set.reads
    if reads is not None and (reads.queries or len(reads.tables) > LIGHT_ROWS_MAX):
        return inf
    rows = len(write_set.operations)
    if write_set.expected_digest or rows > LIGHT_ROWS_MAX or not operations.knows_schema:
        return inf
    for operation in write_set.operations:
        if isinstance(operation, (Statement, ChangeWhere, InsertStaged)):
            return inf
        if isinstance(operation, ValidatedRead):
            continue
        plan = operations.plan(operation.table)
        if plan.has_triggers or (plan.incoming and _removes_keys(operation, plan)):
            return inf
        if plan.formats_text:  # Beyond `LIGHT_VALUE_BYTES_MAX` printf() gives NULL, not an error.
            return inf
        if isinstance(operation, (BlindUpdate, BlindDelete)):
            rows += len(operation.keys) - 1
    return rows


def _removes_keys(operation: Operation, plan: Plan) -> bool:
    """Whether rows that others may refer to lose a key."""
    if isinstance(operation, (Update, BlindUpdate)):
        own = len(plan.table.columns)  # Anything may change the generated columns behind them.
        changed = {place for place, _ in operation.changes}
        keys = (place for link in plan.incoming for place in link.positions)
        return any(place in changed or place >= own for place in keys)
    return isinstance(operation, (Delete, BlindDelete))
