"""Output formatting for the `backup` and `restore` subcommands."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.archive.reader import describe_timelines
from raftdjango.messages.advice import HERE, follow_up_command, is_for_console_script
from raftdjango.messages.wording import format_duration
from raftdjango.ops.backups.catalog import format_backup_time
from raftdjango.ops.backups.manifest import now_ms
from raftdjango.ops.subcommands.formatting import format_number, format_table
from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.times import format_time, local_time

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.ops.backups.comparison import TableChange
    from raftdjango.ops.missing_rows.plan import RowPlan
    from raftdjango.ops.timelines.restore_points import RestorePoint


def restore_command(*arguments: object, **options: object) -> str:
    """Build a `raftctl restore` command line. Options with an empty value are omitted."""
    words: list[object] = []
    for name, value in options.items():
        if value:
            words += [f"--{name}", value]
    return follow_up_command("raftctl", "restore", *words, *arguments, node=HERE)


def backup_json(name: str, time_ms: int, *, is_known: bool) -> dict[str, Any]:
    """Return the `backup` object of the JSON output."""
    return {"file": name, "time": local_time(time_ms).isoformat(), "is_time_known": is_known}


def format_backup(name: str, time_ms: int, *, is_known: bool) -> str:
    """Say how old the backup is that a command has selected."""
    name = escape_unprintable(name)
    age = format_backup_age(time_ms, is_known=is_known)
    if not is_known:
        return f"{name} does not record its time. Based on its last modification, it is {age} old."
    return f"{name} is a backup as of {format_backup_time(time_ms)}, and is {age} old."


def format_backup_age(time_ms: int, *, is_known: bool) -> str:
    """Format the age of a backup, such as "3 h 5 min" or "at least 2 d 1 h"."""
    age = format_duration((now_ms() - time_ms) / 1000)
    return age if is_known else f"at least {age}"


def restore_point_json(point: RestorePoint) -> dict[str, Any]:
    """Return a restore point as the `as_of` object of the JSON output."""
    requested_ms = point.requested_ms
    return {
        "asked": None if requested_ms is None else local_time(requested_ms).isoformat(),
        "index": point.position.index,
        "time": local_time(point.position.time_ms).isoformat(),
        "timeline": point.position.timeline.name,
        "latest": point.is_latest,
        "others": [],  # Always empty, because ambiguous times are rejected.
    }


def format_restore_point(point: RestorePoint) -> str:
    """Describe the restore point that the value of `--as-of` resolved to."""
    index = point.position.index
    entry_time = format_time(point.position.time_ms)
    if point.requested_ms is None:
        lines = [f'"{point.as_of}" is log index {index}, written at {entry_time}.']
    elif is_for_console_script() and point.as_of == format_time(point.requested_ms):
        lines = [
            f"The last entry up to {point.as_of} is log index {index}, written at {entry_time}."
        ]
    else:
        lines = [
            f'"{point.as_of}" is {format_time(point.requested_ms)}. The last entry up to that '
            f"time is log index {index}, written at {entry_time}."
        ]
    if point.is_latest:
        lines.append("This is the last entry in the archive.")
    if point.other_timelines:
        lines.append(
            "The archive has several timelines. The selected timeline is "
            f"{describe_timelines([point.position.timeline])}. Use --timeline to select another: "
            f"{describe_timelines(point.other_timelines)}."
        )
    return "\n".join(lines)


def format_preview(changes: Sequence[TableChange]) -> str:
    """Format the table of row counts that `restore` shows before asking for confirmation."""
    if not changes:
        return "The file has the same rows as the cluster."
    headings = ["table", "rows now", "rows after", "added", "removed", "changed"]
    rows = [[change.name, *map(format_number, change[1:])] for change in changes]
    return format_table(headings, rows, right_aligned=set(headings[1:]))


def format_missing_rows_plan(plan: RowPlan) -> str:
    """Format the preview that `restore --missing-rows` shows before asking for confirmation."""
    headings = ["table", "rows to restore", "rows to relink", "conflicts"]
    rows = [[table.name, *map(format_number, table[1:])] for table in plan.tables]
    return "\n".join(
        [
            format_table(headings, rows, right_aligned=set(headings[1:])),
            *map(escape_unprintable, plan.notes),
        ]
    )
