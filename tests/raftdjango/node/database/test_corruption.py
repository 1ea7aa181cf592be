"""A node with a corrupt database quarantines the file, downloads a snapshot and resumes.

`tests/system/cluster/test_healing.py` shows that application processes switch to the new file.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.entries import Compare
from raftdjango.node.database import corruption
from raftdjango.node.members import healing
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.node.database.corruption import (
    await_healing,
    kept_files,
    overwrite_the_header,
)
from tests.support.harness import disk_faults
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, command, member, run_sql
from tests.support.node.notes import Notes, await_reason, form_with_notes
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.simulated_nodes.set_aside import follow_advice
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def notes(cluster):
    """Give all nodes some notes, and an indexed table `rare` that no write touches."""
    cluster.version = run_sql(
        cluster.client("n1"),
        "CREATE TABLE rare (id INTEGER PRIMARY KEY, name TEXT)",
        "CREATE INDEX by_name ON rare (name)",
    )
    notes = Notes(cluster, "n1")
    notes.write(3)
    cluster.settle()
    return notes


def overwrite_the_schema(database: Path) -> None:
    disk_faults.write_at(database, 100, disk_faults.GARBAGE[:1000])


def cut_in_half(database: Path) -> None:
    disk_faults.truncate(database, database.stat().st_size // 2)


def test_node_heals_after_application_reports_corruption(cluster, notes):
    victim = cluster.followers()[0]
    was = member(cluster.status(victim), victim)["member"]
    disk_faults.overwrite_root(cluster.database(victim), "rare")
    report_corruption(cluster.settings(victim).group_dir(GROUP))
    with notes.through(cluster.leader()).steadily():
        healed = await_healing(cluster, victim)
    assert "its database is damaged" in healed
    (kept,) = kept_files(healed)
    assert disk_faults.GARBAGE in b"".join(
        p.read_bytes() for p in kept.parent.glob(f"{kept.name}*")
    )
    assert member(cluster.status(victim), victim)["member"] == was
    notes.assert_everywhere()


def test_an_integrity_check_that_could_not_run_is_repeated(cluster, notes, monkeypatch):
    victim = cluster.followers()[0]
    disk_faults.overwrite_root(cluster.database(victim), "rare")
    with monkeypatch.context() as patch:
        patch.setattr(corruption, "find_corruption", mock.Mock(side_effect=MemoryError))
        report_corruption(cluster.settings(victim).group_dir(GROUP))
        wait_until(lambda: "Could not check" in cluster.log_of(victim), "the failed check")
        cluster.await_ready(victim)
    await_healing(cluster, victim)
    notes.assert_everywhere()


def test_leader_heals_after_comparison_finds_corrupt_index(cluster, notes):
    victim = cluster.leader()
    client = cluster.client(cluster.followers()[0])
    disk_faults.overwrite_root(cluster.database(victim), "by_name")
    client.propose(*command(Compare(), client=client), timeout_s=NODE_TIMEOUT_S)
    assert "its database is damaged" in await_healing(cluster, victim)
    notes.assert_everywhere()
    assert not any(cluster.status(name)["differs"] for name in cluster.names)


def test_node_heals_after_applier_finds_corrupt_page(cluster, notes):
    cluster.stop("n2")
    disk_faults.overwrite_root(cluster.database("n2"), "note")
    notes.write()
    cluster.start("n2")
    assert "its database is damaged" in await_healing(cluster, "n2")
    assert "Fix the cause" not in cluster.log_of("n2")
    notes.assert_everywhere()


def test_backup_of_corrupt_database_fails_and_node_heals(cluster, notes, tmp_path):
    database = cluster.database("n2")
    target = tmp_path / "backup.sqlite3"
    disk_faults.overwrite_root(database, "rare")
    with pytest.raises(OperationAborted, match="database is corrupt"):
        run_command(cluster["n2"], back_up, database, target, lambda done, total: None)
    assert not target.exists()
    await_healing(cluster, "n2")
    notes.assert_everywhere()
    assert run_command(cluster["n2"], back_up, database, target, lambda done, total: None)


@pytest.mark.parametrize("ends", [("", "-wal", "-shm"), ("",), ("-wal",), ("-shm",)], ids=str)
def test_node_heals_after_database_files_are_deleted_while_running(cluster, notes, ends):
    for end in ends:
        disk_faults.beside(cluster.database("n1"), end).unlink()
    assert "was deleted" in await_healing(cluster, "n1")
    notes.write()
    notes.assert_everywhere()


@pytest.mark.parametrize("fault", [overwrite_the_header, overwrite_the_schema, cut_in_half])
def test_node_heals_corrupt_database_found_at_startup(cluster, notes, fault):
    database = cluster.database("n2")
    cluster.stop("n2")
    fault(database)
    database.chmod(0o640)
    corrupt = database.read_bytes()
    cluster.start("n2")
    (kept,) = kept_files(await_healing(cluster, "n2"))
    assert kept.read_bytes() == corrupt
    assert database.stat().st_mode & 0o777 == 0o640
    assert kept.stat().st_mode & 0o777 == 0o600
    notes.assert_everywhere()


@pytest.mark.parametrize(
    "fault", [Path.unlink, lambda path: disk_faults.truncate(path, 0)], ids=["rm", "empty"]
)
def test_node_recovers_database_lost_while_it_was_down(cluster, notes, fault):
    """The new database must not use the old `-wal` and `-shm`, which a process still has open."""
    cluster.kill("n2")
    with closing(sqlite3.connect(cluster.database("n2"))) as worker:
        assert worker.execute("SELECT count(*) FROM note").fetchall() == [(3,)]
        fault(cluster.database("n2"))
        notes.write()
        cluster.start("n2").await_ready("n2")
    assert "was lost" in cluster.log_of("n2")
    notes.through("n2").write()
    notes.assert_everywhere()


def test_node_heals_after_wal_corruption_leaves_inconsistent_pages(cluster, notes):
    """SQLite ignores the `-wal` after the corrupt frame, but those commits were checkpointed."""
    cluster.stop("n2")  # This empties the `-wal`, which would otherwise hide the page of `rare`.
    cluster.start("n2")
    notes.write()
    cluster.settle()
    database = cluster.database("n2")
    wal = disk_faults.beside(database, "-wal")
    sound_bytes = wal.stat().st_size
    run_sql(notes.client, "INSERT INTO rare (name) VALUES ('in the file already')")
    cluster.settle()
    cluster.kill("n2")
    content = wal.read_bytes()
    disk_faults.checkpoint(database)
    wal.write_bytes(content)
    disk_faults.flip_bit(wal, sound_bytes + 100)
    cluster.start("n2")
    assert "its database is damaged" in await_healing(cluster, "n2")
    assert "its -wal file was corrupted or removed" in cluster.log_of("n2")
    notes.assert_everywhere()


def test_snapshot_sender_does_not_spread_its_corruption(cluster, notes):
    """n3 first requests a snapshot from n1, whose database is corrupt too. No log is corrupt."""
    disk_faults.overwrite_root(cluster.database("n1"), "rare")
    cluster.stop("n3")
    overwrite_the_header(cluster.database("n3"))
    cluster.start("n3")
    for name in ("n1", "n3"):
        await_healing(cluster, name)
    assert "for another node: The database is corrupt" in cluster.log_of("n1")
    assert cluster.log_of("n3").count("healed itself from a snapshot") == 1
    notes.assert_everywhere()


def test_single_node_recreates_deleted_database_file():
    """The node can recreate the file because it still has the deleted file open."""
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        notes.write()
        cluster.lose_database("n1")
        wait_until(lambda: cluster.log_of("n1").count("is ready at") == 2, "the file to be back")
        notes.write()
        notes.assert_everywhere()


def test_single_node_keeps_corrupt_file_and_gives_recovery_advice():
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        database = cluster.database("n1")
        notes.write(2)
        disk_faults.overwrite_root(database, "note")
        report_corruption(cluster.settings("n1").group_dir(GROUP))
        advice = await_reason(cluster, "n1", "its database is damaged")
        assert not list(cluster.directory.rglob("*.damaged*"))
        cluster.stop("n1")
        follow_advice(cluster["n1"], advice)
        cluster.start()
        notes.assert_everywhere()


def test_single_node_that_cannot_recreate_its_database_stops_serving_and_loses_nothing():
    error = sqlite3.OperationalError("database or disk is full")
    with Cluster(1) as cluster, mock.patch.object(healing, "copy_into", side_effect=error):
        notes = form_with_notes(cluster)
        notes.write()
        cluster.lose_database("n1")
        await_reason(cluster, "n1", "could not be recreated")
        assert not cluster.status("n1")["may_serve_reads"]
        cluster.stop("n1")
        cluster.start()
        notes.assert_everywhere()


def test_applier_error_is_reported_if_the_database_turns_out_to_be_intact(cluster, notes):
    error = sqlite3.DatabaseError("database disk image is malformed")
    error.sqlite_errorcode = sqlite3.SQLITE_CORRUPT
    victim = cluster.followers()[0]
    cluster[victim].before_applying = mock.Mock(side_effect=error)
    notes.through(cluster.leader()).write()
    await_reason(cluster, victim, "stopped applying entries")
    cluster[victim].before_applying = None
    cluster.kill(victim)
    cluster.start(victim)
    notes.assert_everywhere()
