"""`ANALYZE` does not change the cost of queries on raftdjango's own tables."""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing
from datetime import timedelta
from pathlib import Path

import pytest
from django.apps import apps
from django.db import connection, transaction
from django.utils import timezone

from raftdjango.celery.broker import queues
from raftdjango.celery.models import QueuedTask
from raftdjango.formats.entries import Restore
from raftdjango.formats.system_tables.statistics import OWN_TABLES
from raftdjango.models import Cluster, History
from raftdjango.node.applier import Applier, open_database
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE
from tests.raftdjango.node.applier.replica import Replica, sql
from tests.raftdjango.ops.databases import cluster_database, rows, stock_database

pytestmark = pytest.mark.extended

ANALYZED_WITH_ONE_ROW = """
    CREATE TABLE raft_notice (id integer PRIMARY KEY, payload text);
    INSERT INTO raft_notice VALUES (1, '');
    ANALYZE;
    WITH RECURSIVE n(i) AS (SELECT 2 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
    INSERT INTO raft_notice SELECT i, '' FROM n;
"""
ANALYZED = "SELECT DISTINCT tbl FROM sqlite_stat1 ORDER BY tbl"


def count_steps(driver: sqlite3.Connection, work) -> int:
    """Count the SQLite virtual machine steps that `work` spends searching our tables."""
    statements = [""]
    steps = []
    sqlite3.Connection.set_trace_callback(driver, statements.append)
    driver.set_progress_handler(lambda: steps.append(statements[-1]), 1)
    try:
        work()
    finally:
        driver.set_progress_handler(None, 1)
        sqlite3.Connection.set_trace_callback(driver, None)
    return sum(bool(re.search(r'(FROM|UPDATE) "?raft_.* WHERE ', sql)) for sql in steps)


def test_own_tables_lists_all_of_raftdjangos_tables() -> None:
    ours = {model for model in apps.get_models() if model.__module__.startswith("raftdjango.")}
    tables = {model._meta.db_table for model in ours - {Cluster, History}}
    assert tables | {FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE} <= set(OWN_TABLES)


@pytest.mark.slow
@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("rows_when_analyzed", [1, 1000])
@pytest.mark.parametrize("statement", ["ANALYZE", "ANALYZE raft_queued_task_next"])
def test_analyze_does_not_change_the_cost_of_running_a_task(
    rows_when_analyzed: int, statement: str
) -> None:
    def schedule(count: int) -> None:
        due_at = timezone.now() + timedelta(days=1)
        fields = {"queue": "a", "state": QueuedTask.State.SCHEDULED, "due_at": due_at}
        QueuedTask.objects.bulk_create(QueuedTask(**fields) for _ in range(count))

    def run_a_task() -> None:
        with transaction.atomic():
            queues.put("default", "a", {"headers": {}, "properties": {}})
            assert queues.has_work("default", ["a"])
            queues.prefetch("default", "me", ["a"], 4)
            keys = list(queues.held_by("default", "me").values_list("pk", "tag"))
            queues.mark_started("default", "me", keys, QueuedTask.State.RUNNING)
            queues.acknowledge("default", keys)

    def cost() -> int:
        # The first two runs also read the schema and create the capture triggers.
        run_a_task()
        run_a_task()
        return count_steps(connection.replication.capture.connection, run_a_task)

    schedule(1000)
    before = cost()
    assert before > 100, "the steps were not counted"
    QueuedTask.objects.all().delete()
    schedule(rows_when_analyzed)
    try:
        connection.cursor().execute(statement)
        schedule(1000 - rows_when_analyzed)
        assert cost() == before, "on the connection that has run ANALYZE"
        connection.close()
        assert cost() == before, "on a new connection"
    finally:
        connection.cursor().execute("DROP TABLE sqlite_stat1")


@pytest.mark.parametrize("table", [name for name in OWN_TABLES if name.startswith("raft_")])
def test_the_applier_analyzes_only_the_projects_tables(table: str) -> None:
    replica = Replica()
    for name in (table, "raft_paddle"):
        replica.apply(sql(f"CREATE TABLE {name} (id integer PRIMARY KEY)"))
        replica.apply(sql(f"INSERT INTO {name} VALUES (1)"))
    replica.apply(sql("ANALYZE"))
    assert replica.select(ANALYZED) == [("raft_paddle",)]


def test_statistics_of_an_earlier_release_are_deleted_at_the_start(tmp_path: Path) -> None:
    def cost() -> int:
        query = "SELECT payload FROM raft_notice WHERE id IN (3, 4, 5, 6, 7, 8)"
        database.execute(query).fetchall()
        return count_steps(database, lambda: database.execute(query).fetchall())

    path = cluster_database(tmp_path / "db", ANALYZED_WITH_ONE_ROW)
    with closing(open_database(path)) as database:
        assert cost() > 2000
        Applier(database).prepare()
    with closing(open_database(path)) as database:
        assert cost() < 200
    assert rows(path, ANALYZED) == [("shop_code",), ("shop_item",)]


def test_statistics_do_not_come_with_a_restored_file(tmp_path: Path) -> None:
    replica = Replica(path=tmp_path / "db")
    file = stock_database(tmp_path / "file", ANALYZED_WITH_ONE_ROW)
    replica.applier.find_file = lambda digest: file
    replica.do(Restore(bytes(32)))
    assert replica.select(ANALYZED) == [("shop_code",), ("shop_item",)]
