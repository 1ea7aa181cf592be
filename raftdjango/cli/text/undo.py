"""The preview and the result of `undo`, as text and as JSON."""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Any

from raftdjango.cli.text.restore import describe_cache_error, describe_emptied_cache
from raftdjango.cli.text.rows import CACHE_KEPT
from raftdjango.conf import main_alias
from raftdjango.ops.history.naming import TableNames, describe_origin, user_names
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.tables import format_number, format_table
from raftdjango.ops.text.times import format_time
from raftdjango.ops.undo.conflicts import describe_conflict, name_row
from raftdjango.ops.undo.display import LONG_CHANGE_S, format_value, is_secret
from raftdjango.ops.undo.notes import undo_notes
from raftdjango.ops.undo.rows import Action, Reason
from raftdjango.utils.advice import command, follow_up_command, instruction
from raftdjango.utils.wording import format_duration

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.ops.dialog import Dialog
    from raftdjango.ops.history.changes import Change
    from raftdjango.ops.undo.applying import UndoResult
    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.rows import Conflict, Row, RowId, Values

CONFLICTS_SHOWN_MAX = 20
"""The number of conflicts that a preview lists. A dry run lists all of them."""
ADVICE_SHOWN_MAX = 5
EXAMPLES_MAX = 8
EXAMPLES_PER_TABLE = 2
COLUMNS_SHOWN_MAX = 5
LINES_PER_MESSAGE = 500
"""Each message to the operator's computer has a cost, and a list of conflicts can be very long."""


