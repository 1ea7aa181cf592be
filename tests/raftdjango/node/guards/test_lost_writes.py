"""Tests that a member reports lost writes, and that following its advice preserves them."""

from __future__ import annotations

import errno
import shutil
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore.types import Entry, EntryKind
from raftdjango.formats.entries import ChangeMember, MemberRole, TransferLeadership
from raftdjango.formats.wire.peer_pb2 import History, MemberReport
from raftdjango.node.guards.history import extend, first_difference
from raftdjango.node.link.calls import Resync
from raftdjango.node.link.client import CallFailed
from tests.raftdjango.node.guards.lost_writes import (
    LOST,
    await_advice,
    await_advice_ends,
    lose_writes,
    take_kept_rows,
)
from tests.support.node.members import ask, await_voters, change, formed, wipe
from tests.support.node.notes import ENOUGH, Notes, await_compaction, await_reason, log_directory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("in_a_new_term", [False, True], ids=["old term", "same new term"])
@pytest.mark.parametrize("writes", [0, 15, 4 * ENOUGH], ids=["fewer", "more", "compacted"])
def test_all_nodes_report_lost_writes_and_resync_saves_them(
    cluster, small_logs, in_a_new_term, writes
):
    lose_writes(cluster, in_a_new_term=in_a_new_term)
    cluster.kill("n1")
    notes = Notes(cluster, "n2")
    notes.write(writes)
    if writes > ENOUGH:
        await_compaction(cluster, "n2", "n3", beyond=30)
        cluster.kill()
        cluster.start("n2", "n3").leader()

    for _ in range(2):
        cluster.start("n1")
        await_advice(
            cluster,
            "n1 is not ready. The node has writes that the cluster has lost",
            *cluster.names,
        )
        cluster.pass_time(20)
        notes.through("n3").write()
        assert not cluster.status("n1")["may_serve_reads"]
        assert set(LOST) <= set(cluster.rows("n1"))
        cluster.kill("n1")
        await_advice(cluster, "Do not wipe either", "n2", "n3")
        assert "replace" not in str(cluster.status("n2")["health"])

    await_reason(cluster.start("n1"), "n1", "manage.py raftctl resync n1")
    ask(cluster, "n1", Resync(), through="n2")
    cluster.await_ready("n1")
    notes.assert_everywhere()
    await_voters(cluster, *cluster.names)
    assert set(LOST) <= set(take_kept_rows(cluster))


def test_lost_writes_are_not_overwritten_before_resynced_leader_compares_histories(
    cluster, small_logs
):
    lose_writes(cluster)
    cluster.kill("n1")
    Notes(cluster, "n2").write(4 * ENOUGH)
    await_compaction(cluster, "n2", "n3", beyond=30)
    ask(cluster, "n3", Resync(), through="n2")
    wait_until(lambda: (s := cluster.status("n3")).get("from_copy") and s["ready"], "the copy")
    change(cluster, "n2", TransferLeadership("n3"))
    wait_until(lambda: cluster.leader() == "n3", "n3 to lead")

    def is_lost(sender, to, item):
        is_report = isinstance(item, MemberReport) and "n1" in {sender, to}
        return is_report and cluster.now < until

    until = cluster.now + 10
    cluster.network.lose(is_lost)
    cluster.start("n1").pass_time(20)
    await_advice(cluster, "n1 is not ready. The node has writes", *cluster.names)
    assert cluster.rows("n1") == LOST


@pytest.mark.parametrize("writes", [0, 15], ids=["fewer", "more"])
def test_member_that_heals_its_log_saves_lost_writes(cluster, writes):
    lose_writes(cluster)
    cluster.kill("n1")
    notes = Notes(cluster, "n2")
    notes.write(writes)
    for path in log_directory(cluster, "n1").glob("*.wal"):
        path.unlink()
    cluster.start("n1").await_ready("n1")
    notes.assert_everywhere()
    cluster.kill("n1")
    cluster.start("n1")
    assert take_kept_rows(cluster) == LOST


