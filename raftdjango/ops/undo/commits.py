"""Reads what an undo needs to know about a commit from its log entry."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.client.ids import ORIGIN_SLICE
from raftdjango.entries import BlindUpdate, ChangeWhere, Statement, WriteSet, decode_command
from raftdjango.entries.origins import read_origin
from raftdjango.entries.packed import has_operation
from raftdjango.ops.history.changes import PARTIAL_PREFIX
from raftdjango.sql.schema import fold_case
from raftdjango.sql.tokenizer import tokenize

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.entries import Command
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.sql.tokenizer import Token

_DATA_KEYWORDS = frozenset({"INSERT", "REPLACE", "UPDATE", "DELETE", "WITH"})
_DELETE_FROM = ["DELETE", "FROM"]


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

    altered: set[str]
    written: set[str]


def applied_command(entry: FeedEntry) -> Command | None:
    """Return the entry's command, or None if the entry is empty or was not applied."""
    return decode_command(entry.command) if entry.command and entry.is_applied else None


def is_migration(write_set: WriteSet) -> bool:
    """Return whether `migrate` or a schema editor has made a commit."""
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
    """Find the tables that a commit's statements alter, drop or write to."""
    effects = StatementEffects(set(), set())
    for sql in {item.sql for item in write_set.operations if isinstance(item, Statement)}:
        tokens = list(tokenize(sql))
        symbols = [token.symbol for token in tokens]
        if symbols[:2] in (["ALTER", "TABLE"], ["DROP", "TABLE"]):
            names = [token for token in tokens[2:] if token.symbol not in {"IF", "EXISTS"}]
            effects.altered.add(fold_case(_table_at(names)))
        elif not _DATA_KEYWORDS.isdisjoint(symbols[:1]):
            effects.written.update(_targets(tokens))
    return effects


def _targets(tokens: list[Token]) -> Iterator[str]:
    symbols = [token.symbol for token in tokens]
    for position, symbol in enumerate(symbols):
        if symbol in {"INTO", "UPDATE"} or symbols[position - 1 : position + 1] == _DELETE_FROM:
            has_conflict_clause = symbols[position + 1 : position + 2] == ["OR"]
            start = position + (3 if has_conflict_clause else 1)
            yield fold_case(_table_at(tokens[start : start + 3]))


def _table_at(tokens: list[Token]) -> str:
    """Return the table name at the start of some tokens, which may follow a schema name."""
    has_schema = len(tokens) > 2 and tokens[1].symbol == "."
    return tokens[2 if has_schema else 0].unquoted if tokens else ""
