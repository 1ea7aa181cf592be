"""A node whose database the log cannot complete fetches another member's snapshot."""

from __future__ import annotations

import shutil
import sqlite3
from collections.abc import Iterator
from typing import Any

import pytest

from raftdjango.node.errors import StartRefused
from raftdjango.node.process import RaftNode
from raftdjango.node.raft import compaction
from raftdjango.node.snapshots import receive, send
from raftdjango.wire.peer_pb2 import CopyPart
from tests.harness import free_ports
from tests.node.nodes import GROUP, Cluster, make_table
from tests.node.test_compaction import Notes, assert_equal, first_index, small, wait_for_compaction
from tests.waiting import wait_until

__all__ = ["small"]


class ServedCluster(Cluster):
    """Nodes that speak to each other over HTTP, since copies travel by it."""

    def __init__(self, size: int = 3, **settings: Any) -> None:
        self._ports = free_ports(size)
        super().__init__(size, secret="a secret of the nodes", **settings)

    def settings(self, name: str) -> Any:
        nodes = zip(self.names, self._ports, strict=True)
        return type(plain := super().settings(name))(
            **{field: getattr(plain, field) for field in ("node_id", "data_dir")},
            **self._settings,
            nodes={each: f"http://127.0.0.1:{port}" for each, port in nodes},
        )

    async def begin(self, name: str) -> None:
        node = RaftNode(self.settings(name), {GROUP: self.database(name)})
        self.nodes[name] = node
        try:
            await node.start()
        except BaseException:
            del self.nodes[name]
            raise

    def start(self, *names: str) -> Cluster:
        for name in names or self.names:
            self.thread.run(self.begin(name))
        return self

    def lose_database(self, name: str) -> None:
        for path in self.folder.glob(f"{name}.db*"):
            path.unlink()


@pytest.fixture
def cluster() -> Iterator[ServedCluster]:
    with ServedCluster(3) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        cluster.level()
        yield cluster


@pytest.fixture
def notes(cluster: ServedCluster) -> Notes:
    """So many that every node has compacted its log."""
    notes = Notes(cluster, "n1")
    notes.write(120)
    wait_for_compaction(cluster)
    return notes


def test_a_lost_database_comes_back(cluster: ServedCluster, notes: Notes) -> None:
    cluster.level()
    cluster.crash("n3")
    cluster.lose_database("n3")
    cluster.start("n3")
    cluster.leader()
    assert_equal(cluster, notes)
    assert not list(cluster.folder.glob("*/*/copy.*"))
    notes.write(20)
    assert_equal(cluster, notes)


def test_it_may_be_of_a_later_time_than_the_log(cluster: ServedCluster, notes: Notes) -> None:
    """The others went on without it: its log is older than any copy."""
    cluster.crash("n3")
    cluster.lose_database("n3")
    notes.write(80)
    cluster.start("n3")
    cluster.leader()
    assert_equal(cluster, notes)
    assert first_index(cluster, "n3") > 120
    # It counts as before: with it, one of the others may be away.
    cluster.crash("n2")
    cluster.leader(["n1", "n3"])
    notes.write(20)
    cluster.start("n2")
    cluster.leader()
    assert_equal(cluster, notes)


