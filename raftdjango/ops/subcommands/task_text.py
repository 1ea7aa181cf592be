"""Describes how a restore affects the tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.text.escaping import escape_unprintable

if TYPE_CHECKING:
    from collections import Counter

    from raftdjango.ops.restore.tasks import RestoredTasks

TASK_NAMES_SHOWN_MAX = 10


def format_tasks(tasks: RestoredTasks) -> list[str]:
    """Return a paragraph for each group of Celery tasks that a restore affects."""
    groups = [
        (
            tasks.repeated,
            "Tasks in the backup that may have already run and will be queued again",
            "To restore without running these tasks, add --hold-tasks.",
        ),
        (
            tasks.held,
            "Tasks in the backup that will be held back",
            "To run any of these tasks, use the 'Send again' action under 'Queued tasks' or "
            "'Tasks to be sent' in the admin.",
        ),
        (
            tasks.lost,
            "Tasks that will be lost because they were queued after the backup",
            "If you still need these tasks, send them again after the restore.",
        ),
        (
            tasks.kept,
            "Tasks in the backup that are still waiting and will stay queued",
            "Stop the Celery workers first. A task that starts before the restore finishes will "
            "run twice.",
        ),
    ]
    return [
        f"{heading}: {counts.total():,}\n{format_task_names(counts)}\n{advice}"
        for counts, heading, advice in groups
        if counts
    ]


def format_task_names(counts: Counter[str]) -> str:
    """Format a list of the most frequent task names."""
    most_common = counts.most_common(TASK_NAMES_SHOWN_MAX)
    lines = [
        f"  * {escape_unprintable(name) or '(no name)'}: {count:,}" for name, count in most_common
    ]
    other_count = counts.total() - sum(count for _, count in most_common)
    if other_count:
        lines.append(f"  * tasks with other names: {other_count:,}")
    return "\n".join(lines)
