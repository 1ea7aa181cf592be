"""Tests that a node reports which process is blocking its applier."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.node.database import local
from raftdjango.node.database.sqlite_lock_holder import describe_sqlite_lock_holder
from tests.support.node.nodes import member, write
from tests.support.node.notes import await_reason
from tests.support.simulated_nodes.clockwork import _is_event_loop, sleep

pytestmark = pytest.mark.extended

HOLD = """
import sqlite3, sys
connection = sqlite3.connect(sys.argv[1], isolation_level=None)
connection.execute("PRAGMA journal_mode=WAL")
connection.execute("BEGIN IMMEDIATE")
print("holding", flush=True)
sys.stdin.readline()
"""


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc/locks")
def test_the_holder_of_sqlites_write_lock_is_named_while_it_holds(tmp_path: Path) -> None:
    path = tmp_path / "db.sqlite3"
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as shell:
        assert shell.stdout.readline() == "holding\n"
        named = describe_sqlite_lock_holder(path)
        shell.communicate("\n")
    assert named.startswith(f"process {shell.pid} (python")
    assert describe_sqlite_lock_holder(path) == "an unknown process"


def test_the_event_loop_never_waits_for_the_name_of_the_holder(cluster, monkeypatch) -> None:
    calls_on_loop = []

    def read_slowly(database: Path) -> str:
        if _is_event_loop():
            calls_on_loop.append(database)
        else:
            sleep(0.2)
        return "process 7 (gunicorn)"

    monkeypatch.setattr(local, "describe_sqlite_lock_holder", read_slowly)
    with closing(sqlite3.connect(cluster.database("n2"), isolation_level=None)) as paused:
        paused.execute("BEGIN IMMEDIATE")
        write(cluster, cluster.client("n1"), 1)
        await_reason(cluster, "n2", "held by process 7 (gunicorn)")
        assert member(cluster.status("n1"), "n2")["state"] != "down"
    cluster.await_ready("n2")
    assert calls_on_loop == []
