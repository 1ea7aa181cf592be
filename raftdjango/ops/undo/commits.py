"""Reads what an undo needs to know about a commit from its log entry."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.node_client.ids import ORIGIN_SLICE
from raftdjango.formats.entries import BlindUpdate, ChangeWhere, Statement, WriteSet, decode_command
from raftdjango.formats.entries.origins import read_origin
from raftdjango.formats.entries.packed import has_operation
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.history.changes import PARTIAL_PREFIX
from raftdjango.ops.history.statements import target_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.entries import Command
    from raftdjango.formats.entries.feed import FeedEntry


class Commit(NamedTuple):
    """A transaction that has written to a watched table."""

    time_ms: int
    origin_id: bytes
    named: dict[str, list[str]]
    """The case-folded columns that its statements set by name, by table."""


class Undo(NamedTuple):
    """An earlier undo."""

    origin_id: bytes
    first_commit: int
    undoes: tuple[bytes, ...]
    is_partial: bool


class StatementEffects(NamedTuple):
    """The case-folded tables that the SQL statements of a commit may have affected."""

    created: set[str]
    altered: set[str]
    written: set[str]
    replaced: set[str]
    """The tables among `written` that may have lost rows to REPLACE, which fires no triggers."""


def applied_command(entry: FeedEntry) -> Command | None:
    """Return the entry's command, or None if the entry is empty or was not applied."""
    return decode_command(entry.command) if entry.command and entry.is_applied else None


def may_be_migration(write_set: WriteSet) -> bool:
    """Return whether `migrate` has made a commit, or whether it may change the schema."""
    return bool(write_set.fence) or has_operation(write_set, Statement)


def read_commit(entry: FeedEntry, command: Command) -> tuple[Commit, Undo | None]:
    """Describe an applied write-set, and the undo that it belongs to, if any."""
    assert entry.command
    assert isinstance(command.body, WriteSet)
    origin = read_origin(entry.command)
    origin_id = command.proposal_id[ORIGIN_SLICE]
    if origin and origin.undoes:
        # The columns that an undo names in one row say nothing about its other rows.
        is_partial = origin.name.startswith(PARTIAL_PREFIX)
        undo = Undo(origin_id, entry.index, origin.undoes, is_partial)
        return Commit(entry.time_ms, origin_id, {}), undo
    named = defaultdict(list)
    for table, column in {*(origin.assigned if origin else ()), *_blindly_named(command.body)}:
        named[table].append(column)
    return Commit(entry.time_ms, origin_id, dict(named)), None


def _blindly_named(write_set: WriteSet) -> Iterator[tuple[str, str]]:
    if not (has_operation(write_set, BlindUpdate) or has_operation(write_set, ChangeWhere)):
        return
    for operation in write_set.operations:
        if isinstance(operation, BlindUpdate):
            positions = set(dict(operation.changes))
        elif isinstance(operation, ChangeWhere):
            positions = set(operation.columns)
        else:
            continue
        table = operation.table
        if len(positions.union(table.key)) < len(table.columns):
            for position in positions:
                yield fold_case(table.name), fold_case(table.columns[position])


def row_tables(write_set: WriteSet, *kinds: type) -> set[str]:
    """Return the case-folded tables of the row operations, or of those of the given types."""
    return {
        fold_case(operation.table.name)
        for operation in write_set.operations
        if not isinstance(operation, Statement) and (not kinds or type(operation) in kinds)
    }


def statement_effects(write_set: WriteSet) -> StatementEffects:
    """Find the tables that a commit's SQL statements affect.

    An ordinary transaction has statements too, for example if it writes text that is not UTF-8.
    """
    effects = StatementEffects(set(), set(), set(), set())
    if not has_operation(write_set, Statement):
        return effects
    statements = {item.sql for item in write_set.operations if isinstance(item, Statement)}
    for target in filter(None, map(target_of, statements)):
        table = fold_case(target.table)
        if target.verb == "CREATE":
            effects.created.add(table)
        elif target.verb in {"ALTER", "RENAME", "DROP"}:
            effects.altered.add(table)
        else:
            effects.written.add(table)
        if target.replaces:
            effects.replaced.add(table)
    return effects
