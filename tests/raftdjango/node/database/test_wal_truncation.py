"""A node keeps its `-wal` file small, and never trusts that file with the only copy of a write."""

from __future__ import annotations

import hashlib
import shutil
import sqlite3
from contextlib import closing
from random import Random

import pytest

from raftdjango.formats.entries import Restore
from raftdjango.node.applier import Applier
from raftdjango.node.database import reader_drain, wal_truncation
from raftdjango.node.link.calls import Upload
from tests.raftdjango.node.database.wal_files import open_reader, wal_bytes
from tests.support.harness import applied_index, disk_faults
from tests.support.node.members import ask, change, formed
from tests.support.node.nodes import write
from tests.support.node.notes import ENOUGH, Notes, await_compaction, first_index
from tests.support.node.replicas import add_chain, write_long_note
from tests.support.simulated_nodes.clockwork import Event
from tests.support.sweeps import sweep_seeds
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

LARGE = 500_000


@pytest.fixture
def cluster(monkeypatch):
    monkeypatch.setattr(wal_truncation, "WAL_SIZE_LIMIT_BYTES", LARGE)
    with formed(2) as cluster:
        yield cluster
        cluster.assert_equal()
        assert not any("Another program" in cluster.log_of(name) for name in cluster.running)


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
        cluster.pass_time(2 * wal_truncation.WAL_CHECK_INTERVAL_S)
        write(cluster, cluster.client(name), 2)
        assert wal_bytes(cluster, name) > LARGE
    await_small(cluster, name)
    write(cluster, cluster.client(name), 3)


def test_nothing_is_applied_during_wal_truncation(cluster, monkeypatch):
    """Only one thread at a time may use the applier's connection."""
    begun = []
    ends = Event()

    def truncate_slowly(applier) -> None:
        begun.append(applier)
        ends.wait()

    monkeypatch.setattr(Applier, "truncate_wal", truncate_slowly)
    write_long_note(cluster, "n1", 1, LARGE)
    wait_until(lambda: len(begun) == 2, "both nodes to begin")
    cluster.begin(write, cluster, cluster.client("n1"), 2)
    cluster.pass_time(1)
    assert [len(cluster.rows(name)) for name in cluster.names] == [1, 1]
    ends.set()
    wait_until(lambda: len(cluster.rows("n1")) == 2, "the write")


def test_wal_truncation_does_not_hide_external_write(monkeypatch):
    monkeypatch.setattr(wal_truncation, "WAL_SIZE_LIMIT_BYTES", LARGE)
    with formed(2) as cluster:
        with closing(sqlite3.connect(cluster.database("n2"))) as shell, shell:
            shell.execute("INSERT INTO note (id, text) VALUES (9, ?)", ["x" * LARGE])
        await_small(cluster, "n2")
        write(cluster, cluster.client("n2"), 1)
        wait_until(lambda: "Another program has written" in cluster.log_of("n2"), "n2 to notice")


def index_after_crash(cluster, name: str, copy, valid_frames: int) -> int:
    """Return the applied index of a copy whose `-wal` file is invalid after these frames."""
    shutil.copy(cluster.database(name), copy)
    wal = disk_faults.beside(cluster.database(name), "-wal").read_bytes()
    valid_bytes = 32 + valid_frames * (24 + disk_faults.PAGE_BYTES)
    disk_faults.beside(copy, "-wal").write_bytes(wal[:valid_bytes])
    disk_faults.beside(copy, "-shm").unlink(missing_ok=True)
    try:
        return applied_index(copy)
    except sqlite3.OperationalError:
        return 0  # A new database has all of its tables in the `-wal` file.


@pytest.mark.smoke
@pytest.mark.usefixtures("small_logs")
@sweep_seeds(30, quick=2)
def test_the_raft_log_has_every_entry_that_an_invalid_wal_could_lose(tmp_path, seed):
    random = Random(seed)
    with formed(1) as cluster:
        notes = Notes(cluster, "n1")
        readers = []
        for _ in range(25):
            notes.write(random.randint(1, ENOUGH))
            if random.random() < 0.2:
                readers.append(open_reader(cluster, "n1"))
            elif readers and random.random() < 0.6:
                readers.pop(random.randrange(len(readers))).close()
            cluster.pass_time(random.uniform(0, 3))
            compacted_index = first_index(cluster, "n1") - 1
            for valid_frames in (0, random.randrange(60)):
                index = index_after_crash(cluster, "n1", tmp_path / "copy", valid_frames)
                assert index >= compacted_index
        for reader in readers:
            reader.close()
        beyond = first_index(cluster, "n1")
        notes.write(2 * ENOUGH)
        await_compaction(cluster, beyond=beyond)


@pytest.mark.usefixtures("small_logs")
def test_a_reader_that_delays_compaction_is_reported_until_it_ends(cluster, monkeypatch):
    monkeypatch.setattr(reader_drain, "SMALL_FILE_REPORT_DELAY_S", 40)
    with closing(open_reader(cluster, "n2")):
        Notes(cluster, "n1").write(2 * ENOUGH)
        await_compaction(cluster, "n1")
        cluster.pass_time(wal_truncation.DRAIN_DELAY_S + 60)
        assert first_index(cluster, "n2") == 1
        assert cluster.log_of("n2").count("cannot be emptied") == 1
    await_compaction(cluster, "n2")
    assert "cannot be emptied" not in cluster.log_of("n1")


@pytest.mark.parametrize("name", ["n2", "r1"])
@pytest.mark.parametrize("has_reader", [False, True])
def test_the_wal_of_the_previous_raftnode_is_emptied(cluster, tmp_path, name, has_reader):
    add_chain(cluster, cluster.followers()[0], "r1")
    with closing(open_reader(cluster, name)) as application:
        write(cluster, cluster.client(name), 1)
        index = applied_index(cluster.database(name))
        cluster.stop(name)
        assert index_after_crash(cluster, name, tmp_path / "copy", 0) < index
        if not has_reader:
            application.execute("ROLLBACK")
        cluster.start(name).await_ready(name)
        if has_reader:
            cluster.pass_time(20)
            application.execute("ROLLBACK")
            cluster.pass_time(wal_truncation.WAL_CHECK_INTERVAL_S)
        cluster.pass_time(0.5)
        assert index_after_crash(cluster, name, tmp_path / "copy", 0) >= index
