"""A running member replaces its database with a snapshot, despite concurrent events and faults."""

from __future__ import annotations

import errno
import hashlib
import sqlite3
from contextlib import closing, suppress

import pytest
from greenlet import GreenletExit

from raftdjango.formats.entries import Restore
from raftdjango.node.link.calls import Resync, Upload
from tests.raftdjango.node.members.resyncing import await_copy, hold_copy, resync
from tests.support.harness import applied_index, disk_faults
from tests.support.node.members import ask, await_log, await_voters, change, formed, join, transfer
from tests.support.node.nodes import command, insert, write
from tests.support.simulated_nodes.clockwork import Event

pytestmark = pytest.mark.extended


def watch_applied_index(cluster):
    """Return a list that records the applied index of n2's database before each batch."""
    seen = []
    cluster["n2"].before_applying = lambda: seen.append(applied_index(cluster.database("n2")))
    return seen


def test_first_machine_resyncs_from_members_missing_from_its_settings():
    with formed(1) as cluster:
        join(cluster, "n2")
        await_voters(cluster, "n1", "n2")
        ask(cluster, "n1", Resync(), through="n2")
        await_copy(cluster, "n1")
        cluster.assert_equal()


@pytest.mark.parametrize("has_uncommitted_entry", [False, True])
@pytest.mark.smoke
def test_snapshot_never_lowers_the_applied_index(cluster, has_uncommitted_entry):
    """The node keeps applying entries during the download. Uncommitted entries must not count."""
    transfer(cluster, "n2")
    seen = watch_applied_index(cluster)
    arrives = hold_copy(cluster)
    client = cluster.client("n2")
    for key in (1, 2, 3):
        write(cluster, client, key)
    proposal = command(insert(cluster.version, 4, "never"), client=client, expires_in_ms=500)
    cluster.network.lose(lambda sender, to, item: "n2" in (sender, to))
    if has_uncommitted_entry:
        cluster.begin(client.propose, *proposal, timeout_s=0.1)
    cluster.pass_time(2)
    before = cluster.status("n2")
    assert before["last_index"] - before["applied_index"] == has_uncommitted_entry

    arrives.set()
    await_copy(cluster)
    assert applied_index(cluster.database("n2")) == before["applied_index"]
    assert [key for key, _ in cluster.rows("n2")] == [1, 2, 3]
    cluster.network.heal()
    cluster.assert_equal()
    assert seen == sorted(seen)
    assert cluster.log_of("n2").count("Downloaded a snapshot") == 1
    assert not list(cluster.data_dir("n2").glob("**/copy.taken*"))


def test_snapshot_from_before_a_restore_is_dropped_for_a_newer_one(tmp_path):
    """The restore's file is deleted once it is applied, so the snapshot cannot catch up."""
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        new.execute("CREATE TABLE restored (id INTEGER PRIMARY KEY)")
    data = (tmp_path / "new").read_bytes()
    digest = hashlib.sha256(data).digest()
    upload = Upload(until_ms=2**62, name=b"", digest=digest, size=len(data), offset=0, data=data)

    with formed(2) as cluster, closing(sqlite3.connect(cluster.database("n2"))) as shell:
        assert shell.execute("SELECT count(*) FROM note").fetchall() == [(0,)]
        seen = watch_applied_index(cluster)
        arrives = hold_copy(cluster)
        ask(cluster, "n1", upload, through="n2")
        ask(cluster, "n2", upload)
        change(cluster, "n2", Restore(digest))
        arrives.set()
        await_copy(cluster)
        cluster.await_ready("n2")
        assert shell.execute("SELECT count(*) FROM restored").fetchall() == [(0,)]
        assert seen == sorted(seen)
        assert cluster.log_of("n2").count("Downloaded a snapshot") == 2


def test_snapshot_install_waits_for_long_running_entry():
    """Closing a connection that another thread is using crashes the process."""
    with formed(2) as cluster:
        arrives = hold_copy(cluster)
        entry_ends = Event()
        cluster["n2"].before_applying = entry_ends.wait
        write(cluster, cluster.client("n1"), 1)
        cluster.pass_time(1)
        arrives.set()
        cluster.pass_time(20)
        assert cluster["n2"].is_up
        assert cluster.status("n2")["role"] is None, "the database is closed, and not yet replaced"
        log = disk_faults.beside(cluster.database("n2"), "-wal")
        assert log.exists(), "SQLite deletes this file when the last connection is closed"
        entry_ends.set()
        await_copy(cluster)
        cluster.assert_equal()


def test_a_stop_leaves_the_database_open_for_an_entry_that_takes_long():
    def until_the_process_ends():
        # A real thread also keeps running briefly after the raftnode has closed its files.
        with suppress(GreenletExit):
            Event().wait()

    with formed(2) as cluster:
        cluster["n2"].before_applying = until_the_process_ends
        write(cluster, cluster.client("n1"), 1)
        cluster.pass_time(1)
        assert cluster.rows("n2") == []
        cluster.stop("n2")
        assert cluster.rows("n2") == [(1, "note 1")]


@pytest.mark.parametrize("gives_way", [False, True])
def test_snapshot_install_waits_for_sqlite_write_lock(gives_way):
    with formed(2) as cluster, closing(sqlite3.connect(cluster.database("n2"))) as shell:
        shell.execute("BEGIN IMMEDIATE")
        resync(cluster)
        await_log(cluster, "n2", "holds the file's write lock. End that program's transaction")
        if gives_way:
            shell.rollback()
            await_copy(cluster)
        else:
            cluster["n2"].stop()
            assert "holds the file's write lock" in cluster.await_end("n2")


@pytest.mark.parametrize("place", ["the copy", "the database", "the reopening"])
def test_node_resumes_after_disk_was_full_during_resync(place):
    failed = []

    def fail_once(path):
        has_copy = any(cluster.data_dir("n2").glob("*/copy.taken"))
        is_there = {
            "the copy": path.match("copy.*.part"),
            "the database": path == cluster.database("n2") and has_copy,
            "the reopening": path == cluster.database("n2") and not has_copy,
        }
        if is_there[place] and not failed:
            failed.append(path)
            raise OSError(errno.ENOSPC, "No space left on device")

    with formed(2) as cluster:
        cluster["n2"].before_io = fail_once
        resync(cluster)
        await_copy(cluster)
        assert failed
        assert "disk is full" in cluster.log_of("n2")
        write(cluster, cluster.client("n2"), 1)
        cluster.assert_equal()
