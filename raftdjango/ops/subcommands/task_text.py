"""Describes how a restore affects the tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.ops.text.escaping import escape_unprintable
from raftdjango.ops.text.lists import format_list
from raftdjango.ops.text.times import format_time

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Mapping

    from raftdjango.ops.restore.periodic_tasks import RepeatedRun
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
            "If you still need these tasks, send them again after the restore. Don't send periodic "
            "tasks, because the scheduler catches up on them.",
        ),
        (
            tasks.kept,
            "Tasks in the backup that are still waiting and will stay queued",
            "Stop the Celery workers first. A task that starts before the restore finishes will "
            "run twice.",
        ),
    ]
    paragraphs = [
        f"{heading}: {counts.total():,}\n{format_task_names(counts)}\n{advice}"
        for counts, heading, advice in groups
        if counts
    ]
    if tasks.repeated_runs:
        paragraphs.append(
            f"{format_repeated_runs(tasks.repeated_runs)}\n"
            "To restore without repeating these runs, add --hold-tasks."
        )
    if tasks.held_runs:
        paragraphs.append(
            f"Runs of periodic tasks that will be held back:\n{_format_runs(tasks.held_runs)}\n"
            "Each task continues with its next scheduled run. To repeat a held run, use the 'Run "
            "selected tasks' action under 'Periodic tasks' in the admin."
        )
    return paragraphs


def format_repeated_runs(runs: Mapping[str, RepeatedRun]) -> str:
    """Format the periodic tasks that the scheduler would send again."""
    return f"Periodic tasks that may have already run, and would run again:\n{_format_runs(runs)}"


def _format_runs(runs: Mapping[str, RepeatedRun]) -> str:
    return format_list(
        [
            f"{name}, which was due at {format_time(int(run.due.timestamp()) * 1000)}"
            for name, run in sorted(runs.items())
        ]
    )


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