class UndoPrinter:
    """Shows what a plan would do, and then what it has done."""

    def __init__(self, plan: UndoPlan, dialog: Dialog) -> None:
        self._plan = plan
        self._dialog = dialog
        self._names = TableNames()
        self._users = user_names(change.origin.user for change in plan.changes if change.origin)
        self._notes = [note.text for note in undo_notes(plan)]
        self._result: UndoResult | None = None

    def _say(self, lines: Iterable[str]) -> None:
        escaped = map(escape_unprintable, lines)
        while batch := list(islice(escaped, LINES_PER_MESSAGE)):
            self._dialog.say("\n".join(batch))

    # The preview

    def preview(self, *, lists_all: bool) -> None:
        """Show the changes, the counts, some example rows and the conflicts."""
        total = self._plan.total
        for change in self._plan.changes:
            self._say(self._describe_change(change))
        if total.writes or total.left:
            self._dialog.say(f"\n{self._format_counts()}")
        if total.writes:
            self._say(["", "For example:", *islice(self._examples(), EXAMPLES_MAX)])
        if total.left:
            self._say(self._describe_conflicts(None if lists_all else CONFLICTS_SHOWN_MAX))
        if total.incomplete:
            self._say(
                [f"Rows that would return without some of their children: {total.incomplete:,}."]
            )
        self._say(self._notes)

    def _user(self, change: Change) -> str:
        return self._users[change.origin.user] if change.origin else ""

    def _describe_change(self, change: Change) -> Iterator[str]:
        parts = [describe_origin(change) or "origin not recorded"]
        if user := self._user(change):
            parts.append(f"by {user}")
        parts.append(f"at {format_time(change.time_ms)}")
        subject = "Change" if change.is_whole else "Commits starting with"
        yield f"{subject} {change.id}: {', '.join(parts)}"
        # The operator may think of one statement, although a whole shell session is selected.
        if (duration_s := (change.last_time_ms - change.time_ms) / 1000) >= LONG_CHANGE_S:
            listing = instruction("history", "--change", change.id)
            yield (
                f"    It has {change.commit_count:,} commits over {format_duration(duration_s)}. "
                f"To undo only some of them, first {listing}."
            )
        if phrases := self._names.describe(change):
            yield f"    {', '.join(phrases)}"

    def _label(self, table: str) -> str:
        """Return the name that `--model` accepts for a table."""
        model = self._names.model(table)
        return model._meta.label if model else table

    def _format_counts(self) -> str:
        headings = ["database", "model", "to restore", "to revert", "to remove", "conflicts"]
        rows = [
            [alias, self._label(table), *map(format_number, counts[:4])]
            for (alias, table), counts in self._plan.counts.items()
        ]
        start = 1 if all(alias == main_alias() for alias, _ in self._plan.counts) else 0
        return format_table(headings[start:], [row[start:] for row in rows], headings[2:])

    def _name(self, row: RowId) -> str:
        return name_row(row, self._names)

    def _tables(self, field: str) -> list[str]:
        """Return the tables for which a field of the counts is not zero."""
        counts = self._plan.counts
        return list(dict.fromkeys(key[1] for key in counts if getattr(counts[key], field)))

    def _examples(self) -> Iterator[str]:
        tables = self._tables("writes")
        per_table = EXAMPLES_PER_TABLE if len(tables) * EXAMPLES_PER_TABLE <= EXAMPLES_MAX else 1
        for table in tables:
            rows = (row for row in self._plan.rows(table) if row.conflict is None)
            for row in islice(rows, per_table):
                yield f"  * {self._describe_example(row)}"

    def _describe_example(self, row: Row) -> str:
        name = self._name(row.id)
        table = row.id.table
        before = row.before or {}
        now = row.now or {}
        if row.action is Action.RESTORE:
            return f"{name} returns: {_format_values(table, before)}"
        if row.action is Action.REMOVE:
            return f"{name} is removed: {_format_values(table, now)}"
        changes = [
            f"{column} returns from {format_value(table, column, now.get(column))} to "
            f"{format_value(table, column, value)}"
            for column, value in before.items()
        ]
        return f"{name}: {_abbreviate(changes)}"

    # Conflicts

    def _conflicting_rows(self) -> Iterator[tuple[Conflict, Row]]:
        """Yield the causes first, because the rows that depend on them can be many."""
        for is_dependent in (False, True):
            for table in self._tables("left"):
                for row in self._plan.rows(table):
                    if row.conflict and (row.conflict.reason is Reason.DEPENDS) == is_dependent:
                        yield row.conflict, row

    def _describe_conflicts(self, count_max: int | None) -> Iterator[str]:
        yield ""
        yield "These rows have conflicts, so they cannot be undone:"
        advice: dict[str, None] = {}
        for conflict, row in islice(self._conflicting_rows(), count_max):
            yield f"  * {describe_conflict(conflict, self._name)}"
            if row.action is Action.REVERT:
                yield f"    Before the change: {_format_values(row.id.table, row.before or {})}"
            if len(advice) < ADVICE_SHOWN_MAX and (text := self._plan.advise(conflict)):
                advice[text] = None
        if count_max and self._plan.total.left > count_max:
            remaining = self._plan.total.left - count_max
            yield f"  * And {remaining:,} more. To list all of them, add --dry-run."
        yield from advice

    def question(self) -> str:
        """Return the question with which the operator confirms the preview."""
        count = self._plan.total.writes
        return "Undo this row?" if count == 1 else f"Undo these {count:,} rows?"

    # The result

    def finish(self, result: UndoResult, *, empties_cache: bool) -> None:
        """Show what was undone, what was left, and how to undo the undo."""
        self._result = result
        if result.id is None:
            self._say(["There is nothing left to undo. Nothing was changed."])
            return
        lines = list(map(describe_emptied_cache, result.emptied_caches))
        if not empties_cache:
            lines.append(CACHE_KEPT)
        lines.append(
            "The rows were written without calling save() or sending signals. Emails and other "
            "effects outside the databases were not taken back."
        )
        lines += self._describe_totals(result)
        self._say([*lines, "To undo this undo, run:", f"    {command('undo', result.id)}"])

    def _describe_totals(self, result: UndoResult) -> Iterator[str]:
        counts = result.counts
        yield f"Rows undone: {result.whole:,}."
        if counts.incomplete:
            yield f"Rows that returned without some of their children: {counts.incomplete:,}."
        if result.altered:
            yield f"Triggers changed the values of {result.altered:,} of these rows."
        if counts.left:
            left = [
                self._names.noun(table).counted(table_counts.left)
                for (_, table), table_counts in self._plan.counts.items()
                if table_counts.left
            ]
            yield f"Left because of conflicts: {', '.join(left)}."
        if self._plan.models:
            yield "The change's writes to other models were left."

    def describe_cache_errors(self, result: UndoResult) -> str:
        """Return the error for an undo that has written its rows, but not emptied the cache."""
        return "\n".join(describe_cache_error(*item) for item in result.cache_errors.items())

    # JSON

    def as_json(self) -> dict[str, Any]:
        """Return the preview for `--json`. It has no values, apart from the rows' keys."""
        plan = self._plan
        return {
            "changes": [
                {
                    "id": str(change.id),
                    "time": format_time(change.time_ms),
                    "user": self._user(change),
                    "origin": describe_origin(change),
                }
                for change in plan.changes
            ],
            "tables": [
                {"database": alias, "model": self._label(table), **counts._asdict()}
                for (alias, table), counts in plan.counts.items()
            ],
            "conflicts": list(map(self._conflict_json, plan.conflicts())),
            "notes": self._notes,
        }

    def _conflict_json(self, conflict: Conflict) -> dict[str, Any]:
        return {
            "database": conflict.row.alias,
            "model": self._label(conflict.row.table),
            "row": self._name(conflict.row),
            "reason": conflict.reason.value,
            "columns": list(conflict.columns),
            "later": conflict.later and str(conflict.later),
            "text": describe_conflict(conflict, self._name),
        }

    def result_as_json(self) -> dict[str, Any] | None:
        """Return the result for `--json`, or None unless the undo has been completed."""
        result = self._result
        if result is None or result.id is None:
            return None
        return {
            "id": str(result.id),
            "undone": result.whole,
            "incomplete": result.counts.incomplete,
            "left": result.counts.left,
            "undo": follow_up_command("undo", result.id),
        }


def _format_values(table: str, values: Values) -> str:
    def is_blank(column: str) -> bool:
        return values[column] in {None, ""} or is_secret(table, column, values[column])

    # Only a few columns are shown, so begin with those by which the operator can recognize the row.
    columns = sorted(values, key=is_blank)
    return _abbreviate([f"{name}={format_value(table, name, values[name])}" for name in columns])


def _abbreviate(phrases: list[str]) -> str:
    remaining = len(phrases) - COLUMNS_SHOWN_MAX
    shown = ", ".join(phrases[:COLUMNS_SHOWN_MAX])
    return f"{shown}, and {remaining:,} more" if remaining > 0 else shown
