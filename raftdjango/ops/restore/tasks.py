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

`periodic_tasks.py` does the same for the runs that the scheduler would send again.
"""

from __future__ import annotations

import sqlite3
from collections import Counter
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

from django.apps import apps

from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.formats.sql.schema import names
from raftdjango.node.applier import open_database, open_for_editing

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from raftdjango.ops.restore.periodic_tasks import RepeatedRun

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
    repeated_runs: dict[str, RepeatedRun] = field(default_factory=dict)
    """The periodic tasks that would run again, by name."""
    held_runs: dict[str, RepeatedRun] = field(default_factory=dict)

    def as_held(self) -> RestoredTasks:
        """Return the groups as they are once the repeated tasks have been held."""
        return replace(
            self,
            repeated=Counter(),
            held=self.repeated,
            repeated_runs={},
            held_runs=self.repeated_runs,
        )

    def as_json(self) -> dict[str, Any]:
        """Return the value of the key `tasks` in the output of `raftctl restore --json`."""
        return {
            "repeated": dict(self.repeated),
            "held": dict(self.held),
            "lost": dict(self.lost),
            "kept": dict(self.kept),
            "periodic_repeated": _format_runs(self.repeated_runs),
            "periodic_held": _format_runs(self.held_runs),
        }


def _format_runs(runs: dict[str, RepeatedRun]) -> dict[str, str]:
    return {name: run.due.isoformat() for name, run in runs.items()}


def compare_tasks(
    file: sqlite3.Connection, database: Path, others: Sequence[Path]
) -> RestoredTasks:
    """Compare the tasks of an open replacement file with those in `database`."""
    with _comparing(file, database):
        return _group_tasks(file, others)


def prepare_tasks(
    database: Path, new_path: Path, others: Sequence[Path] = (), *, hold: bool
) -> RestoredTasks:
    """Compare the tasks in `database` with those in the replacement file, and update that file.

    `others` has the other databases that the restore replaces. The broker may be in any of them.

    If `hold` is true, move the repeated tasks to the dead-letter queue. In any case, clean up after
    the Celery workers that were running when the backup was made:

    * Requeue the tasks of workers that no longer exist, without waiting for their leases to expire.
    * Delete broadcasts. Otherwise, a running worker could mistake them for new messages and execute
      an old command, such as a shutdown.
    """
    with closing(open_database(new_path, for_applier=False)) as connection:
        connection.execute("PRAGMA query_only = OFF")  # Only temporary tables are written.
        with _comparing(connection, database):
            tasks = _group_tasks(connection, others)
            repeated = connection.execute(
                f"SELECT source, id FROM {_REPEATED_TASKS_SQL}"
            ).fetchall()
            workers = _current_workers(connection)
        tables = names(connection, "table")
    if QUEUE_TABLE in tables or OUTBOX_TABLE in tables or tasks.repeated_runs:
        with open_for_editing(new_path) as copy:
            copy.execute("BEGIN")
            if hold:
                _hold(copy, repeated, tasks)
            if QUEUE_TABLE in tables:
                copy.execute(_RELEASE_SQL.format(workers=", ".join("?" * len(workers))), workers)
            if NOTICE_TABLE in tables:
                copy.execute(f"DELETE FROM {NOTICE_TABLE}")
            copy.execute("COMMIT")
    return tasks.as_held() if hold else tasks


@contextmanager
def _comparing(file: sqlite3.Connection, database: Path) -> Iterator[None]:
    """Attach `database` as `old`, and provide the temporary tables `backup` and `present`."""
    file.execute("ATTACH ? AS old", (str(database),))
    try:
        file.execute("BEGIN")  # Read the queues and the outbox from the same snapshot.
        _collect_tasks(file, "main", into="backup")
        _collect_tasks(file, "old", into="present")
        yield
    finally:
        file.rollback()
        file.execute("DETACH old")


def _group_tasks(connection: sqlite3.Connection, others: Sequence[Path]) -> RestoredTasks:
    runs = []
    if apps.is_installed("django_celery_beat"):
        from raftdjango.ops.restore.periodic_tasks import find_repeated_runs

        waiting_ids = {task_id for (task_id,) in connection.execute(_WAITING_TASK_IDS_SQL)}
        runs = find_repeated_runs(connection, waiting_ids.union(*map(_waiting_ids, others)))
    return RestoredTasks(
        repeated=_count_by_name(connection, _REPEATED_TASKS_SQL),
        lost=_count_by_name(connection, _LOST_TASKS_SQL),
        kept=_count_by_name(connection, _KEPT_TASKS_SQL),
        repeated_runs={run.name: run for run in runs},
    )


def _waiting_ids(database: Path) -> list[str]:
    # The other database's own comparison reports it if that database cannot be read.
    with suppress(sqlite3.Error), closing(connect_read_only(database)) as connection:
        _collect_tasks(connection, "main", into="present")
        return [task_id for (task_id,) in connection.execute(_WAITING_TASK_IDS_SQL)]
    return []


def _hold(copy: sqlite3.Connection, rows: list[tuple[str, int]], tasks: RestoredTasks) -> None:
    for table, key in rows:
        copy.execute(_HOLD_SQL[table], (HELD_REASON, key))
    if tasks.repeated_runs:
        from raftdjango.ops.restore.periodic_tasks import skip_runs

        skip_runs(copy, tasks.repeated_runs.values())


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
