"""Tests of how `raftctl restore` reports Celery tasks, and how `--hold-tasks` affects them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from django.db import connection
from django.utils import timezone

from raftdjango.celery.models import Message, Notice, QueuedTask, WorkerLease
from raftdjango.cli.text.restore import format_tasks
from raftdjango.ops.restore.tasks import HELD_REASON, RestoredTasks, prepare_tasks
from tests.raftdjango.ops.databases import rows, stock_database

pytestmark = pytest.mark.django_db

State = QueuedTask.State


def add(task: str, state: int = State.READY, count: int = 1, **fields) -> None:
    for number in range(count):
        QueuedTask.objects.create(
            task=task, task_id=f"{task} {number}", state=state, due_at=timezone.now(), **fields
        )


def move_tables_to(path: Path) -> Path:
    """Copy the task tables to a file, and then empty the original tables."""
    with closing(sqlite3.connect(path)) as file, connection.cursor() as cursor, file:
        for model in (QueuedTask, Message, Notice, WorkerLease):
            table = model._meta.db_table
            cursor.execute("SELECT sql FROM sqlite_master WHERE name = %s", [table])
            file.execute(cursor.fetchone()[0])
            for row in cursor.execute(f"SELECT * FROM {table}").fetchall():
                values = [value if isinstance(value, int | None) else str(value) for value in row]
                file.execute(f"INSERT INTO {table} VALUES ({', '.join('?' * len(row))})", values)
            model.objects.all().delete()
    return path


@pytest.fixture
def files(tmp_path: Path) -> tuple[Path, Path]:
    """The current database and its backup."""
    add("mail", count=10)
    add("report", State.RUNNING, holder="a worker")
    add("renewal", State.SCHEDULED)
    add("broken", State.ASIDE, error="It died.")
    add("a result", expires_ms=1)
    Message.objects.create(task="webhook", task_id="sent since")
    Message.objects.create(task="invoice", task_id="invoice 0")
    Notice.objects.create(expires_ms=1, payload="shutdown")
    backup = move_tables_to(tmp_path / "backup")
    add("renewal", State.SCHEDULED)
    add("invoice", State.TAKEN)
    add("broken", State.ASIDE)
    add("reminder\x1b", State.SCHEDULED, count=5)
    add("running now", State.RUNNING)
    add("dead since", State.ASIDE)
    return move_tables_to(tmp_path / "present"), backup


def runnable(path: Path) -> set[str]:
    queued = "SELECT task FROM raft_queued_task WHERE state != 5 AND expires_ms IS NULL"
    return {
        task
        for (task,) in rows(path, f"{queued} UNION SELECT task FROM raft_outbox WHERE error = ''")
    }


def test_preview_lists_repeated_and_lost_tasks(files) -> None:
    tasks = prepare_tasks(*files, hold=False)
    assert tasks.as_json() == {
        "repeated": {"mail": 10, "report": 1, "webhook": 1},
        "held": {},
        "lost": {"reminder\x1b": 5, "dead since": 1},
        "kept": {"renewal": 1, "invoice": 1},
        "periodic_repeated": {},
        "periodic_held": {},
    }
    repeated, lost, _ = format_tasks(tasks)
    assert "may have already run: 12\n  * mail: 10\n" in repeated
    assert "queued later and will be lost: 6\n  * reminder\\x1b: 5\n" in lost
    assert runnable(files[1]) == {"mail", "report", "webhook", "renewal", "invoice"}
    assert rows(files[1], "SELECT * FROM raft_notice") == []


def test_hold_tasks_holds_only_tasks_that_would_run_again(files) -> None:
    tasks = prepare_tasks(*files, hold=True)
    assert (tasks.repeated.total(), tasks.held.total()) == (0, 12)
    assert runnable(files[1]) == {"renewal", "invoice"}
    held = f"SELECT count(*) FROM raft_queued_task WHERE error = '{HELD_REASON}' AND holder = ''"
    assert rows(files[1], held) == [(11,)]


def test_tasks_of_workers_that_are_gone_return_to_their_queue(tmp_path: Path) -> None:
    for state in (State.TAKEN, State.RUNNING, State.STARTING):
        add("task", state, holder="gone")
    add("task", State.RUNNING, holder="alive")
    backup = move_tables_to(tmp_path / "backup")
    WorkerLease.objects.create(holder="alive")
    prepare_tasks(move_tables_to(tmp_path / "present"), backup, hold=False)
    assert rows(backup, "SELECT state, holder FROM raft_queued_task ORDER BY id") == [
        (State.READY, ""),
        (State.READY, ""),
        (State.STARTING, "gone"),  # Without acks_late, the task must not run twice.
        (State.RUNNING, "alive"),
    ]


def test_on_an_empty_machine_all_tasks_are_held(files) -> None:
    assert prepare_tasks(Path(":memory:"), files[1], hold=True).held.total() == 14
    assert runnable(files[1]) == set()


def test_a_backup_without_celery_loses_all_tasks(files, tmp_path: Path) -> None:
    file = stock_database(tmp_path / "file")
    assert prepare_tasks(files[0], file, hold=True).lost.total() == 9
    assert prepare_tasks(Path(":memory:"), file, hold=True) == RestoredTasks()
