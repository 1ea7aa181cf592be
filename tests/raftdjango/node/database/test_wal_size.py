"""A node truncates a large `-wal` file even if no further write arrives."""

from __future__ import annotations

import hashlib
import sqlite3
from contextlib import closing

import pytest

from raftdjango.applier import Applier
from raftdjango.entries import Restore
from raftdjango.node.database import local
from raftdjango.node.link.calls import Upload
from tests.support.harness import disk_faults
from tests.support.node.members import ask, change, formed
from tests.support.node.nodes import write
from tests.support.node.replicas import add_chain, write_long_note
from tests.support.simulated_nodes.clockwork import Event
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

LARGE = 500_000


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(local, "WAL_SIZE_LIMIT_BYTES", LARGE)
    with formed(2) as cluster:
        yield cluster
        cluster.assert_equal()
        assert not any("Another program" in cluster.log_of(name) for name in cluster.running)


def wal_bytes(cluster, name: str) -> int:
    return disk_faults.beside(cluster.database(name), "-wal").stat().st_size


def await_small(cluster, name: str) -> None:
    wait_until(lambda: wal_bytes(cluster, name) <= LARGE, f"the -wal of {name} to shrink", 30)


def test_wal_shrinks_after_a_restore(cluster, tmp_path):
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        new.execute(f"CREATE TABLE restored AS SELECT zeroblob({LARGE}) AS data")
    data = (tmp_path / "new").read_bytes()
    digest = hashlib.sha256(data).digest()
    upload = Upload(until_ms=2**62, name=b"", digest=digest, size=len(data), offset=0, data=data)
    ask(cluster, "n1", upload, through="n2")
    ask(cluster, "n2", upload)
    change(cluster, "n1", Restore(digest))
    await_small(cluster, "n1")
    assert cluster.rows("n1", "SELECT length(data) FROM restored") == [(LARGE,)]


@pytest.mark.parametrize("name", ["n2", "r1"])
def test_wal_shrinks_after_reader_ends_and_writes_continue_meanwhile(cluster, name):
    add_chain(cluster, cluster.followers()[0], "r1")
    with closing(sqlite3.connect(cluster.database(name), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        assert reader.execute("SELECT count(*) FROM note").fetchall() == [(0,)]
        write_long_note(cluster, name, 1, LARGE)
        cluster.pass_time(2 * local.WAL_CHECK_INTERVAL_S)
        write(cluster, cluster.client(name), 2)
        assert wal_bytes(cluster, name) > LARGE
    await_small(cluster, name)
    write(cluster, cluster.client(name), 3)


def test_nothing_is_applied_during_wal_truncation(cluster, monkeypatch):
    """Only one thread at a time may use the applier's connection."""
    begun = []
    ends = Event()
    monkeypatch.setattr(Applier, "truncate_wal", lambda self: begun.append(self) or ends.wait())
    write_long_note(cluster, "n1", 1, LARGE)
    wait_until(lambda: len(begun) == 2, "both nodes to begin")
    cluster.begin(write, cluster, cluster.client("n1"), 2)
    cluster.pass_time(1)
    assert [len(cluster.rows(name)) for name in cluster.names] == [1, 1]
    ends.set()
    wait_until(lambda: len(cluster.rows("n1")) == 2, "the write")


def test_wal_truncation_does_not_hide_external_write(monkeypatch):
    monkeypatch.setattr(local, "WAL_SIZE_LIMIT_BYTES", LARGE)
    with formed(2) as cluster:
        with closing(sqlite3.connect(cluster.database("n2"))) as shell, shell:
            shell.execute("INSERT INTO note (id, text) VALUES (9, ?)", ["x" * LARGE])
        await_small(cluster, "n2")
        write(cluster, cluster.client("n2"), 1)
        wait_until(lambda: "Another program has written" in cluster.log_of("n2"), "n2 to notice")