def test_a_member_that_lacks_what_is_gone_takes_a_copy_while_it_runs(
    cluster: ServedCluster, notes: Notes, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    """It was away for long, and much was written."""
    monkeypatch.setattr(compaction, "AWAY_MS", 500)
    monkeypatch.setattr(compaction, "LOG_KEPT_BYTES", 1)
    cluster.level()
    lacks = cluster.status("n3")["last_index"] + 1
    cluster.crash("n3")
    notes.write(120)
    wait_for_compaction(cluster, "n1", "n2", beyond=lacks)
    reading = sqlite3.connect(cluster.database("n3"))
    assert reading.execute("SELECT count(*) FROM note").fetchone() == (120,)
    cluster.start("n3")
    assert_equal(cluster, notes)
    assert "needs a copy of another node's database" in caplog.text
    assert reading.execute("SELECT count(*) FROM note").fetchone() == (240,)
    reading.close()
    # It counts as before.
    cluster.crash("n1")
    cluster.leader(["n2", "n3"])
    notes.client = cluster.client("n3")
    notes.write(20)
    cluster.start("n1")
    assert_equal(cluster, notes)


@pytest.mark.parametrize(
    ("of", "step"), [(receive, "align"), (receive.SnapshotReceiver, "install")]
)
def test_ended_in_the_middle_it_begins_anew(
    cluster: ServedCluster, notes: Notes, monkeypatch: pytest.MonkeyPatch, of: Any, step: str
) -> None:
    """Once the log goes on from the copy, and before the database is there or known to be."""
    cluster.crash("n3")
    cluster.lose_database("n3")
    notes.write(40)
    real = getattr(of, step)

    def end(*arguments: Any, **options: Any) -> None:
        real(*arguments, **options)
        raise StartRefused("ended here")

    with monkeypatch.context() as patch:
        patch.setattr(of, step, end)
        cluster.start("n3")
        wait_until(lambda: "ended here" in cluster.nodes["n3"].failure, "the raftnode to end")
        cluster.crash("n3")
    if step == "install":
        # The power went as well, and took what was not synced.
        cluster.lose_database("n3")
    notes.write(10)
    cluster.start("n3")
    cluster.leader()
    assert_equal(cluster, notes)


def test_a_copy_fills_no_disk(
    cluster: ServedCluster, notes: Notes, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    """Neither that of the node that makes it nor that of the one that needs it."""
    cluster.crash("n3")
    cluster.lose_database("n3")
    for module, times in ((send, 1), (receive, 2)):
        said = iter(["9 MiB are free"] * times)
        monkeypatch.setattr(module, "shortage", lambda *asked, said=said: next(said, ""))
    cluster.start("n3")
    cluster.leader()
    assert (
        "n1 does not give this machine a copy of the database: it could not make one (9 MiB are free)"
        in caplog.text
    )
    assert caplog.text.count("has to wait for room: 9 MiB are free") == 1
    assert_equal(cluster, notes)


def test_a_peer_that_is_no_use_is_named_and_the_next_one_asked(
    cluster: ServedCluster, notes: Notes, monkeypatch: pytest.MonkeyPatch, caplog
) -> None:
    cluster.crash("n3")
    cluster.lose_database("n3")
    part, damaged = send.SnapshotSender.part, cluster.nodes["n1"].groups[GROUP].snapshots

    def flipped(self: send.SnapshotSender, asked: CopyPart) -> CopyPart:
        given = part(self, asked)
        if self is damaged and given.data:
            given.data = bytes([given.data[0] ^ 1]) + given.data[1:]
        return given

    monkeypatch.setattr(send.SnapshotSender, "part", flipped)
    cluster.start("n3")
    cluster.leader()
    assert (
        "n1 does not give this machine a copy of the database: it was damaged on its way"
        in caplog.text
    )
    assert_equal(cluster, notes)


def test_without_a_peer_it_waits_until_it_is_told_to_stop(
    cluster: ServedCluster, notes: Notes, caplog
) -> None:
    for name in cluster.names:
        cluster.crash(name)
    cluster.lose_database("n3")
    cluster.start("n3")
    wait_until(lambda: "n2 does not give this machine" in caplog.text, "both to be asked")
    assert "waits (n1, n2: not reachable" in cluster.status("n3")["not_ready_reason"]
    cluster.crash("n3")
    cluster.start("n1", "n2", "n3")
    cluster.leader()
    assert_equal(cluster, notes)


def test_a_node_alone_says_what_helps(caplog) -> None:
    with Cluster(1) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        notes = Notes(cluster, "n1")
        notes.write(110)
        wait_for_compaction(cluster)
        backup = cluster.folder / "backup"
        cluster.crash("n1")
        shutil.copy(cluster.database("n1"), backup)
        cluster.start()
        cluster.leader()
        notes.write(10)
        cluster.crash("n1")
        for path in cluster.folder.glob("n1.db*"):
            path.unlink()
        with pytest.raises(StartRefused, match="Put a copy of this file there"):
            cluster.start()
        for path in cluster.folder.glob("n1.db*"):
            path.unlink()
        shutil.copy(backup, cluster.database("n1"))
        cluster.start()
        cluster.leader()
        assert_equal(cluster, notes)


def test_a_copy_that_is_not_asked_for_any_more_is_dropped(
    cluster: ServedCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    copies = cluster.nodes["n1"].groups[GROUP].copies
    assert copies.part(CopyPart()) == CopyPart()
    head = wait_until(lambda: (part := copies.part(CopyPart())).name and part, "a copy")
    assert copies.part(CopyPart(name=head.name)).data
    assert copies.part(CopyPart(name=b"another")).refusal
    monkeypatch.setattr(send, "COPY_IDLE_S", 0)
    wait_until(lambda: copies.part(CopyPart(name=head.name)).refusal, "it to go")


def test_a_copy_is_as_new_as_asked_for(cluster: ServedCluster) -> None:
    copies = cluster.nodes["n1"].groups[GROUP].copies
    notes = Notes(cluster, "n1")

    def made(index_min: int) -> CopyPart:
        asked = CopyPart(index_min=index_min)
        return wait_until(lambda: (part := copies.part(asked)) != CopyPart() and part, "an answer")

    first = made(1)
    notes.write(1)
    assert made(1) == first
    index = cluster.status("n1")["applied_index"]
    second = made(index)
    assert second.name not in {b"", first.name}
    assert f"behind index {index + 1000}" in made(index + 1000).refusal
    assert made(1).name == second.name
