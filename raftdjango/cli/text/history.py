"""The output of `history`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.utils.translation import ngettext

from raftdjango.conf import main_alias
from raftdjango.messages.advice import follow_up_command
from raftdjango.ops.history.counting import TableCount
from raftdjango.ops.history.selection import likelihood
from raftdjango.ops.history.summary import describe_change
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import format_table
from raftdjango.ops.text.times import format_time, local_time
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from raftdjango.ops.history.reading import Change
    from raftdjango.ops.history.selection import History, ListedChange

HEADINGS = ["database", "index", "time", "machine", "object", "inserted", "updated", "deleted", ""]


class HistoryPrinter:
    """Formats the selected changes as text or JSON.

    The text begins with the change that is most likely to be the mistake.
    """

    def __init__(self, history: History) -> None:
        self._history = history
        self._window = next(iter(history.windows.values()))
        self._shown = [item for item in history.changes if not item.is_internal]
        self._shown.sort(key=likelihood, reverse=True)

    def lines(self) -> Iterator[str]:
        """Yield the lines of the text output."""
        history = self._history
        window = self._window
        since, until = (format_time(ms - ms % 1000) for ms in (window.since_ms, window.until_ms))
        noun = "transaction" if history.transactions == 1 else "transactions"
        yield f"From {since} to {until}: {history.transactions:,} {noun}."
        if self._shown:
            yield from ["", *self._table(), ""]
        else:
            yield "No changes were found. To look further back, use --since."
        yield from self._omissions()
        yield from map(escape_unprintable, self._notes())
        for problem in self._per_database(history.problems):
            yield f"Some entries were skipped. {escape_unprintable(problem)}"
        yield from self._advice()

    def as_json(self) -> dict[str, Any]:
        """Return the JSON output."""
        history = self._history
        return {
            "since": local_time(self._window.since_ms).isoformat(),
            "until": local_time(self._window.until_ms).isoformat(),
            **({"timeline": self._window.timeline.name} if len(history.windows) == 1 else {}),
            "transactions": history.transactions,
            "changes": [
                _change_json(item.change)
                | {
                    "database": item.alias,
                    "undo": self._undo(item),
                    "undo_update": self._undo_update(item),
                }
                for item in history.changes
            ],
            "notes": self._notes(),
            "problems": self._per_database(history.problems),
        }

    def _table(self) -> Iterator[str]:
        rows: list[list[str]] = []
        remarks_by_line = {}
        for item in self._shown:
            rows += self._rows(item)
            remarks_by_line[len(rows)] = self._remarks(item)
        numbers = {"index", "inserted", "updated", "deleted"}
        for number, line in enumerate(format_table(HEADINGS, rows, numbers).split("\n")):
            yield line
            yield from remarks_by_line.get(number, ())

    def _rows(self, item: ListedChange) -> Iterator[list[str]]:
        """Yield a row for each changed object. Only the first row identifies the change."""
        change = item.change
        time = local_time(change.time_ms).replace(tzinfo=None).isoformat(" ", "milliseconds")
        if local_time(self._window.since_ms).date() == local_time(self._window.until_ms).date():
            time = time.partition(" ")[2]
        cells = [item.alias, str(change.index), time, change.machine or "?"]
        remarks = [] if change.kind == "write" else [change.kind]
        if change.transactions > 1:
            remarks.append(f"{change.transactions:,} transactions, up to {change.last_index}")
        remark = ", ".join(remarks)
        for name, count in self._describe(change):
            yield [*cells, self._label(name), *_count_cells(count, remark)]
            cells = [""] * len(cells)
            remark = ""

    def _describe(self, change: Change) -> list[tuple[str, TableCount]]:
        history = self._history
        lines = describe_change(change, history.tables)
        if change.kind != "migration" or history.tables:
            return lines
        # The tables that a deploy creates and fills would bury the other changes.
        losses = [line for line in lines if _may_have_lost_data(line[1])]
        others = len(lines) - len(losses)
        noun = ngettext("table", "tables", others)
        return (
            [*losses, (f"{others:,} {noun} created, altered or filled", TableCount())]
            if others
            else lines
        )

    def _remarks(self, item: ListedChange) -> Iterator[str]:
        change = item.change
        if undo := self._undo(item):
            if change.earlier_updates:
                names = ", ".join(map(self._label, sorted(change.earlier_updates)))
                yield (
                    f"    {escape_unprintable(names)} was updated just before the deletion, "
                    f"starting at index {min(change.earlier_updates.values())}. The deleted rows "
                    "will return as they were before that update."
                )
            purpose = "restore only files" if item.deleted_from == [FILE_TABLE] else "undo"
            yield f"    To {purpose}: {undo}"
        if undo := self._undo_update(item):
            if change.transactions > 1 and not change.is_loop:
                yield (
                    "    The next command undoes every update that this request or script has made "
                    f"to these columns from index {change.index} to {change.last_index}."
                )
            purpose = "undo" if change.total.updated == change.total.rows else "undo the update"
            yield f"    To {purpose}: {undo}"
        elif columns := self._undoable_columns(item):
            yield (
                f"    Several requests have also updated {escape_unprintable(', '.join(columns))}. "
                "To get the commands that undo those updates, list a few requests at a time with "
                "--since and --until."
            )

    def _undo(self, item: ListedChange) -> str | None:
        if not item.deleted_from:
            return None
        change = item.change
        indexes = f"{change.index}-{change.last_index}"
        tables = map(self._label, item.deleted_from)
        return follow_up_command(
            "restore",
            change.restore_point,
            "--deleted-by",
            indexes,
            "--missing-rows",
            *tables,
            *self._source_options(item),
        )

    def _undoable_columns(self, item: ListedChange) -> list[str]:
        if item.change.index < self._history.replaced_at.get(item.alias, 0):
            return []
        return [f"{self._label(table)}.{column}" for table, column in item.updated_columns]

    def _undo_update(self, item: ListedChange) -> str | None:
        change = item.change
        columns = self._undoable_columns(item)
        if not (columns and change.origin):
            return None
        indexes = f"{change.index}-{change.last_index}"
        return follow_up_command(
            "restore",
            change.index - 1,
            "--updated-by",
            indexes,
            "--columns",
            *columns,
            *self._source_options(item),
        )

    def _source_options(self, item: ListedChange) -> list[str]:
        options = {
            "--database": None if item.alias == main_alias() else item.alias,
            "--archive": self._history.archive,
            "--timeline": item.timeline,
        }
        return [word for name, value in options.items() if value for word in (name, value)]

    def _label(self, table: str) -> str:
        """Return the name under which a table appears."""
        for model in apps.get_models():
            if model._meta.db_table == table and not model._meta.proxy:
                return str(model._meta.label)
        return table

    def _omissions(self) -> Iterator[str]:
        history = self._history
        if history.internal_transactions:
            yield (
                "Transactions that only updated raftdjango's internal records of uploads, tasks, "
                f"locks or the cache: {history.internal_transactions:,}."
            )
        shown = sum(item.change.transactions for item in self._shown)
        if omitted := history.transactions - history.internal_transactions - shown:
            yield (
                f"Transactions not shown: {omitted:,}. To see them, use --model, --since or "
                "--limit."
            )

    def _advice(self) -> Iterator[str]:
        if any(item.deleted_from or self._undo_update(item) for item in self._shown):
            yield (
                "Each command shows a preview first. It restores only what its change deleted or "
                "overwrote, and keeps all later writes."
            )
        if any(item.deleted_from for item in self._shown):
            yield (
                "To restore every row that has been deleted from those tables since then, omit "
                "--deleted-by."
            )

    def _notes(self) -> list[str]:
        notes = {}
        for position, (alias, window) in enumerate(self._history.windows.items()):
            # A line for each new or idle shard would bury the list.
            skipped = window.range_notes if position else []
            notes[alias] = [note for note in window.notes if note not in skipped]
        return self._per_database(notes)

    def _per_database(self, messages: Mapping[str, Iterable[str]]) -> list[str]:
        return [f"Database {alias}: {message}" for alias in messages for message in messages[alias]]


def _may_have_lost_data(count: TableCount) -> bool:
    return bool(count.updated or count.deleted) or count.schema == "dropped"


def _count_cells(count: TableCount, remark: str) -> list[str]:
    """Return the cells for the inserted, updated and deleted counts and for the remarks."""
    cells = [
        f"{number:,}" if number else "" for number in (count.inserted, count.updated, count.deleted)
    ]
    remarks = [remark] if remark else []
    if count.schema:
        remarks.append(f"table {count.schema}")
    return [*cells, "; ".join(remarks)]


def _change_json(change: Change) -> dict[str, Any]:
    return {
        "index": change.index,
        "time": local_time(change.time_ms).isoformat(),
        "last_index": change.last_index,
        "last_time": local_time(change.last_time_ms).isoformat(),
        "transactions": change.transactions,
        "machine": change.machine or None,
        "kind": change.kind,
        "tables": {name: count._asdict() for name, count in sorted(change.tables.items())},
        "named": [
            {"table": table, "name": name, **count._asdict()}
            for (table, name), count in sorted(change.counts_by_row_name.items())
        ],
        "earlier_updates": change.earlier_updates,
    }
