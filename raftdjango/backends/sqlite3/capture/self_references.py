"""Repairs the journal where a foreign key's action changed a row during that row's own update.

The capture trigger of an update fires after the actions that the update causes. If a row refers to
its own key, the journal therefore has the action's update before the update that caused it.
Likewise, UPDATE OR REPLACE reads its row before it deletes the conflicting rows, whose actions may
change that row. In both cases the applier would reject the before-images.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.backends.sqlite3.capture.triggers import (
    DELETED,
    INSERTED,
    MOVES_TO,
    NEW,
    OLD,
    STATEMENT,
)
from raftdjango.entries import row_digest

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import JournalRow
    from raftdjango.entries import Row, Table

    Identity = tuple[str, Row]


@dataclass(slots=True)
class _Update:
    number: int
    table: Table
    old: Row
    new: Row
    captured_old: Row
    """The old row as the trigger saw it, which `old` may correct."""


def merge_self_updates(
    rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]
) -> Sequence[JournalRow]:
    """Return the journal such that each update starts from the row that the last one left."""
    if not any(spec.has_actions for spec in specs.values()):
        return rows
    return list(_Merger(specs).merged(rows))


class _Merger:
    def __init__(self, specs: Mapping[int, TableSpec]) -> None:
        self._specs = specs
        self._steps: list[JournalRow | _Update] = []
        self._images: dict[Identity, Row | None] = {}
        """Each row as the steps so far have left it, or None if it was deleted."""

    def merged(self, rows: Sequence[JournalRow]) -> Iterator[JournalRow]:
        old: Row = ()
        for number, op, values in rows:
            if op == STATEMENT:
                self._images.clear()
            spec = None if number is None else self._specs.get(number)
            if number is None or spec is None or not spec.has_actions:
                self._steps.append((number, op, values))
                continue
            row = values[: len(spec.table.columns)]
            if op == OLD:
                old = row
            elif op == NEW:
                self._updated(_Update(number, spec.table, old, row, captured_old=old))
            else:
                self._steps.append((number, op, values))
                if op == MOVES_TO:  # The conflicting row is deleted without a journal row.
                    self._images.pop(_identity(spec.table, row), None)
                elif op in {INSERTED, DELETED}:
                    self._images[_identity(spec.table, row)] = row if op == INSERTED else None
        for step in self._steps:
            if isinstance(step, _Update):
                yield step.number, OLD, step.old
                yield step.number, NEW, step.new
            else:
                yield step

    def _updated(self, update: _Update) -> None:
        at, to = _identity(update.table, update.old), _identity(update.table, update.new)
        known = self._images.get(at)
        stale = at in self._images and (known is None or not _same(known, update.old))
        if stale or (to != at and self._images.get(to) is not None):
            start = self._first_consequence(update)
            first = None if start is None else self._steps[start]
            if isinstance(first, _Update) and _identity(update.table, first.captured_old) == at:
                update.old = update.captured_old if first.old is first.captured_old else first.old
            elif known is not None:
                update.old = known
            if start is not None:
                self._merge(update, start)
        self._steps.append(update)
        self._images[at] = None
        self._images[_identity(update.table, update.new)] = update.new

    def _first_consequence(self, update: _Update) -> int | None:
        """Return the position of the first earlier step that this update has caused, if any."""
        found, first = None, update.new
        for position in range(len(self._steps) - 1, -1, -1):
            step = self._steps[position]
            if not isinstance(step, _Update):
                continue
            if found is not None and not _results_in(step, update.table, first):
                continue
            if _starts_from(step, update.table, update.new):
                found, first = position, step.captured_old
        return found

    def _merge(self, update: _Update, start: int) -> None:
        """Merge an update and the steps that it caused into one update.

        Two updates in the right order would not do: if SQLite's own actions are on when the entry
        is applied, the first update would already carry out the second.
        """
        kept: list[JournalRow | _Update] = []
        seen_as = update.new
        for step in self._steps[start:]:
            if isinstance(step, _Update) and _starts_from(step, update.table, seen_as):
                self._images.pop(_identity(step.table, step.captured_old), None)
                seen_as = step.new
            else:
                kept.append(step)
        update.new = seen_as
        self._steps[start:] = kept


def _starts_from(step: _Update, table: Table, row: Row) -> bool:
    return step.table.name == table.name and _same(step.captured_old, row)


def _results_in(step: _Update, table: Table, row: Row) -> bool:
    return step.table.name == table.name and _same(step.new, row)


def _identity(table: Table, row: Row) -> Identity:
    return table.name, table.key_of(row)


def _same(one: Row, other: Row) -> bool:
    return one == other and row_digest(one) == row_digest(other)
