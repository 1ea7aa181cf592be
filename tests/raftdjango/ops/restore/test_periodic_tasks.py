"""A restore lists the periodic runs that it would repeat, and holding skips only those runs."""

import random
import sqlite3
from contextlib import closing
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from django.apps import apps
from django.db import connection
from django_celery_beat.models import (
    ClockedSchedule,
    CrontabSchedule,
    IntervalSchedule,
    PeriodicTask,
)

from raftdjango.celery.due_times import DueEntry
from raftdjango.ops.inert import enabled_schedules, make_inert
from raftdjango.ops.restore.plan import NO_DATABASE
from raftdjango.ops.restore.tasks import prepare_tasks
from tests.raftdjango.ops.databases import rows

pytestmark = pytest.mark.django_db

HOUR = timedelta(hours=1)
FOREVER = timedelta(days=1000)


def save_tables(path: Path) -> Path:
    source = connection.connection
    with closing(sqlite3.connect(path)) as file, file:
        for model in apps.get_app_config("django_celery_beat").get_models():
            table = model._meta.db_table
            sql = "SELECT sql FROM sqlite_master WHERE name = ?"
            file.execute(source.execute(sql, [table]).fetchone()[0])
            # The plus sign prevents Django from converting the values.
            columns = [f"+{field.column}" for field in model._meta.concrete_fields]
            names = ", ".join(column[1:] for column in columns)
            file.executemany(
                f"INSERT INTO {table} ({names}) VALUES ({', '.join('?' * len(columns))})",
                source.execute(f"SELECT {', '.join(columns)} FROM {table}").fetchall(),
            )
    return path


def load_tasks(path: Path) -> None:
    """Give the tasks the state that they have in a file, as a restore does."""
    sql = "SELECT name, enabled, last_run_at || '+00:00' FROM django_celery_beat_periodictask"
    for name, enabled, last_run_at in rows(path, sql):
        PeriodicTask.objects.filter(name=name).update(enabled=enabled, last_run_at=last_run_at)


def run_until(time: datetime) -> set[tuple[str, datetime]]:
    """Send every run that is due, as the scheduler does."""
    sent = set()
    for task in PeriodicTask.objects.filter(enabled=True):
        entry = DueEntry(task)
        for due in entry.due_times(time, FOREVER):
            sent.add((task.name, due))
            PeriodicTask.objects.filter(pk=task.pk).update(
                last_run_at=None if entry.is_one_off else due,
                enabled=not entry.is_one_off,
                total_run_count=task.total_run_count + 1,
            )
    return sent


def add_tasks(choose: random.Random, start: datetime) -> None:
    for number in range(4):
        hours = choose.randint(5, 90)
        for kind, fields in {
            "interval": {"interval": IntervalSchedule.objects.create(every=hours, period="hours")},
            "crontab": {
                "crontab": CrontabSchedule.objects.create(
                    minute=start.minute, hour=hours % 24, timezone="Asia/Tokyo"
                )
            },
            "clocked": {
                "clocked": ClockedSchedule.objects.create(clocked_time=start + 2 * hours * HOUR),
                "one_off": True,
            },
        }.items():
            PeriodicTask.objects.create(name=f"{kind} {number}", task="charge", **fields)
    PeriodicTask.objects.update(date_changed=start)


@pytest.mark.parametrize("is_disaster", [False, True])
@pytest.mark.parametrize("seed", range(3))
def test_holding_skips_exactly_the_runs_that_may_have_taken_place(seed, is_disaster, tmp_path):
    choose = random.Random(seed)
    now = datetime.now(UTC)
    start = now - 100.5 * HOUR
    add_tasks(choose, start)
    run_until(start + choose.randint(0, 50) * HOUR)
    backup = save_tables(tmp_path / "backup")
    # After a disaster, nobody knows when the scheduler stopped.
    ran_since = run_until(now if is_disaster else now - choose.randint(0, 40) * HOUR)
    current = NO_DATABASE if is_disaster else save_tables(tmp_path / "current")
    still_to_run = run_until(now + 100 * HOUR)

    listed = prepare_tasks(current, backup, hold=False).repeated_runs
    assert {name: run.due for name, run in listed.items()} == dict(sorted(ran_since))
    assert prepare_tasks(current, backup, hold=True).held_runs == listed
    assert not prepare_tasks(current, backup, hold=False).repeated_runs
    load_tasks(backup)
    assert run_until(now + 100 * HOUR) == still_to_run


