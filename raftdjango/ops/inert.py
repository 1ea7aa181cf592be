"""Keeps a copy of a site from acting on the original site's behalf.

A copy has production's customers, and often its credentials too. It must therefore not run the
tasks that production has queued, or follow production's schedules.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.sql.schema import has_table
from raftdjango.formats.system_tables.former_tasks import FORMER_HOUSEKEEPING_TASKS
from raftdjango.node.applier import open_for_editing
from raftdjango.ops.text.lists import format_list
from raftdjango.utils.manual import help_command

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

PERIODIC_TASK_TABLE = "django_celery_beat_periodictask"
DJANGO_Q_SCHEDULE_TABLE = "django_q_schedule"
HOUSEKEEPING_TASKS = ("celery.backend_cleanup", *FORMER_HOUSEKEEPING_TASKS)
"""Periodic tasks that affect only the site in which they run, and that can safely be repeated."""
OTHER_QUEUES = {
    "background_task": "1",
    "django_q_ormq": "1",
    "django_tasks_database_dbtaskresult": "status IN ('NEW', 'READY', 'RUNNING')",
}
"""The queues of django-background-tasks, Django Q and django-tasks-db, and their pending rows."""
_QUEUES = {"raft_outbox": "1", "raft_queued_task": "1", **OTHER_QUEUES}
_TABLES_OF_RUNNING_PROCESSES = ("raft_lock_place", "raft_worker_lease", "raft_notice")


class _Schedules(NamedTuple):
    """The SQL fragments for a scheduler's table."""

    table: str
    name: str
    is_enabled: str
    disable: str
    how_to_enable: str


_SCHEDULES = (
    _Schedules(
        PERIODIC_TASK_TABLE,
        name="name",
        is_enabled=f"enabled AND task NOT IN {HOUSEKEEPING_TASKS}",
        # Without `last_run_at`, a task does not catch up on its missed runs when it is enabled.
        disable="enabled = 0, last_run_at = NULL",
        how_to_enable="use the 'Enable selected tasks' action under 'Periodic tasks' in the admin",
    ),
    _Schedules(
        DJANGO_Q_SCHEDULE_TABLE,
        name="coalesce(name, func)",
        is_enabled="repeats != 0",
        disable="repeats = 0",
        how_to_enable="set its 'Repeats' to -1 under 'Scheduled tasks' in the admin",
    ),
)


def enabled_schedules(connection: sqlite3.Connection) -> list[str]:
    """Return the names of the periodic tasks that a database would run, apart from housekeeping."""
    return [name for schedules in _SCHEDULES for name in _enabled_names(connection, schedules)]


def format_schedule_warning(names: list[str]) -> str:
    """Return the warning about enabled schedules for a site that may be a copy."""
    return (
        "These periodic tasks are enabled in the data, and will run as soon as the site "
        f"starts:\n{format_list(names)}\nIf they could reach real customers, disable them in "
        "the admin afterward, or make a copy whose tasks are disabled from the start. "
        f"For that, see '{help_command('guides/staging')}'."
    )


def make_inert(path: Path) -> list[str]:
    """Delete a copy's pending work and disable its schedules. Return messages that say so."""
    messages = []
    with open_for_editing(path) as copy:
        copy.execute("BEGIN")
        for table in _TABLES_OF_RUNNING_PROCESSES:
            _delete(copy, table, "1")
        if count := sum(_delete(copy, table, pending) for table, pending in _QUEUES.items()):
            messages.append(f"This copy omits the original's queued tasks ({count:,} in total).")
        for schedules in _SCHEDULES:
            if names := _enabled_names(copy, schedules):
                copy.execute(
                    f"UPDATE {schedules.table} SET {schedules.disable} WHERE {schedules.is_enabled}"
                )
                messages.append(_describe_disabled(names, schedules))
        copy.execute("COMMIT")
    return messages


def _delete(connection: sqlite3.Connection, table: str, condition: str) -> int:
    if not has_table(connection, table):
        return 0
    return connection.execute(f"DELETE FROM {table} WHERE {condition}").rowcount


def _enabled_names(connection: sqlite3.Connection, schedules: _Schedules) -> list[str]:
    if not has_table(connection, schedules.table):
        return []
    sql = f"SELECT {schedules.name} FROM {schedules.table} WHERE {schedules.is_enabled} ORDER BY 1"
    return [name for (name,) in connection.execute(sql)]


def _describe_disabled(names: list[str], schedules: _Schedules) -> str:
    return (
        f"These periodic tasks are disabled in this copy:\n{format_list(names)}\n"
        f"To enable a task, {schedules.how_to_enable}."
    )
