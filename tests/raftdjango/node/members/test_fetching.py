"""A node that cannot rebuild its database from the log fetches another member's snapshot."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import contextmanager
from dataclasses import replace
from unittest import mock

import pytest

from raftcore.codec import decode_snapshot_meta
from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.database import snapshots
from raftdjango.node.database.wal_truncation import WalTruncator
from raftdjango.node.errors import StartupError
from raftdjango.node.limits import SNAPSHOT_IDLE_TIMEOUT_S
from raftdjango.node.link.calls import GetChunk, GetSnapshot
from raftdjango.node.link.remote import Caller, Remote
from tests.support.node.nodes import GROUP
from tests.support.node.notes import (
    ENOUGH,
    Notes,
    await_compaction,
    await_reason,
    first_index,
    form_with_notes,
    log_directory,
)
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.cluster import Cluster, running_on
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.usefixtures("small_logs")]
NO_SNAPSHOT_FROM_N1 = "Could not download a snapshot from n1"


@pytest.fixture
def notes(cluster, monkeypatch):
    """All nodes have compacted their logs, and n3 is down and has lost its database."""
    monkeypatch.setattr(snapshots, "CHUNK_BYTES", 32 * 1024)
    notes = Notes(cluster, "n1")
    notes.write(ENOUGH)
    await_compaction(cluster)
    cluster.kill("n3")
    cluster.lose_database("n3")
    return notes


def test_lost_database_is_replaced_by_snapshot(cluster, notes):
    cluster.start("n3")
    notes.assert_everywhere()
    assert "Downloaded a snapshot from" in cluster.log_of("n3")
    assert not list(cluster.directory.rglob("copy.*"))
    notes.write(3)
    notes.assert_everywhere()


def test_snapshot_may_be_newer_than_the_local_log(cluster, notes):
    """The other nodes kept writing, so n3's log ends before any snapshot."""
    notes.write(3)
    last = cluster.status("n1")["applied_index"]
    cluster.start("n3")
    notes.assert_everywhere()
    assert first_index(cluster, "n3") > last
    # n3 still counts towards the majority, so another node may fail.
    cluster.kill("n2")
    notes.write(3)
    cluster.start("n2")
    notes.assert_everywhere()


@pytest.mark.parametrize("moment", ["download", "log", "database"])
def test_node_recovers_if_killed_while_fetching_snapshot(cluster, notes, moment):
    """The kill comes during the download, after the log is reset, or after the install."""
    log = log_directory(cluster, "n3")
    taken = log.parent / "copy.taken"
    base = (log / "base").read_bytes()
    has_come = {
        "download": lambda: any(log.parent.glob("copy.*.part")),
        "log": lambda: (log / "base").read_bytes() != base,
        "database": lambda: has_come["log"]() and not taken.exists(),
    }
    with notes.steadily():
        cluster.start("n3", wait=False)
        cluster.kill_when("n3", has_come[moment])
        if moment == "database":
            # Simulate a power loss, which discards the unsynced database.
            cluster.lose_database("n3")
        cluster.start("n3").await_ready("n3")
    notes.assert_everywhere()
    assert not list(log.parent.glob("copy.*"))


def test_node_recovers_if_snapshot_sender_is_killed(cluster, notes):
    def kill_n1(sender, to, answer):
        if sender == "n1" and answer.call.offset:
            cluster.network.heal()
            cluster.loop.in_the_world(0, cluster["n1"].kill)
        return answer

    with notes.steadily():
        cluster.network.carry_answer = kill_n1
        cluster.start("n3").await_end("n1")
        cluster.start("n1").await_ready("n3")
    notes.assert_everywhere()
    assert f"{NO_SNAPSHOT_FROM_N1}. The requested snapshot is no longer" in cluster.log_of("n3")
    assert not list(cluster.directory.rglob("copy.*"))


def test_interrupted_download_resumes_at_its_offset(cluster, notes):
    offsets = []

    def break_off(sender, to, answer):
        if answer.call.data:
            offsets.append(answer.call.offset)
            if len(offsets) == 3:
                cluster.network.isolate("n3")
        return answer

    cluster.network.carry_answer = break_off
    cluster.start("n3")
    wait_until(lambda: NO_SNAPSHOT_FROM_N1 in cluster.log_of("n3"), "n3 to give up")
    cluster.network.cut_between("n2", "n3")
    cluster.network.cut -= {("n1", "n3"), ("n3", "n1")}
    wait_until(lambda: "Downloaded a snapshot" in cluster.log_of("n3"), "the copy")
    cluster.network.heal()
    notes.assert_everywhere()
    assert offsets.count(0) == 1


