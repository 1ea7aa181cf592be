"""Formats what `raftctl backup`, `restore` and `history` print."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.archive.reader import describe_timelines
from raftdjango.ops.history.summary import describe_change, tables_to_restore
from raftdjango.ops.subcommands.formatting import format_number, format_table, shell_word
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.times import format_time, local_time

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping, Sequence

    from raftdjango.ops.history.counting import TableCount
    from raftdjango.ops.history.reading import Change
    from raftdjango.ops.history.summary import Summary
    from raftdjango.ops.history.window import Window
    from raftdjango.ops.missing_rows.plan import Plan
    from raftdjango.ops.restore.preview import TableChange
    from raftdjango.ops.restore.restore_points import RestorePoint
    from raftdjango.ops.restore.tasks import RestoredTasks

TASK_NAMES_SHOWN_MAX = 10


def restore_command(*arguments: object, **options: object) -> str:
    """Return a command line of `restore`, without the options that are empty."""
    named = [word for name, value in options.items() if value for word in (f"--{name}", value)]
    return " ".join(
        ["manage.py raftctl restore", *(shell_word(str(w)) for w in (*named, *arguments))]
    )


def restore_point_json(point: RestorePoint) -> dict[str, Any]:
    """Return the value of the key `as_of`."""
    moment = point.position
    requested_ms = point.requested_ms
    return {
        "asked": None if requested_ms is None else local_time(requested_ms).isoformat(),
        "index": moment.index,
        "time": local_time(moment.time_ms).isoformat(),
        "timeline": moment.timeline.name,
        "latest": point.is_latest,
        "others": [],  # A time that has other meanings is refused.
    }


def format_restore_point(point: RestorePoint) -> str:
    """Say how `--as-of` was understood."""
    moment = point.position
    requested_ms = point.requested_ms
    entry = f"log index {moment.index}, of {format_time(moment.time_ms)}"
    if requested_ms is None:
        lines = [f'"{point.as_of}" is {entry}.']
    else:
        lines = [
            f'"{point.as_of}" is {format_time(requested_ms)}. The last entry up to then is {entry}.'
        ]
    if point.is_latest:
        lines.append("The archive ends there.")
    if others := point.other_timelines:
        lines.append(
            f"The archive has several timelines. This is {describe_timelines([moment.timeline])}. With "
            f"--timeline you can choose {describe_timelines(others)}."
        )
    return "\n".join(lines)


def format_preview(changes: Sequence[TableChange]) -> str:
    """Return the table of row counts that `restore` shows before it asks."""
    if not changes:
        return "The file has the same rows as the cluster."
    headings = ["table", "rows now", "then", "added", "removed", "changed"]
    rows = [[change.name, *map(format_number, change[1:])] for change in changes]
    return format_table(headings, rows, right=set(headings[1:]))


def format_tasks(tasks: RestoredTasks) -> list[str]:
    """Return a paragraph for each group of Celery tasks that a restore affects."""
    groups = [
        (
            tasks.repeated,
            "Tasks that will run again if they have already run since the backup",
            "To restore without running them, add --hold-tasks.",
        ),
        (
            tasks.held,
            "Tasks of the backup that will be held back",
            "To run any of them, choose 'Send again' in the admin's 'Queued tasks' or 'Tasks to be "
            "sent'.",
        ),
        (
            tasks.lost,
            "Tasks that will be lost because they were queued after the backup",
            "If you still need them, send them again after the restore.",
        ),
        (
            tasks.kept,
            "Tasks of the backup that are still waiting and will stay queued",
            "Stop Celery's workers first: a task that starts before the restore ends runs twice.",
        ),
    ]
    return [
        f"{heading}: {counts.total():,}\n{_format_task_names(counts)}\n{advice}"
        for counts, heading, advice in groups
        if counts
    ]


def _format_task_names(counts: Counter[str]) -> str:
    shown = counts.most_common(TASK_NAMES_SHOWN_MAX)
    lines = [f"  * {escape_unprintable(name) or '(no name)'}: {count:,}" for name, count in shown]
    if others := counts.total() - sum(count for _, count in shown):
        lines.append(f"  * tasks with other names: {others:,}")
    return "\n".join(lines)


def format_plan(plan: Plan) -> str:
    """Return what `restore --missing-rows` shows before it asks."""
    headings = ["table", "rows to bring back", "to link again", "in conflict"]
    rows = [[table.name, *map(format_number, table[1:])] for table in plan.tables]
    return "\n".join(
        [
            format_table(headings, rows, right=set(headings[1:])),
            *map(escape_unprintable, plan.notes),
        ]
    )


def change_json(change: Change) -> dict[str, Any]:
    """Return one item of `changes` in `raftctl history --json`."""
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
            for (table, name), count in sorted(change.named.items())
        ],
    }


def format_history(window: Window, summary: Summary, problems: Sequence[str]) -> str:
    """Return the list of transactions, with a line for each table that one has changed."""
    total, left_out = summary.transactions, summary.transactions - summary.bookkeeping
    lines = [
        f"From {format_time(window.since_ms)} to {format_time(window.until_ms)}: "
        f"{total:,} transaction{'s' * (total != 1)}."
    ]
    has_days = local_time(window.since_ms).date() != local_time(window.until_ms).date()
    rows = []
    for change in summary.changes:
        time = local_time(change.time_ms).replace(tzinfo=None).isoformat(" ", "milliseconds")
        what = change.kind if change.kind != "write" else ""
        if change.transactions > 1:
            what = f"{change.transactions:,} transactions, up to {change.last_index}"
        first = [str(change.index), time if has_days else time[11:], change.machine or "?"]
        items = describe_change(change, summary.requested_tables)
        left_out -= change.transactions if items else 0
        for name, count in items:
            rows.append([*first, name, *_counts(count, what)])
            first, what = ["", "", ""], ""
    if rows:
        subject = "what" if any(each.named for each in summary.changes) else "table"
        headings = ["index", "time", "machine", subject, "inserted", "updated", "deleted", ""]
        lines += ["", format_table(headings, rows, right={"index", *headings[4:7]}), ""]
    if summary.bookkeeping:
        lines.append(
            f"{summary.bookkeeping:,} did only raftdjango's bookkeeping, for uploads, tasks or locks."
        )
    if left_out:
        lines.append(
            f"{left_out:,} smaller ones are left out. To see them, narrow the time, name a "
            "--table, or raise --limit."
        )
    lines += window.notes
    lines += [f"Some entries are left out. {escape_unprintable(problem)}" for problem in problems]
    return "\n".join(lines) + "\n"


def _counts(count: TableCount, what: str) -> list[str]:
    numbers = [
        f"{each:,}" if each else "" for each in (count.inserted, count.updated, count.deleted)
    ]
    return [*numbers, "; ".join(filter(None, [what, count.schema and f"table {count.schema}"]))]


def format_advice(change: Change, parents: Mapping[str, set[str]], **options: object) -> str:
    """Return the commands that go back to just before a change."""
    before = ("--as-of", change.index - 1)
    lines = [f"The most rows were deleted or overwritten at index {change.index}."]
    if tables := tables_to_restore(change, parents):
        lines += [
            "To bring back the deleted rows, and keep all later writes:",
            f"    {restore_command(*before, '--missing-rows', *tables, **options)}",
        ]
    lines += [
        "To put the whole database back to just before it:",
        f"    {restore_command(*before, **options)}",
    ]
    return "\n".join(lines)
