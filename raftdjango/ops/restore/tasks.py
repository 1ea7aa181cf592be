"""Determines how a restore affects Celery tasks, and optionally holds back repeated tasks.

The broker's queues and the outbox are tables, so a restore rolls them back with everything else.
Comparing the backup with the current database by task id puts each task in one of three groups:

* **Repeated**: the task is pending in the backup but not in the current database. It has usually
  run since the backup, and would run again. If the current database is empty, for example after a
  disaster, every task is in this group.
* **Lost**: the task is pending in the current database but not in the backup.
* **Kept**: the task is pending in both.

Holding a repeated task moves it to the dead-letter queue instead of deleting it, because only the
operator can know whether it has run. `raftctl` must work without Celery, so this module uses SQL.
"""

from __future__ import annotations

from collections import Counter
from contextlib import closing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from raftdjango.applier import open_database, open_for_editing
from raftdjango.sql.schema import names

if TYPE_CHECKING:
    import sqlite3
    from pathlib import Path

QUEUE_TABLE = "raft_queued_task"
OUTBOX_TABLE = "raft_outbox"
NOTICE_TABLE = "raft_notice"
LEASE_TABLE = "raft_worker_lease"
HELD_REASON = (
    "This task was held by restore --hold-tasks because it may already have run since the backup "
    "was made."
)

# The state numbers are values of `QueuedTask.State`. Rows with an expiry time are excluded because
# they are `rpc://` results rather than tasks.
_TASKS_SQL = {
    QUEUE_TABLE: f"""
        SELECT '{QUEUE_TABLE}', id, task, iif(task_id = '', tag, task_id),
            CASE WHEN state = 5 THEN 'dead' WHEN state IN (3, 4) THEN 'running' ELSE 'waiting' END
        FROM {{schema}}.{QUEUE_TABLE} WHERE expires_ms IS NULL""",
    OUTBOX_TABLE: f"""
        SELECT '{OUTBOX_TABLE}', id, task, task_id, iif(error = '', 'waiting', 'dead')
        FROM {{schema}}.{OUTBOX_TABLE}""",
}
_HOLD_SQL = {
    QUEUE_TABLE: f"UPDATE {QUEUE_TABLE} SET state = 5, holder = '', error = ? WHERE id = ?",
    OUTBOX_TABLE: f"UPDATE {OUTBOX_TABLE} SET error = ? WHERE id = ?",
}
_RELEASE_SQL = f"""
    UPDATE {QUEUE_TABLE} SET state = 1, holder = '', redelivered = 1
    WHERE state IN (2, 3) AND holder NOT IN ({{workers}})"""
_WAITING_TASK_IDS_SQL = "SELECT task_id FROM present WHERE status = 'waiting'"
_REPEATED_TASKS_SQL = f"backup WHERE status != 'dead' AND task_id NOT IN ({_WAITING_TASK_IDS_SQL})"
_KEPT_TASKS_SQL = f"backup WHERE status != 'dead' AND task_id IN ({_WAITING_TASK_IDS_SQL})"
_LOST_TASKS_SQL = """present WHERE
    status = 'waiting' AND task_id NOT IN (SELECT task_id FROM backup WHERE status != 'dead')
    OR status = 'dead' AND task_id NOT IN (SELECT task_id FROM backup)"""


@dataclass(frozen=True)
class RestoredTasks:
    """The number of tasks in each group, by task name."""

    repeated: Counter[str] = field(default_factory=Counter)
    held: Counter[str] = field(default_factory=Counter)
    lost: Counter[str] = field(default_factory=Counter)
    kept: Counter[str] = field(default_factory=Counter)

    def as_json(self) -> dict[str, Any]:
        """Return the value of the key `tasks` in the output of `raftctl restore --json`."""
        return {group: dict(counts) for group, counts in vars(self).items()}


def prepare_tasks(database: Path, new_path: Path, *, hold: bool) -> RestoredTasks:
    """Compare the tasks in `database` with those in the replacement file, and update that file.

    If `hold` is true, move the repeated tasks to the dead-letter queue. In any case, clean up after
    the Celery workers that were running when the backup was made:

    * Requeue the tasks of workers that no longer exist, without waiting for their leases to expire.
    * Delete broadcasts. Otherwise, a running worker could mistake them for new messages and execute
      an old command, such as a shutdown.
    """
    with closing(open_database(new_path, for_applier=False)) as connection:
        connection.execute("PRAGMA query_only = OFF")  # Only temporary tables are written.
        connection.execute("ATTACH ? AS old", (str(database),))
        connection.execute("BEGIN")  # Read the queues and the outbox from the same snapshot.
        _collect_tasks(connection, "main", into="backup")
        _collect_tasks(connection, "old", into="present")
        repeated = _count_by_name(connection, _REPEATED_TASKS_SQL)
        lost = _count_by_name(connection, _LOST_TASKS_SQL)
        kept = _count_by_name(connection, _KEPT_TASKS_SQL)
        tasks_to_hold = []
        if hold:
            tasks_to_hold = connection.execute(
                f"SELECT source, id FROM {_REPEATED_TASKS_SQL}"
            ).fetchall()
        workers = _current_workers(connection)
        tables = names(connection, "table")
    if QUEUE_TABLE in tables or OUTBOX_TABLE in tables:
        with open_for_editing(new_path) as copy:
            copy.execute("BEGIN")
            for table, key in tasks_to_hold:
                copy.execute(_HOLD_SQL[table], (HELD_REASON, key))
            if QUEUE_TABLE in tables:
                copy.execute(_RELEASE_SQL.format(workers=", ".join("?" * len(workers))), workers)
            if NOTICE_TABLE in tables:
                copy.execute(f"DELETE FROM {NOTICE_TABLE}")
            copy.execute("COMMIT")
    if hold:
        return RestoredTasks(held=repeated, lost=lost, kept=kept)
    return RestoredTasks(repeated=repeated, lost=lost, kept=kept)


def _collect_tasks(connection: sqlite3.Connection, schema: str, *, into: str) -> None:
    """Copy the tasks of a database's queues and outbox into a temporary table."""
    connection.execute(f"CREATE TEMP TABLE {into} (source, id, task, task_id, status)")
    existing_tables = names(connection, "table", database=schema)
    for table, select in _TASKS_SQL.items():
        if table in existing_tables:
            connection.execute(f"INSERT INTO temp.{into} {select.format(schema=schema)}")


def _current_workers(connection: sqlite3.Connection) -> list[str]:
    if LEASE_TABLE not in names(connection, "table", database="old"):
        return []
    return [holder for (holder,) in connection.execute(f"SELECT holder FROM old.{LEASE_TABLE}")]


def _count_by_name(connection: sqlite3.Connection, from_sql: str) -> Counter[str]:
    return Counter(dict(connection.execute(f"SELECT task, count(*) FROM {from_sql} GROUP BY task")))
