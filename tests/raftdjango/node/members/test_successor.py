"""A node with a corrupt log never acts as its former member, and rejoins as a new member."""

from __future__ import annotations

import errno
import shutil
import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import LogLost
from raftdjango.node.errors import StartupError
from raftdjango.node.raft import opening as startup
from tests.raftdjango.node.database.corruption import (
    await_healing,
    kept_files,
    overwrite_the_header,
)
from tests.raftdjango.node.members.voters import await_three_voters
from tests.raftdjango.ops.repair.recovery import recover
from tests.support.harness import disk_faults
from tests.support.node.members import await_log
from tests.support.node.nodes import GROUP, make_table, member
from tests.support.node.notes import NOTE_BYTES, Notes, await_reason, form_with_notes, log_directory
from tests.support.simulated_nodes.cluster import Cluster

pytestmark = pytest.mark.extended


@pytest.fixture
def notes(cluster):
    notes = Notes(cluster, "n1", size=100)
    notes.write(3)
    cluster.settle()
    return notes


@pytest.mark.parametrize("fault", disk_faults.OF_THE_LOG)
def test_leader_with_corrupt_log_rejoins_as_new_member(cluster, notes, fault):
    victim = cluster.leader()
    log = log_directory(cluster, victim)
    was = member(cluster.status(victim), victim)["member"]
    with notes.through(victim).steadily():
        cluster.kill(victim)
        cluster[victim].process.run(disk_faults.drop_unacknowledged, log)
        fault(log)
        segments = {path.name for path in log.glob("*.wal")}
        cluster.start(victim)
        healed = await_healing(cluster, victim)
    await_three_voters(cluster)
    notes.assert_everywhere()
    assert member(cluster.status(victim), victim)["member"] != was
    assert segments <= {path.name for kept in kept_files(healed) for path in kept.glob("*.wal")}


@pytest.mark.smoke
def test_a_node_that_lost_an_entry_does_not_vote_for_a_candidate_without_it(cluster, notes):
    """Neither the log nor the database shows the loss, and there is no leader to reveal it."""
    leader = cluster.leader()
    victim, behind = cluster.followers()
    log = log_directory(cluster, victim)
    database = cluster.database(victim)
    cluster.kill(behind)
    cluster.stop(victim)
    older = database.read_bytes()
    path, offsets = disk_faults.records(log)
    cluster.start(victim)
    notes.through(leader).write()
    cluster.kill()
    disk_faults.write_at(path, offsets[-1], bytes(disk_faults.records(log)[1][-1] - offsets[-1]))
    cluster.lose_database(victim)
    database.write_bytes(older)
    corrupt = path.read_bytes()

    cluster.start(victim, behind)
    cluster.pass_time(10)
    reason = await_reason(
        cluster,
        victim,
        f"{behind} failed. The member that received the join request has not caught up",
    )
    assert f"{leader} failed" in reason
    assert "The log is truncated" in reason
    assert "will not vote" in reason
    assert cluster.status(behind)["leader"] is None
    assert path.read_bytes() == corrupt

    cluster.start(leader)
    await_healing(cluster, victim)
    await_three_voters(cluster)
    notes.assert_everywhere()


def test_member_with_rolled_back_directory_is_detected_by_leader_and_heals(cluster, notes):
    victim, other = cluster.followers()
    cluster.stop(victim)
    older = shutil.copytree(cluster[victim].directory, cluster.directory / "older")
    cluster.start(victim)
    notes.through(other).write()
    cluster.settle()
    cluster.kill(victim)
    cluster.lose_disk(victim)
    older.replace(cluster[victim].directory)
    cluster.start(victim)
    assert "acknowledged to the leader" in await_healing(cluster, victim)
    await_three_voters(cluster)
    notes.assert_everywhere()


def test_leader_heals_after_reading_corrupt_old_entry(monkeypatch):
    monkeypatch.setattr(startup, "LOG_CACHE_BYTES_MAX", 2 * NOTE_BYTES)
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        victim = cluster.leader()
        behind = cluster.followers()[0]
        cluster.kill(behind)
        notes.through(victim).write()
        path, offsets = disk_faults.records(log_directory(cluster, victim))
        notes.write(5)  # Write more entries than the leader keeps in memory.
        disk_faults.flip_bit(path, offsets[-1] - 2)
        cluster.start(behind)
        assert "The log is corrupt" in await_healing(cluster, victim)
        await_three_voters(cluster)
        notes.assert_everywhere()


