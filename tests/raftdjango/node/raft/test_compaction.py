"""The log is compacted only up to the entries that no member still needs."""

from __future__ import annotations

import errno
import sqlite3
from contextlib import closing
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftcore.status import MemberStatus
from raftcore.storage.wal import WriteAheadLog
from raftdjango.formats.entries import ApplyResultKind, MemberRole
from raftdjango.node.database import installing
from raftdjango.node.limits import ABSENCE_TIMEOUT_MS
from raftdjango.node.link.peers import Peers
from raftdjango.node.members import info_exchange
from raftdjango.node.raft import compaction
from raftdjango.ops.health.status import collect_notes
from tests.support.node.nodes import NODE_TIMEOUT_S, make_table
from tests.support.node.notes import (
    ENOUGH,
    Notes,
    await_compaction,
    first_index,
    form_with_notes,
    log_directory,
)
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("small_logs")]


def await_held_up(cluster, by: list[str]) -> None:
    wait_until(
        lambda: all(cluster.status(name)["log_held_up_by"] == by for name in cluster.running),
        f"all to say that {by} hold up the log",
    )


def test_all_nodes_compact_and_keep_membership_and_apply_results(cluster):
    notes = Notes(cluster, "n1")
    notes.write(2 * ENOUGH)
    cluster.settle()
    await_compaction(cluster)
    for name in cluster.names:
        wait_until(
            lambda name=name: cluster.status(name)["log_bytes"] < 2 * compaction.LOG_COMPACT_BYTES,
            f"the log of {name} to shrink",
        )
        status = cluster.status(name)
        assert status["log_compacted"]
        assert status["log_held_up_by"] == []
    before = {name: first_index(cluster, name) for name in cluster.names}
    formed = cluster.status("n1")["cluster_id"]
    cluster.kill()
    cluster.start().leader()
    # The log may have been compacted further in the meantime.
    assert all(first_index(cluster, name) >= before[name] for name in cluster.names)
    assert cluster.status("n1")["cluster_id"] == formed
    assert len(cluster.status("n1")["members"]) == 3
    # The proposal's entry was compacted, but its apply result is still known.
    first = notes.client.propose(*notes.proposals[0], timeout_s=NODE_TIMEOUT_S)
    assert first.apply_result.kind is ApplyResultKind.APPLIED
    notes.write(ENOUGH)
    await_compaction(cluster, beyond=max(before.values()))
    notes.assert_everywhere()


def test_absent_member_catches_up_from_retained_log(cluster):
    away = cluster.followers()[0]
    notes = Notes(cluster, cluster.leader())
    notes.write(ENOUGH)
    await_compaction(cluster)
    cluster.settle()
    first_missing = cluster.status(away)["last_index"] + 1
    cluster.kill(away)
    notes.write(2 * ENOUGH)
    await_held_up(cluster, [away])
    present = cluster.running
    assert all(1 < first_index(cluster, name) < first_missing for name in present)
    # The next leader keeps the entries too, although it does not know the absent member's index.
    cluster.kill()
    cluster.start(*present).leader()
    notes.write(ENOUGH)
    cluster.pass_time(3)
    assert all(first_index(cluster, name) < first_missing for name in present)
    cluster.start(away)
    await_compaction(cluster, *present, beyond=first_missing)
    await_held_up(cluster, [])
    notes.assert_everywhere()
    assert "Downloaded a snapshot" not in cluster.log_of(away)


def test_long_absent_member_downloads_a_snapshot(cluster):
    """The log is kept for an absent member only up to a size limit."""
    notes = Notes(cluster, "n1")
    cluster.kill("n3")
    notes.write(2 * ENOUGH)
    cluster.pass_time(ABSENCE_TIMEOUT_MS / 1000 + 3)
    await_held_up(cluster, ["n3"])
    assert [first_index(cluster, name) for name in cluster.running] == [1, 1]
    shown = {note.code: note.text for note in collect_notes(cluster.status("n1"), "default")}
    assert "old entries are kept so that n3 can catch up" in shown["log"]
    notes.write(2 * ENOUGH)
    await_compaction(cluster)
    # A connection that stays open sees the snapshot's data.
    with closing(sqlite3.connect(cluster.database("n3"))) as reading:
        assert reading.execute("SELECT count(*) FROM note").fetchall() == [(0,)]
        with notes.steadily():
            cluster.start("n3")
            wait_until(lambda: "Downloaded a snapshot" in cluster.log_of("n3"), "n3 to take a copy")
            cluster.await_ready("n3")
        notes.assert_everywhere()
        assert reading.execute("SELECT count(*) FROM note").fetchall() == [(notes.written,)]
    assert "Requesting a snapshot from another node" in cluster.log_of("n3")
    # n3 still counts towards the majority.
    cluster.kill("n1")
    notes.through("n3").write(3)
    cluster.start("n1")
    notes.assert_everywhere()