def test_snapshot_is_sent_during_its_check_but_installed_only_if_it_passes(
    cluster, notes, monkeypatch
):
    checked = Event()
    findings = iter(["page 3 is never used"])
    monkeypatch.setattr(snapshots, "check_file", lambda path: checked.wait() and next(findings, ""))
    cluster.start("n3")

    def has_all():
        received, size = cluster.status("n3").get("copied_bytes") or (0, 0)
        return 0 < received == size

    wait_until(has_all, "the last chunk")
    cluster.pass_time(SNAPSHOT_IDLE_TIMEOUT_S + 5)
    assert not ask(cluster).name, "a node of 0.3 installs what has a name"
    assert "Downloaded a snapshot" not in cluster.log_of("n3")
    checked.set()
    notes.assert_everywhere()
    assert "Downloaded a snapshot from n2" in cluster.log_of("n3")
    assert "Downloaded a snapshot from n1" not in cluster.log_of("n3")
    assert cluster.status("n3")["copied_bytes"] is None


def test_replica_leaves_source_that_cannot_check_its_snapshot(cluster, monkeypatch):
    def check_file(path):
        cluster.pass_time(2)
        raise MemoryError("out of memory")

    monkeypatch.setattr(snapshots, "check_file", check_file)
    cluster.add_replica("r1", "n1")
    wait_until(lambda: "could not create a snapshot" in cluster.log_of("r1"), "r1 to give up", 20)
    cluster.kill("n1", "n2", "n3")
    wait_until(lambda: cluster.status("r1")["copied_bytes"] is None, "r1 to show no copy", 20)


def test_snapshot_needs_free_space_on_sender_and_receiver(cluster, notes):
    """Neither the sender nor the receiver may fill its disk with the snapshot."""
    cluster["n1"].free_bytes = 9 << 20
    cluster["n3"].free_bytes = 1000
    cluster.start("n3")
    wait_until(lambda: "not enough space for a snapshot" in cluster.log_of("n3"), "n3 to wait")
    cluster.pass_time(3)
    assert not list(cluster.directory.rglob("copy.*"))
    for name in ("n1", "n3"):
        cluster[name].free_bytes = 100 << 20
    notes.assert_everywhere()
    log = cluster.log_of("n3")
    error = "The node could not create a snapshot. The disk is nearly full: 9 MiB"
    assert f"{NO_SNAPSHOT_FROM_N1}. {error}" in log
    assert log.count("MiB. The disk is nearly full: 0 MiB are free") == 1


def test_corrupt_download_is_logged_and_next_peer_is_asked(cluster, notes):
    def flip(sender, to, answer):
        if sender == "n1" and (data := answer.call.data):
            answer.call.data = bytes([data[0] ^ 1]) + data[1:]
        return answer

    cluster.network.carry_answer = flip
    cluster.start("n3")
    notes.assert_everywhere()
    assert f"{NO_SNAPSHOT_FROM_N1}. The file was corrupted in transit" in cluster.log_of("n3")


def test_node_waits_for_a_peer_and_can_be_stopped_meanwhile(cluster, notes):
    cluster.kill()
    cluster.start("n3")
    await_reason(cluster, "n3", "request to n1, n2 failed. The node is not reachable")
    assert "Could not download a snapshot from n2" in cluster.log_of("n3")
    cluster.stop("n3")
    cluster.start()
    notes.assert_everywhere()


def test_single_node_with_lost_database_advises_using_a_backup():
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        notes.write(ENOUGH)
        await_compaction(cluster)
        cluster.stop("n1")
        backup = shutil.copy(cluster.database("n1"), cluster.directory / "backup")
        cluster.start()
        notes.write(2)
        cluster.kill()
        cluster.lose_database("n1")
        with pytest.raises(StartupError, match="Replace the file with a copy"):
            cluster.start()
        cluster.lose_database("n1")
        shutil.copy(backup, cluster.database("n1"))
        cluster.start()
        notes.assert_everywhere()