@pytest.mark.parametrize(
    "moment",
    [
        "successor/identity.json",
        "copy.taken",
        layout.ENTRIES_LOST,
        "log.damaged-1",
        "identity.json",
        "log/base",
        "../../db.sqlite3.damaged-1",
    ],
)
def test_healing_completes_after_kill_at_any_step(cluster, notes, moment):
    """The node is killed as soon as it has written the file `moment`."""
    log = log_directory(cluster, "n3")
    path = log.parent / moment

    def inode() -> int:
        return path.stat().st_ino if path.exists() else 0

    with notes.steadily():
        cluster.stop("n3")
        disk_faults.flip_a_bit_in_the_middle(log)
        overwrite_the_header(cluster.database("n3"))
        before = inode()
        cluster.start("n3", wait=False)
        cluster.kill_when("n3", lambda: inode() != before)
        assert "healed itself from a snapshot" not in cluster.log_of("n3")
        cluster.start("n3").await_ready("n3")
    await_three_voters(cluster)
    notes.assert_everywhere()
    assert len(list(log.parent.glob("log.damaged*"))) <= 2


def test_two_corrupt_logs_require_manual_recovery(cluster, notes):
    cluster.kill("n2", "n3")
    for name in ("n2", "n3"):
        disk_faults.flip_a_bit_in_the_middle(log_directory(cluster, name))
    cluster.start("n2", "n3")
    cluster.pass_time(10)
    for name in ("n2", "n3"):
        assert "a majority" in await_reason(cluster, name, "The database is temporarily closed")
    for name in cluster.names:
        cluster.stop(name)
    assert not list(cluster.directory.rglob("*.damaged*"))
    recover(cluster, "n1")
    cluster.start("n1")
    notes.assert_everywhere()


def test_each_of_several_databases_heals_while_the_other_runs(monkeypatch):
    """n2 and n3 each need the other for a majority."""
    monkeypatch.setattr("raftdjango.backends.node_client.socket.group_of", lambda alias: alias)
    with Cluster(3, groups=(GROUP, "ledger")) as cluster:
        cluster.form()
        for group in cluster.groups:
            make_table(cluster.client("n1", group))
        cluster.settle()
        cluster.kill("n2", "n3")
        disk_faults.flip_a_bit_in_the_middle(log_directory(cluster, "n2"))
        disk_faults.cut_at_a_record(log_directory(cluster, "n3", "ledger"))
        cluster.start("n2", "n3")
        for group in cluster.groups:
            await_three_voters(cluster, group)
        cluster.assert_equal()
        for name in ("n2", "n3"):
            assert cluster[name].is_announced
            assert cluster.log_of(name).count("healed itself from a snapshot") == 1


def test_single_node_keeps_corrupt_log_and_advises_recover():
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        notes.write(2)
        cluster.stop("n1")
        disk_faults.cut_inside_a_record(log_directory(cluster, "n1"))
        with pytest.raises(StartupError, match="raftctl recover"):
            cluster.start()
        assert not list(cluster.directory.rglob("*.damaged*"))
        recover(cluster, "n1")
        cluster.start()
        notes.assert_everywhere()


def test_node_keeps_its_new_identity_while_it_waits_to_install_the_snapshot(cluster, notes):
    cluster.stop("n2")
    for path in log_directory(cluster, "n2").glob("*.wal"):
        path.unlink()
    with closing(sqlite3.connect(cluster.database("n2"))) as shell:
        shell.execute("BEGIN IMMEDIATE")
        cluster.start("n2", wait=False)
        await_log(cluster, "n2", "holds the file's write lock")
    await_healing(cluster, "n2")
    await_three_voters(cluster)
    notes.assert_everywhere()


def test_node_with_corrupt_record_of_its_peers_rejoins_as_new_member(cluster, notes):
    former_id = member(cluster.status("n2"), "n2")["member"]
    cluster.stop("n2")
    (cluster.settings("n2").group_dir(GROUP) / layout.PEERS).write_text("{")
    await_healing(cluster.start("n2"), "n2")
    await_three_voters(cluster)
    notes.assert_everywhere()
    assert member(cluster.status("n2"), "n2")["member"] != former_id


def test_node_that_cannot_determine_its_former_identity_refuses_to_start(cluster, notes):
    cluster.stop("n2")
    cluster.lose_database("n2")
    (cluster.settings("n2").group_dir(GROUP) / layout.IDENTITY).write_text("{")
    with pytest.raises(StartupError, match="former identity cannot be determined"):
        cluster.start("n2")


@pytest.mark.parametrize(("code", "expected"), [(errno.EIO, LogLost), (errno.EMFILE, StartupError)])
def test_log_that_cannot_be_opened_counts_as_lost_only_after_an_io_error(tmp_path, code, expected):
    (tmp_path / layout.LOG_DIR).mkdir()
    with (
        mock.patch("os.open", side_effect=OSError(code, "failed")),
        pytest.raises(expected) as caught,
    ):
        startup.open_log(tmp_path)
    assert caught.type is expected
