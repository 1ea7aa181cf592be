"""A snapshot download resumes after a restart or a broken stream, while writes continue."""

from __future__ import annotations

from collections import defaultdict

import pytest

from raftdjango.node.database import snapshots
from raftdjango.node.link.calls import Resync
from raftdjango.node.replica.uplink import Uplink
from raftdjango.utils.files import durable, transfer
from tests.support.harness import disk_faults
from tests.support.node.members import ask, await_log, wipe
from tests.support.node.nodes import GROUP
from tests.support.node.notes import ENOUGH, Notes, await_compaction
from tests.support.node.replicas import add_chain, compact

pytestmark = pytest.mark.extended

CHUNK_BYTES = 8 * 1024
MIDDLE = 16 * CHUNK_BYTES


@pytest.fixture
def offsets(monkeypatch):
    """The offsets of the stored chunks, by the digest of their snapshot."""
    stored = defaultdict(list)
    add = transfer.IncomingFile.add

    def note(file, data):
        stored[file.digest].append(file.received)
        add(file, data)

    monkeypatch.setattr(transfer.IncomingFile, "add", note)
    monkeypatch.setattr(snapshots, "CHUNK_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(durable, "SYNC_BYTES", CHUNK_BYTES)
    monkeypatch.setattr(transfer, "UNSYNCED_BYTES", 2 * CHUNK_BYTES)
    return stored


@pytest.fixture
def notes(cluster, offsets):
    notes = Notes(cluster, "n1")
    notes.write(ENOUGH)
    return notes


def parts(cluster, name: str):
    return [*cluster.settings(name).group_dir(GROUP).glob("copy.*.part")]


def is_in_the_middle(cluster, name: str) -> bool:
    return any(part.stat().st_size >= MIDDLE for part in parts(cluster, name))


def kill_in_the_middle(cluster, name: str) -> None:
    cluster.kill_when(name, lambda: is_in_the_middle(cluster, name))


def download_starts(offsets) -> int:
    return sum(chunk_offsets.count(0) for chunk_offsets in offsets.values())


def lose_the_database(cluster, notes):
    await_compaction(cluster)
    cluster.kill("n3")
    cluster.lose_database("n3")
    cluster.start("n3", wait=False)
    return "n3"


def join(cluster, notes):
    cluster.add("n4", joins=True)
    cluster.start("n4", wait=False)
    return "n4"


def join_without_the_flag(cluster, notes):
    cluster.add("n4")
    cluster.start("n4", wait=False)
    return "n4"


def replace_a_machine(cluster, notes):
    wipe(cluster, "n3")
    cluster.start("n3", wait=False)
    return "n3"


def add_a_replica(cluster, notes):
    cluster.add_replica("r1", cluster.followers()[0])
    return "r1"


@pytest.mark.usefixtures("small_logs")
@pytest.mark.parametrize(
    "begin", [lose_the_database, join, join_without_the_flag, replace_a_machine]
)
def test_member_resumes_download_after_power_loss(cluster, notes, offsets, begin):
    kill_in_the_middle(cluster, name := begin(cluster, notes))
    cluster[name].lose_power()
    notes.write(3)
    cluster.start(name)
    await_log(cluster, name, "Downloaded a snapshot")
    notes.assert_everywhere()
    assert download_starts(offsets) == 1
    assert not parts(cluster, name)


def test_new_incarnation_does_not_resume_snapshot_that_predates_it(cluster, notes, offsets):
    kill_in_the_middle(cluster, join(cluster, notes))
    (part,) = parts(cluster, "n4")
    begun = part.read_bytes()
    cluster.lose_disk("n4")
    part.parent.mkdir(parents=True)
    part.write_bytes(begun)
    cluster.start("n4", wait=False)
    identity = part.with_name("identity.json")
    cluster_id = cluster.status("n1")["cluster_id"]
    cluster.kill_when("n4", lambda: identity.exists() and cluster_id in identity.read_text())
    cluster.start("n4").await_ready("n4")
    notes.assert_everywhere()
    assert len(offsets) == 2


@pytest.mark.parametrize("source", ["a member", "a replica"])
def test_replica_resumes_download_after_restart(cluster, notes, offsets, source):
    above = cluster.followers()[0]
    if source == "a replica":
        add_chain(cluster, above, above := "r0")
        offsets.clear()
    cluster.add_replica("r1", above)
    kill_in_the_middle(cluster, "r1")
    notes.write(3)
    cluster.start("r1").await_ready("r1")
    cluster.assert_equal()
    assert download_starts(offsets) == 1
    assert not parts(cluster, "r1")


def test_a_replica_stays_with_its_source_when_the_stream_breaks(
    cluster, notes, offsets, monkeypatch
):
    async def break_once(link, request, call=Uplink.call):
        if not broken and is_in_the_middle(cluster, "r1"):
            broken.append(link)
            link.end("reset", "the connection was reset")
        return await call(link, request)

    broken = []
    monkeypatch.setattr(Uplink, "call", break_once)
    with notes.steadily():
        cluster.await_ready(add_a_replica(cluster, notes))
    cluster.assert_equal()
    assert broken
    (stored,) = offsets.values()
    assert stored == sorted(set(stored))


def test_replica_restarts_download_if_later_entries_were_compacted(
    cluster, notes, offsets, monkeypatch
):
    kill_in_the_middle(cluster, add_a_replica(cluster, notes))
    index = cluster.status("n1")["applied_index"]
    notes.write(ENOUGH)
    compact(cluster, monkeypatch, *cluster.names, beyond=index + 1)
    cluster.start("r1").await_ready("r1")
    cluster.assert_equal()
    assert len(offsets) == 2
    assert not parts(cluster, "r1")


def test_corrupt_partial_download_is_never_installed(cluster, notes, offsets):
    kill_in_the_middle(cluster, add_a_replica(cluster, notes))
    disk_faults.flip_bit(*parts(cluster, "r1"), MIDDLE // 2)
    cluster.start("r1").await_ready("r1")
    cluster.assert_equal()
    assert "The file was corrupted in transit" in cluster.log_of("r1")


def test_member_deletes_partial_download_when_its_database_opens(cluster, notes):
    ask(cluster, "n3", Resync())
    kill_in_the_middle(cluster, "n3")
    cluster.start("n3")
    notes.assert_everywhere()
    assert not parts(cluster, "n3")