def ask(cluster, **request) -> CallEnvelope:
    """Request a snapshot or a chunk from n1 as n2. Raise `OSError` if n1 declines."""
    call = (
        GetChunk(request["name"], 0)
        if "name" in request
        else GetSnapshot(request.get("index_min", 0))
    )
    with Caller.of_machine(cluster.settings("n2"), GROUP).member("n1") as node:
        return run_command(cluster["n2"], node.call_blocking, call)


def await_snapshot(cluster, index_min: int) -> CallEnvelope:
    return wait_until(lambda: (part := ask(cluster, index_min=index_min)).name and part, "a copy")


def test_idle_snapshot_is_dropped(cluster):
    assert ask(cluster) == CallEnvelope()
    head = await_snapshot(cluster, 0)
    assert ask(cluster, name=head.name).data
    with pytest.raises(OSError, match="no longer available"):
        ask(cluster, name=b"another")
    cluster.pass_time(SNAPSHOT_IDLE_TIMEOUT_S + 5)
    with pytest.raises(OSError, match="no longer available"):
        ask(cluster, name=head.name)


def test_served_snapshot_meets_requested_minimum_index(cluster):
    first = await_snapshot(cluster, 1)
    Notes(cluster, "n1").write()
    assert await_snapshot(cluster, 1) == first
    index = cluster.status("n1")["applied_index"]
    second = await_snapshot(cluster, index)
    assert second.name != first.name
    with pytest.raises(OSError, match=f"not reached index {index + 1000}"):
        await_snapshot(cluster, index + 1000)
    assert await_snapshot(cluster, 1).name == second.name


def test_snapshot_is_not_served_if_the_log_was_compacted_past_it(cluster, monkeypatch):
    may_continue = Event()
    connections = []

    def open_and_wait(path, open_snapshot=snapshots.open_snapshot):
        connection = open_snapshot(path)
        connections.append(connection)
        may_continue.wait()
        return connection

    monkeypatch.setattr(snapshots, "open_snapshot", open_and_wait)
    # Normally, the snapshot's own read transaction delays the compaction.
    monkeypatch.setattr(WalTruncator, "checkpointed_index", lambda self: 2**62)
    ask(cluster)
    wait_until(lambda: connections, "the snapshot's read transaction")
    index = cluster.status("n1")["applied_index"]
    Notes(cluster, "n1").write(ENOUGH)
    await_compaction(cluster, "n1", beyond=index + 1)
    may_continue.set()
    with pytest.raises(OSError, match="The log was compacted"):
        await_snapshot(cluster, 0)
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        connections[0].execute("SELECT 1")
    assert decode_snapshot_meta(await_snapshot(cluster, 0).meta).index > index


@contextmanager
def responses_from_cluster(cluster_id: bytes):
    """Make the responses to n3's calls appear to come from the cluster with this id."""

    def call_with_other_id(remote, call, call_blocking=Remote.call_blocking):
        result = call_blocking(remote, call)
        if running_on() == "n3":
            remote.identity = replace(remote.identity, cluster=cluster_id)
        return result

    with mock.patch.object(Remote, "call_blocking", call_with_other_id):
        yield


def test_snapshot_from_another_cluster_is_not_downloaded(cluster, notes):
    with responses_from_cluster(bytes(16)):
        await_reason(cluster.start("n3"), "n3", "The node belongs to a different cluster")
        assert "Downloaded a snapshot" not in cluster.log_of("n3")
    notes.assert_everywhere()


@pytest.mark.parametrize("cluster_id", [bytes(16), b""], ids=["another cluster", "no cluster"])
def test_rejoining_node_accepts_admission_only_from_its_own_cluster(cluster, cluster_id):
    notes = Notes(cluster, "n1")
    notes.write()
    cluster.settle()
    cluster.kill("n3")
    for segment in log_directory(cluster, "n3").glob("*.wal"):
        segment.unlink()
    with responses_from_cluster(cluster_id):
        await_reason(cluster.start("n3"), "n3", "The node belongs to a different cluster")
        assert "has admitted this machine" not in cluster.log_of("n3")
    notes.assert_everywhere()