def test_joining_large_busy_database_needs_only_one_snapshot(cluster, monkeypatch):
    def install(context):
        notes_are_written.wait()
        return installing.install(context)

    notes = Notes(cluster, "n1")
    notes_are_written = Event()
    monkeypatch.setattr(compaction, "ABSENCE_TIMEOUT_MS", 2000)
    cluster.pass_time(3)
    monkeypatch.setattr(compaction, "ABSENCE_DATABASE_BYTES", 1)
    monkeypatch.setattr("raftdjango.node.members.plans.install", install)
    leader = cluster.leader()
    cluster.add("n4", joins=True)
    cluster.start("n4", wait=False)
    wait_until(lambda: "Downloaded a snapshot" in cluster.log_of("n4"), "n4 to take a copy")
    wait_until(lambda: "AddLearner n4" in cluster.log_of(leader), "a learner")
    notes.write(4 * ENOUGH)
    cluster.pass_time(6)
    notes_are_written.set()
    notes.assert_everywhere()
    assert cluster.log_of("n4").count("Downloaded a snapshot") == 1


@pytest.mark.parametrize("file", ["base.unfinished", "base"])
@pytest.mark.parametrize("is_leader", [True, False])
@pytest.mark.smoke
def test_kill_during_compaction_loses_nothing(cluster, file, is_leader):
    """The node is killed just before, or just after, the log's new base file is in place."""
    victim = cluster.leader() if is_leader else cluster.followers()[0]
    notes = Notes(cluster, victim)
    killing = cluster.begin(
        cluster.kill_when, victim, (log_directory(cluster, victim) / file).exists
    )
    writing = cluster.begin(notes.write, ENOUGH)
    killing.result()
    cluster.start(victim)
    writing.result()
    with notes.steadily():
        await_compaction(cluster)
        cluster.kill()
        cluster.start().leader()
    assert all(first_index(cluster, name) > 1 for name in cluster.names)
    notes.assert_everywhere()


def test_compaction_waits_for_format_version_with_snapshots(monkeypatch):
    monkeypatch.setattr(info_exchange, "FORMAT_VERSION", 1)
    with Cluster(3) as cluster:
        cluster.start().leader()
        cluster.version = make_table(cluster.client("n1"))
        notes = Notes(cluster, "n1")
        notes.write(2 * ENOUGH)
        cluster.pass_time(3)
        assert all(first_index(cluster, name) == 1 for name in cluster.names)
        monkeypatch.setattr(info_exchange, "FORMAT_VERSION", 2)
        notes.write()
        await_compaction(cluster)