@pytest.mark.smoke
def test_lost_writes_are_saved_from_the_log_after_power_loss(cluster):
    cluster.settle()
    before = cluster["n1"].take_image()
    lose_writes(cluster)
    cluster["n1"].lose_power()
    for name in ("db.sqlite3", "db.sqlite3-wal"):  # Simulate the worst case of a power failure.
        shutil.copy(before / name, cluster["n1"].directory)
    Notes(cluster, "n2").write(3)
    cluster.start("n1")
    await_advice(cluster, "n1 is not ready. The node has writes", *cluster.names)
    ask(cluster, "n1", Resync(), through="n2")
    wait_until(lambda: cluster.status("n1").get("from_copy"), "the copy")
    assert take_kept_rows(cluster) == LOST


def test_removed_member_exits_and_reports_lost_writes(cluster):
    lose_writes(cluster)
    cluster.kill("n1")
    change(cluster, "n2", ChangeMember("n1", role=MemberRole.LEAVING))
    members = "SELECT node_id FROM raftdjango_member"
    wait_until(lambda: all(len(cluster.rows(n, members)) == 2 for n in ("n2", "n3")), "the removal")
    cluster.start("n1", wait=False)
    assert "contains writes that the cluster has lost" in cluster.await_end("n1")
    assert cluster.rows("n1") == LOST


def test_old_disk_of_a_member_exits_and_reports_lost_writes(cluster):
    lose_writes(cluster)
    image = cluster["n1"].take_image()
    wipe(cluster, "n1")
    cluster.start("n1").await_ready("n1")
    Notes(cluster, "n2").write(15)
    cluster.kill()
    cluster.start("n2", "n3").leader("n2", "n3")
    cluster["n1"].put_image(image)
    cluster.start("n1", wait=False)
    assert "contains writes that the cluster has lost" in cluster.await_end("n1")
    assert cluster.rows("n1") == LOST


def test_old_disk_with_longer_log_does_not_displace_the_member(cluster):
    lose_writes(cluster)
    cluster.kill("n1")
    image = cluster["n1"].take_image()
    wipe(cluster, "n1")
    cluster.start("n1").await_ready("n1")
    await_voters(cluster, *cluster.names)
    members = cluster["n2"].group().state.roster.rows
    cluster.kill("n1")
    cluster["n1"].put_image(image)
    cluster.start("n1", wait=False)
    assert "contains writes that the cluster has lost" in cluster.await_end("n1")
    assert cluster["n2"].group().state.roster.rows == members


def test_lost_writes_are_saved_next_to_target_of_symlinked_database(cluster):
    lose_writes(cluster)
    cluster.kill("n1")
    (disk := cluster.directory / "disk").mkdir()
    for path in cluster["n1"].directory.glob("db.sqlite3*"):
        path.rename(disk / path.name)
    cluster.database("n1").symlink_to(disk / "db.sqlite3")
    await_reason(cluster.start("n1"), "n1", "manage.py raftctl resync n1")
    ask(cluster, "n1", Resync(), through="n2")
    await_advice(cluster, "n1 has saved them", *cluster.names)
    assert take_kept_rows(cluster, disk) == LOST


@pytest.mark.parametrize("in_a_new_term", [False, True], ids=["old term", "same new term"])
def test_lost_writes_survive_crash_before_installing_snapshot_of_same_index(cluster, in_a_new_term):
    lose_writes(cluster, in_a_new_term=in_a_new_term)
    cluster.kill("n1")
    notes = Notes(cluster, "n2")
    n1 = cluster["n1"]
    await_reason(cluster.start("n1"), "n1", "manage.py raftctl resync n1")
    index = cluster.status("n1")["applied_index"]
    while cluster.status("n2")["last_index"] < index - 1:  # The last entry readmits n1.
        notes.write()
    with mock.patch("raftdjango.node.members.plans.install", lambda context: n1.die()):
        ask(cluster, "n1", Resync(), through="n2")
        cluster.await_end("n1")
    assert f"at log index {index} (" in cluster.log_of("n1")
    cluster.start("n1").await_ready("n1")
    notes.assert_everywhere()
    assert take_kept_rows(cluster) == LOST


