"""Tests of the child process that reads a large database for a comparison.

If the child fails, the raftnode reads the database itself.
"""

from __future__ import annotations

import os
import signal
import sqlite3
import subprocess
import sys
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from raftdjango.formats.sql import estimates
from raftdjango.node.applier import open_database, open_snapshot
from raftdjango.node.applier.digests import Digests, database_digests
from raftdjango.node.database import integrity_check
from raftdjango.node.database.integrity_check import (
    CorruptionFound,
    IntegrityCheck,
    check_and_digest,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

NEVER_ENDS = (
    "connection.execute('WITH n(n) AS (SELECT 1 UNION ALL SELECT n FROM n) SELECT max(n) FROM n')"
)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "a ?#%41 é.db"


@pytest.fixture(autouse=True)
def writer(path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(integrity_check, "CHILD_DATABASE_BYTES_MIN", 0)
    monkeypatch.setattr(integrity_check, "CHILD_START_TIMEOUT_S", 600)
    with closing(open_database(path)) as connection:
        connection.executescript("""
            CREATE TABLE t (id integer NOT NULL PRIMARY KEY, name text NOT NULL, price real);
            WITH n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n LIMIT 10000)
            INSERT INTO t SELECT n, 'name ' || n, n / 3.0 FROM n;
            CREATE INDEX reversed ON t (REVERSE(name));
        """)
        yield connection


def digests_now(path: Path) -> Digests:
    with closing(open_snapshot(path)) as connection:
        return database_digests(connection)


def child_that(does: str) -> str:
    """Return the child's program with its last line replaced by `does`."""
    assert integrity_check._CHILD_SCRIPT.endswith("\nrun_child_check(connection)\n")
    return integrity_check._CHILD_SCRIPT.replace("run_child_check(connection)", does)


def test_the_child_reads_the_database_as_it_was(path: Path, writer: Any) -> None:
    before = digests_now(path)
    examination = IntegrityCheck(path)
    writer.execute("DELETE FROM t WHERE id = 7")
    with mock.patch.object(integrity_check, "check_and_digest", side_effect=AssertionError):
        assert examination.run() == before != digests_now(path)
    assert 0 < examination.progress[0] < examination.progress[1]


@pytest.mark.parametrize("fault", ["is missing", "hangs", "is killed", "talks nonsense"])
def test_node_reads_the_database_itself_if_child_fails(
    fault: str, path: Path, writer: Any, monkeypatch: pytest.MonkeyPatch, caplog: Any
) -> None:
    if fault == "is missing":
        monkeypatch.setattr(sys, "executable", str(path.with_name("python")))
    elif fault == "hangs":
        monkeypatch.setattr(integrity_check, "CHILD_START_TIMEOUT_S", 0.01)
        monkeypatch.setattr(integrity_check, "_CHILD_SCRIPT", "input()")
    else:
        then = "os.kill(os.getpid(), 9)" if fault == "is killed" else "print('hello', flush=True)"
        monkeypatch.setattr(
            integrity_check, "_CHILD_SCRIPT", f"import os; os.write(1, b'+'); {then}"
        )
    before = digests_now(path)
    examination = IntegrityCheck(path)
    writer.execute("DELETE FROM t WHERE id = 7")
    assert examination.run() == before
    assert "will read the database itself" in caplog.text


def test_the_child_checks_an_index_that_needs_djangos_functions(path: Path, writer: Any) -> None:
    writer.create_function("REVERSE", 1, str, deterministic=True)
    writer.execute("INSERT INTO t (name) VALUES ('ab')")
    examination = IntegrityCheck(path)
    assert examination.run() == digests_now(path)
    assert examination.stale_indexes == {"reversed"}


def test_mismatch_in_plain_index_is_corruption(path: Path, writer: Any) -> None:
    writer.executescript("""
        CREATE INDEX plain ON t (name);
        PRAGMA writable_schema = ON;
        UPDATE sqlite_master SET sql = replace(sql, '(name)', '(price)') WHERE name = 'plain';
    """)
    with pytest.raises(CorruptionFound, match="missing from index plain"):
        IntegrityCheck(path).run()


@pytest.mark.parametrize("has_child", [True, False])
def test_stop_interrupts_the_check(path: Path, monkeypatch: Any, has_child: bool) -> None:
    monkeypatch.setattr(integrity_check, "CHILD_DATABASE_BYTES_MIN", 0 if has_child else 1 << 40)
    monkeypatch.setattr(integrity_check, "_CHILD_SCRIPT", child_that(NEVER_ENDS))
    examination = IntegrityCheck(path)

    def find_corruption(connection: sqlite3.Connection, **options: Any) -> None:
        examination.stop()
        exec(NEVER_ENDS)

    if has_child:
        examination.stop()
    monkeypatch.setattr(integrity_check, "find_corruption", find_corruption)
    with pytest.raises(InterruptedError):
        examination.run()


def test_the_child_has_a_low_priority_and_ends_with_its_node(path: Path) -> None:
    tell = "print(os.getpid(), os.getsid(0), os.nice(0), file=sys.stderr)"
    program = child_that(
        "from raftdjango.node.database import integrity_check as e;"
        f"e.check_and_digest = lambda connection, progress, stale: {tell} or {NEVER_ENDS};"
        "run_child_check(connection)"
    )
    node = (
        "import pathlib, sys; from raftdjango.node.database import integrity_check as e;"
        "e.CHILD_DATABASE_BYTES_MIN, e.CHILD_START_TIMEOUT_S, e._CHILD_SCRIPT = 0, 600, sys.argv[1];"
        "e.IntegrityCheck(pathlib.Path(sys.argv[2])).run()"
    )
    command = [sys.executable, "-c", node, program, str(path)]
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:
        try:
            pid, session, niceness = map(int, process.stderr.readline().split())
        finally:
            process.kill()

    def has_ended() -> bool:
        try:
            return ") Z " in Path(f"/proc/{pid}/stat").read_text()
        except (FileNotFoundError, ProcessLookupError):
            return True

    try:
        wait_until(has_ended, "the end of the child")
    except BaseException:
        os.kill(pid, signal.SIGKILL)
        raise
    assert (session, niceness) == (pid, min(os.nice(0) + 10, 19))


def test_no_digests_are_given_once_an_error_has_ended_the_snapshot(path: Path) -> None:
    """SQLite rolls back after a disk error, and the size estimate ignores that error."""
    with (
        mock.patch.object(
            estimates, "_count_values", lambda connection: connection.rollback() or 0
        ),
        pytest.raises(OSError, match="transaction"),
        closing(open_snapshot(path)) as connection,
    ):
        check_and_digest(connection, lambda done, total: None, set())


def test_progress_increases_and_estimated_total_is_close(path: Path) -> None:
    told: list[tuple[int, int]] = []
    with closing(open_snapshot(path)) as connection:
        check_and_digest(connection, lambda done, total: told.append((done, total)), set())
    assert all(earlier[0] < later[0] < later[1] for earlier, later in pairwise(told))
    assert 0.5 < told[-1][0] / told[0][1] < 2