def add_due_task(name: str, **fields) -> None:
    interval = IntervalSchedule.objects.create(every=1, period="hours")
    last_run_at = datetime.now(UTC) - 2 * HOUR
    fields = {"task": "charge"} | fields
    PeriodicTask.objects.create(name=name, interval=interval, last_run_at=last_run_at, **fields)


@pytest.mark.parametrize("broker", ["current", "tasks"])
def test_a_run_that_is_still_queued_is_left_to_the_scheduler(tmp_path, broker):
    add_due_task("billing")
    entry = DueEntry(PeriodicTask.objects.get())
    backup = save_tables(tmp_path / "backup")
    (_, first), (_, second) = sorted(run_until(datetime.now(UTC)))
    current = save_tables(tmp_path / "current")
    with closing(sqlite3.connect(tmp_path / broker, isolation_level=None)) as file:
        file.execute("CREATE TABLE raft_outbox (id, task, task_id, error)")
        for due, expected in [(second, [first]), (first, [])]:
            file.execute(
                "INSERT INTO raft_outbox VALUES (1, 'charge', ?, '')", [entry.task_id(due)]
            )
            runs = prepare_tasks(current, backup, [tmp_path / "tasks"], hold=False).repeated_runs
            assert [run.due for run in runs.values()] == expected


def test_runs_are_held_without_use_tz(tmp_path, settings):
    add_due_task("billing")
    backup = save_tables(tmp_path / "backup")
    run_until(datetime.now(UTC))
    current = save_tables(tmp_path / "current")
    settings.USE_TZ = False
    assert prepare_tasks(current, backup, hold=True).held_runs
    sql = "SELECT last_run_at FROM django_celery_beat_periodictask"
    assert rows(backup, sql) == rows(current, sql)


def test_invalid_tasks_and_housekeeping_need_no_decision(tmp_path, django_assert_num_queries):
    add_due_task("sessions", task="raftdjango.celery.tasks.clear_sessions")
    add_due_task("bad arguments", args="[")
    add_due_task("no schedule")
    PeriodicTask.objects.filter(name="no schedule").update(interval=None)
    backup = save_tables(tmp_path / "backup")
    with django_assert_num_queries(0):
        assert list(prepare_tasks(NO_DATABASE, backup, hold=True).held_runs) == ["bad arguments"]


def test_a_copy_keeps_only_its_housekeeping(tmp_path):
    add_due_task("sessions", task="raftdjango.celery.tasks.clear_sessions")
    add_due_task("backup", task="raftdjango.celery.tasks.back_up")
    add_due_task("billing\x1b")
    add_due_task("paused", enabled=False)
    copy = save_tables(tmp_path / "copy")
    with closing(sqlite3.connect(copy)) as file, file:
        file.executescript("""
            CREATE TABLE django_q_schedule (name, func, repeats);
            INSERT INTO django_q_schedule VALUES (NULL, 'shop.remind', -1), ('done', 'f', 0);
            CREATE TABLE django_q_ormq AS SELECT 'payload';
            CREATE TABLE django_tasks_database_dbtaskresult (status);
            INSERT INTO django_tasks_database_dbtaskresult VALUES ('READY'), ('SUCCESSFUL');
        """)
        assert enabled_schedules(file) == ["backup", "billing\x1b", "shop.remind"]

    queued, celery, django_q = make_inert(copy)
    assert "(2 in total)" in queued
    assert "  * backup\n  * billing\\x1b\nTo enable" in celery
    assert "  * shop.remind\nTo enable" in django_q
    assert rows(copy, "SELECT * FROM django_tasks_database_dbtaskresult") == [("SUCCESSFUL",)]
    assert rows(copy, "SELECT name FROM django_celery_beat_periodictask WHERE enabled") == [
        ("sessions",)
    ]
    assert make_inert(copy) == []
