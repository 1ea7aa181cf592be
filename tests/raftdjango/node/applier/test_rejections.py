"""A rejected entry leaves the same data as it always has, in files that survive a crash."""

from __future__ import annotations

import pickle
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing

import pytest

from raftdjango.formats.entries import ApplyResultKind, BlindInsert, Insert, Subscribe
from raftdjango.node.applier import open_database
from tests.raftdjango.node.applier.rejected_entries import (
    CACHE_PAGES,
    CHILD,
    LATE_FAILURES,
    MISSING_PARENT,
    PARENT,
    SCHEMA,
    Workload,
)
from tests.support.harness import releases
from tests.support.sweeps import sweep_seeds

APPLY_WITH_RELEASE = """
import pickle, sys
from raftdjango.applier import LogEntry
from tests.raftdjango.applier.replica import Replica

outcomes = []
for batches in pickle.load(sys.stdin.buffer):
    node = Replica()
    for batch in batches:
        node.applier.apply_batch([LogEntry(*fields) for fields in batch])
    node.connection.text_factory = bytes
    names = node.select("SELECT name FROM sqlite_master WHERE type = 'table'")
    outcomes.append({name: node.select(f"SELECT * FROM {name.decode()}") for (name,) in names})
pickle.dump(outcomes, sys.stdout.buffer)
"""


@pytest.fixture
def node(replica, tmp_path):
    node = replica(path=tmp_path / "db.sqlite3")
    node.connection.execute(f"PRAGMA cache_size = {CACHE_PAGES}")
    return node


def contents(connection):
    """Return the rows of all tables, including the apply results and the leased keys."""
    connection.text_factory = bytes
    try:
        names = connection.execute("SELECT name FROM sqlite_master WHERE type = 'table'").fetchall()
        return {
            name: connection.execute(f"SELECT * FROM {name.decode()}").fetchall()
            for (name,) in names
        }
    finally:
        connection.text_factory = str


def assert_survives_a_crash(node, directory):
    """Open a copy that has no `-shm` file, so that SQLite recovers its write-ahead log."""
    for suffix in ("", "-wal"):
        shutil.copy(directory / f"db.sqlite3{suffix}", directory / f"crashed{suffix}")
    with closing(open_database(directory / "crashed")) as recovered:
        [(index,)] = recovered.execute("SELECT applied_index FROM raftdjango_state")
        assert index == node.state.applied_index
        assert contents(recovered) == contents(node.connection)


@pytest.mark.parametrize("failure", LATE_FAILURES)
def test_writes_after_an_entry_that_fails_late_survive_a_crash(node, tmp_path, failure):
    workload = Workload(node, seed=0)
    node.batch(workload.setup())
    kinds = set()
    for number in range(3):
        for command in failure(workload):
            node.applier.truncate_wal()
            kinds.add(node.submit(command).kind)
            sale = node.apply(BlindInsert(PARENT, (2,), (number,)))
            assert sale.kind is ApplyResultKind.APPLIED
            assert_survives_a_crash(node, tmp_path)
    assert kinds - {ApplyResultKind.APPLIED}


@sweep_seeds(100, quick=3)
def test_every_commit_survives_a_crash(node, tmp_path, seed):
    workload = Workload(node, seed)
    node.batch(workload.setup())
    for _ in range(12):
        node.batch(workload.batch())
        assert_survives_a_crash(node, tmp_path)


@pytest.mark.needs("git")
def test_results_and_rows_equal_those_of_a_release_that_uses_savepoints(replica, tmp_path):
    logs = []
    outcomes = []
    kinds = Counter()
    for seed in range(6):
        node = replica()
        workload = Workload(node, seed)
        batches = []
        for number in range(30):
            entries = node.entries(workload.batch() if number else workload.setup())
            applied = node.applier.apply_inline(entries) or node.applier.apply_batch(entries)
            kinds.update(item.result.kind for item in applied)
            batches.append(
                [(item.index, item.term, item.time_ms, item.command) for item in entries]
            )
        logs.append(batches)
        outcomes.append(contents(node.connection))
    assert len(kinds) == 5, kinds
    earlier = subprocess.run(
        [sys.executable, "-c", APPLY_WITH_RELEASE],
        cwd=releases.unpack("0.8", tmp_path),
        input=pickle.dumps(logs),
        stdout=subprocess.PIPE,
        check=True,
    )
    assert pickle.loads(earlier.stdout) == outcomes


def test_no_entry_is_executed_more_than_twice(replica):
    node = replica(*SCHEMA)
    executions = Counter()
    node.connection.create_function("executed", 1, lambda key: executions.update([key]))
    node.connection.execute(
        "CREATE TEMP TRIGGER counting AFTER INSERT ON child BEGIN SELECT executed(NEW.id); END"
    )
    node.batch(
        node.command(Insert(CHILD, (key, None, MISSING_PARENT if key % 3 == 0 else None)))
        for key in range(1, 30)
    )
    assert node.select("SELECT id FROM child") == [(key,) for key in range(1, 30) if key % 3]
    assert max(executions.values()) == 2


def test_a_rejection_keeps_the_cached_schema(replica):
    node = replica(*SCHEMA)
    node.do(Subscribe("child", ""))
    node.apply(Insert(CHILD, (1, None, None)))
    statements = []
    node.connection.set_trace_callback(statements.append)
    assert node.apply(Insert(CHILD, (2, None, MISSING_PARENT))).kind != ApplyResultKind.APPLIED
    node.apply(Insert(CHILD, (3, None, None)))
    assert not [text for text in statements if "sqlite_master" in text]


def test_an_ordinary_commit_uses_no_savepoint(replica):
    node = replica(*SCHEMA)
    statements = []
    node.connection.set_trace_callback(statements.append)
    node.apply(Insert(PARENT, (1, "a", 1)), Insert(CHILD, (1, "a", 1)))
    assert statements[-1] == "COMMIT"
    assert not [text for text in statements if "SAVEPOINT" in text]