def test_paused_member_detects_lost_writes_when_it_resumes(cluster):
    lose_writes(cluster)
    Notes(cluster, "n2").write(3)
    cluster["n1"].process.resume()
    await_advice(cluster, "node has writes that the cluster has lost", *cluster.names)
    assert cluster.rows("n1") == LOST


def test_resync_is_rejected_until_majority_decides_between_histories(cluster):
    lose_writes(cluster)
    Notes(cluster, "n2").write(3)
    cluster.kill("n1", "n3")
    cluster.start("n1")
    await_advice(cluster, "Do not wipe either machine. Start all raftnodes", "n1", "n2")
    for name in ("n1", "n2"):
        with pytest.raises(CallFailed, match="may hold the only copy"):
            ask(cluster, name, Resync())
    cluster.start("n3")
    await_advice(cluster, "n1 is not ready. The node has writes", *cluster.names)


def test_disk_rollback_that_loses_no_writes_raises_no_alarm(cluster):
    notes = Notes(cluster, "n1")
    image = cluster["n2"].take_image()
    notes.write(5)
    cluster.kill("n2")
    cluster["n2"].put_image(image)
    cluster.start("n2")
    notes.assert_everywhere()
    await_advice_ends(cluster)
    assert not list(cluster["n2"].directory.glob("*lost-writes*"))
    assert not any("different entries" in cluster.log_of(name) for name in cluster.names)


leaders = st.lists(st.tuples(st.integers(1, 2), st.integers(1, 3), st.integers(1, 2)), max_size=4)


def log_of(terms):
    """Build a log from one (term increment, entry count, start time) tuple per leader."""
    entries = []
    term = 0
    for step, count, began_ms in terms:
        term += step
        for _ in range(count):
            entries.append(Entry(len(entries) + 1, term, EntryKind.NOOP, began_ms, b""))
    return entries


def history_of(entries):
    history = History()
    for entry in entries:
        extend(history, [entry])
    return history


@given(leaders, leaders, leaders, st.integers(0, 5))
def test_histories_differ_where_the_logs_do(common, one, other, unknown):
    mine, theirs = log_of(common + one), log_of(common + other)
    expected = next((a.index for a, b in zip(mine, theirs, strict=False) if a != b), 0)
    assert first_difference(history_of(mine), history_of(theirs)) == expected
    if not expected:
        assert not first_difference(history_of(mine[unknown:]), history_of(theirs))


@pytest.mark.slow
@pytest.mark.parametrize(("ahead_s", "words"), [(-10800, "180 min behind"), (30, "30 s ahead of")])
def test_the_status_names_a_wrong_clock(cluster, ahead_s, words):
    cluster["n2"].clock_ahead_s = ahead_s
    await_advice(cluster, f"The clock of n2 is {words} that of n1 and n3.", *cluster.names)
    assert [problem["code"] for problem in cluster.status("n1")["health"]["problems"]] == ["clock"]
    cluster["n2"].clock_ahead_s = 0
    await_advice_ends(cluster)


@pytest.mark.smoke
def test_resync_discards_nothing_until_the_lost_writes_are_saved(cluster):
    def fail(path):
        if "lost-writes" in path.name:
            raise OSError(errno.ENOSPC, "No space left on device")

    lose_writes(cluster)
    cluster.kill("n1")
    await_reason(cluster.start("n1"), "n1", "manage.py raftctl resync n1")
    with mock.patch.object(cluster["n1"], "before_io", fail):
        ask(cluster, "n1", Resync(), through="n2")
        await_reason(cluster, "n1", "The resync failed")
        cluster.pass_time(3)
    assert cluster.rows("n1") == LOST
    ask(cluster, "n1", Resync(), through="n2")
    cluster.await_ready("n1")
    assert take_kept_rows(cluster) == LOST


def test_sole_member_declines_a_resync():
    with formed(1) as cluster, pytest.raises(CallFailed, match="no other member"):
        ask(cluster, "n1", Resync())