@pytest.mark.parametrize(
    ("match_index", "silent_ms", "led_ms", "known_s", "database_mib", "needed"),
    [
        (70, 0, 90_000, 99, 0, 70),
        (10, 0, 90_000, 99, 0, 10),  # The member is online.
        (10, 59_000, 90_000, 99, 0, 10),  # The member was online recently.
        (10, 61_000, 90_000, 99, 0, 90),
        (40, 61_000, 90_000, 99, 0, 40),  # The member is not far behind.
        (0, None, 59_000, 99, 0, 0),  # A new leader has not heard from the member yet.
        (0, None, 61_000, 99, 0, 90),
        (0, None, 90_000, 59, 0, 0),  # The member has just joined.
        (10, 299_000, 900_000, 999, 1024, 10),  # The member may be installing a snapshot.
        (10, 301_000, 900_000, 999, 1024, 90),
    ],
)
def test_entries_are_kept_for_a_member_unless_long_absent_and_far_behind(
    tmp_path, match_index, silent_ms, led_ms, known_s, database_mib, needed
):
    """The entries are sized so that 128 of them fill `LOG_RETAINED_BYTES_MAX`."""
    size = compaction.LOG_RETAINED_BYTES_MAX // 128
    store: Any = SimpleNamespace(snapshot=None, bytes_after=lambda index: (150 - index) * size)
    state: Any = SimpleNamespace(core=None, opened=SimpleNamespace(store=store))
    state.database = SimpleNamespace(stat=lambda: SimpleNamespace(st_size=database_mib << 20))
    state.roster = SimpleNamespace(rows={})
    state.peers = Peers()
    state.directory = tmp_path
    state.now = lambda: 1000
    state.peers["n3"].known_since = 1000 - known_s
    found = compaction.LogCompactor(state, None, mock.Mock(), on_failure=None)
    members = (
        MemberStatus("n1", True, 100, 0),
        MemberStatus("n2", True, 95, 10),
        MemberStatus("n3", True, match_index, silent_ms),
    )
    status: Any = SimpleNamespace(commit_index=90, members=members)
    assert found.update_unneeded_index(status, led_ms) == needed


@pytest.mark.parametrize(
    ("role", "admitted_at", "needed"),
    [
        (MemberRole.VOTER, 80, 50),
        (MemberRole.OBSERVER, 80, 50),
        (MemberRole.EXPECTED, 80, 90),  # The machine is announced, but has not asked to join.
        (MemberRole.VOTER, 10, 90),  # The log's growth is bounded.
    ],
)
def test_the_log_is_kept_for_a_machine_that_is_not_yet_a_learner(role, admitted_at, needed):
    size = compaction.LOG_RETAINED_BYTES_MAX // 128
    store = SimpleNamespace(snapshot=None, bytes_after=lambda index: (150 - index) * size)
    state = SimpleNamespace(core=None, opened=SimpleNamespace(store=store))
    state.database = SimpleNamespace(stat=lambda: SimpleNamespace(st_size=0))
    row = SimpleNamespace(node_id="n2", role=role)
    state.roster = SimpleNamespace(rows={"n2": row}, rows_index=admitted_at)
    state.peers = Peers()
    compactor = compaction.LogCompactor(state, None, mock.Mock(), on_failure=None)
    compactor.record_unneeded_index(50)
    status = SimpleNamespace(
        commit_index=90,
        members=[MemberStatus("n1", True, 100, 0)],
        membership=SimpleNamespace(members={"n1"}),
    )
    assert compactor.update_unneeded_index(status, 90_000) == needed


def test_a_node_alone_compacts_its_log():
    """The database is a symlink here, to cover that case too."""
    with Cluster(1) as cluster:
        (cluster.directory / "disk").mkdir()
        cluster.database("n1").symlink_to(cluster.directory / "disk" / "n1.db")
        notes = form_with_notes(cluster)
        notes.write(ENOUGH)
        await_compaction(cluster)
        cluster.kill()
        cluster.start()
        notes.assert_everywhere()


@pytest.mark.smoke
def test_a_database_that_cannot_be_synced_keeps_the_log(cluster):
    def fail(path) -> None:
        if path.name.endswith("-wal"):
            raise OSError(errno.EIO, "Input/output error")

    cluster["n1"].before_io = fail
    notes = Notes(cluster, "n1")
    notes.write(ENOUGH)
    await_compaction(cluster, "n2", "n3")
    wait_until(lambda: "Could not sync" in cluster.log_of("n1"), "the warning")
    assert first_index(cluster, "n1") == 1
    cluster["n1"].before_io = lambda path: None
    await_compaction(cluster, "n1")
    notes.assert_everywhere()


def test_disk_error_during_compaction_stops_the_raftnode_and_loses_nothing(monkeypatch):
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        with monkeypatch.context() as patch:
            patch.setattr(compaction, "LOG_COMPACT_BYTES", 1 << 30)
            notes.write(ENOUGH)
        error = OSError(errno.EIO, "Input/output error")
        with mock.patch.object(WriteAheadLog, "compact", side_effect=error):
            assert "Input/output error" in cluster.await_end("n1")
        cluster.start()
        notes.assert_everywhere()
