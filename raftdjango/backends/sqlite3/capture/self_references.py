"""Repair the journal when a foreign key action changes a row while that row is being updated.

The capture trigger for an update fires after any foreign key actions that the update causes. If a
row references its own primary key, the journal therefore lists the action's update before the
update that caused it. Similarly, UPDATE OR REPLACE reads the target row before it deletes the
conflicting rows, and those deletions can cause actions that change the target row. In both cases,
the recorded before-images would not match and the applier would reject the entry.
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
from raftdjango.formats.entries import row_digest

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.backends.sqlite3.capture.triggers import JournalRow
    from raftdjango.formats.entries import Row, Table

    RowId = tuple[str, Row]


@dataclass(slots=True)
class _Update:
    spec_number: int
    table: Table
    old: Row
    new: Row
    captured_old: Row
    """The old row as recorded by the capture trigger, before any correction to `old`."""


def merge_self_updates(
    rows: Sequence[JournalRow], specs: Mapping[int, TableSpec]
) -> Sequence[JournalRow]:
    """Rewrite the journal so that each update of a row starts from the previous update's result."""
    if not any(spec.has_actions for spec in specs.values()):
        return rows
    merger = _Merger(specs)
    merger.add_rows(rows)
    return list(merger.merged_rows())


class _Merger:
    def __init__(self, specs: Mapping[int, TableSpec]) -> None:
        self._specs = specs
        self._steps: list[JournalRow | _Update] = []
        self._image_by_row_id: dict[RowId, Row | None] = {}
        """The state of each row after the steps so far, or None if the row has been deleted."""

    def add_rows(self, rows: Sequence[JournalRow]) -> None:
        old: Row = ()
        for spec_number, op, values in rows:
            if op == STATEMENT:
                self._image_by_row_id.clear()
            spec = None if spec_number is None else self._specs.get(spec_number)
            if spec_number is None or spec is None or not spec.has_actions:
                self._steps.append((spec_number, op, values))
                continue
            row = values[: len(spec.table.columns)]
            if op == OLD:
                old = row
            elif op == NEW:
                self._add_update(_Update(spec_number, spec.table, old, row, captured_old=old))
            else:
                self._steps.append((spec_number, op, values))
                self._track_image(spec.table, op, row)

    def merged_rows(self) -> Iterator[JournalRow]:
        for step in self._steps:
            if isinstance(step, _Update):
                yield step.spec_number, OLD, step.old
                yield step.spec_number, NEW, step.new
            else:
                yield step

    def _track_image(self, table: Table, op: str, row: Row) -> None:
        if op == MOVES_TO:
            # Any row that already has this key is deleted without a record in the journal.
            self._image_by_row_id.pop(_row_id(table, row), None)
        elif op == INSERTED:
            self._image_by_row_id[_row_id(table, row)] = row
        elif op == DELETED:
            self._image_by_row_id[_row_id(table, row)] = None

    def _add_update(self, update: _Update) -> None:
        source = _row_id(update.table, update.old)
        target = _row_id(update.table, update.new)
        image = self._image_by_row_id.get(source)
        is_stale = source in self._image_by_row_id and (
            image is None or not _same_row(image, update.old)
        )
        if is_stale or (target != source and self._image_by_row_id.get(target) is not None):
            self._repair(update, source, image)
        self._steps.append(update)
        self._image_by_row_id[source] = None
        # A repair may have changed `update.new`, so `target` cannot be reused here.
        self._image_by_row_id[_row_id(update.table, update.new)] = update.new

    def _repair(self, update: _Update, source: RowId, image: Row | None) -> None:
        """Correct an update's before-image, and merge the update with any steps that it caused."""
        start = self._first_consequence(update)
        first_step = None if start is None else self._steps[start]
        if (
            isinstance(first_step, _Update)
            and _row_id(update.table, first_step.captured_old) == source
        ):
            was_corrected = first_step.old is not first_step.captured_old
            update.old = first_step.old if was_corrected else update.captured_old
        elif image is not None:
            update.old = image
        if start is not None:
            self._merge(update, start)

    def _first_consequence(self, update: _Update) -> int | None:
        """Return the index of the first step that was caused by this update, or None."""
        first_index = None
        first_old = update.new
        for index in range(len(self._steps) - 1, -1, -1):
            step = self._steps[index]
            if not isinstance(step, _Update):
                continue
            if first_index is not None and not _results_in(step, update.table, first_old):
                continue
            if _starts_from(step, update.table, update.new):
                first_index = index
                first_old = step.captured_old
        return first_index

    def _merge(self, update: _Update, start: int) -> None:
        """Merge an update and the cascaded updates that it caused into a single update.

        Reordering the updates would not be enough. If foreign key actions are enabled when the
        entry is applied, the first update would already perform the second.
        """
        remaining: list[JournalRow | _Update] = []
        current_row = update.new
        for step in self._steps[start:]:
            if isinstance(step, _Update) and _starts_from(step, update.table, current_row):
                self._image_by_row_id.pop(_row_id(step.table, step.captured_old), None)
                current_row = step.new
            else:
                remaining.append(step)
        update.new = current_row
        self._steps[start:] = remaining


def _starts_from(step: _Update, table: Table, row: Row) -> bool:
    return step.table.name == table.name and _same_row(step.captured_old, row)


def _results_in(step: _Update, table: Table, row: Row) -> bool:
    return step.table.name == table.name and _same_row(step.new, row)


def _row_id(table: Table, row: Row) -> RowId:
    return table.name, table.key_of(row)


def _same_row(left: Row, right: Row) -> bool:
    return left == right and row_digest(left) == row_digest(right)
