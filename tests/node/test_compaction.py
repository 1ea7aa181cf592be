"""The log drops its beginning once no member needs it, and nothing else."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore.status import MemberStatus
from raftcore.storage.wal import WriteAheadLog
from raftdjango.entries import VerdictKind
from raftdjango.node import group, startup
from raftdjango.node.members import levels
from raftdjango.node.raft import compaction
from tests.node.nodes import GROUP, NODE_TIMEOUT_S, Cluster, command, insert, make_table
from tests.waiting import wait_until

SEGMENT_BYTES = 32 * 1024


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    """Segments and limits of a size that tests can fill, and looks many times a second."""
    log = SimpleNamespace(open=partial(WriteAheadLog.open, segment_bytes=SEGMENT_BYTES))
    monkeypatch.setattr(startup, "WriteAheadLog", log)
    monkeypatch.setattr(compaction, "LOG_COMPACT_BYTES", 2 * SEGMENT_BYTES)
    monkeypatch.setattr(compaction, "LOG_HELD_UP_BYTES", 4 * SEGMENT_BYTES)
    monkeypatch.setattr(group, "HOUSEKEEPING_TICKS", 2)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(3) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        cluster.level()
        yield cluster


class Notes:
    """Writes notes of a kilobyte."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster, self.client, self.written = cluster, cluster.client(name), 0
        self.proposals: list[tuple[bytes, bytes]] = []

    def write(self, count: int) -> None:
        for _ in range(count):
            self.written += 1
            note = insert(self.cluster.version, self.written, f"{self.written} ".ljust(1000, "x"))
            self.proposals.append(command(note, client=self.client, expires_in_ms=600_000))
            outcome = self.client.propose(*self.proposals[-1], timeout_s=NODE_TIMEOUT_S)
            assert outcome.verdict.kind is VerdictKind.APPLIED, outcome


def first_index(cluster: Cluster, name: str) -> int:
    return cluster.status(name)["log_first_index"]


def wait_for_compaction(cluster: Cluster, *names: str, beyond: int = 1) -> None:
    for name in names or cluster.names:
        wait_until(lambda name=name: first_index(cluster, name) > beyond, f"{name} to compact")


def assert_equal(cluster: Cluster, notes: Notes) -> None:
    cluster.level()
    rows = cluster.rows("n1")
    assert [key for key, _ in rows] == list(range(1, notes.written + 1))
    assert all(cluster.rows(name) == rows for name in cluster.names)


def test_it_goes_on_every_node_and_what_was_remembered_stays(cluster: Cluster) -> None:
    notes = Notes(cluster, "n1")
    notes.write(120)
    wait_for_compaction(cluster)
    for name in cluster.names:
        status = cluster.status(name)
        assert status["log_compacted"]
        assert status["log_held_up_by"] == []
        assert status["log_bytes"] < 4 * SEGMENT_BYTES
    before = {name: first_index(cluster, name) for name in cluster.names}
    formed = cluster.status("n1")["cluster_id"]
    for name in cluster.names:
        cluster.crash(name)
    cluster.start()
    cluster.leader()
    # It may have been compacted further since, never less.
    assert all(first_index(cluster, name) >= before[name] for name in cluster.names)
    assert cluster.status("n1")["cluster_id"] == formed
    assert len(cluster.status("n1")["members"]) == 3
    # Its entry is gone; its verdict is not.
    first = notes.client.propose(*notes.proposals[0], timeout_s=NODE_TIMEOUT_S)
    assert first.verdict.kind is VerdictKind.APPLIED
    notes.write(60)
    wait_for_compaction(cluster, beyond=max(before.values()))
    assert_equal(cluster, notes)


def test_a_member_that_is_away_finds_all_that_it_lacks(cluster: Cluster) -> None:
    leader = cluster.leader()
    away = next(name for name in cluster.names if name != leader)
    notes = Notes(cluster, leader)
    notes.write(100)
    wait_for_compaction(cluster)
    cluster.level()
    lacks = cluster.status(away)["last_index"] + 1
    cluster.crash(away)
    notes.write(250)
    present = [name for name in cluster.names if name != away]
    for name in present:
        wait_until(
            lambda name=name: cluster.status(name)["log_held_up_by"] == [away],
            f"{name} to say who holds up the log",
        )
        assert 1 < first_index(cluster, name) < lacks
    # The next leader has kept it, too, and does not know yet how far the one that is away came.
    for name in present:
        cluster.crash(name)
    cluster.start(*present)
    cluster.leader(present)
    notes.client = cluster.client(present[0])
    notes.write(60)
    assert all(first_index(cluster, name) < lacks for name in present)
    cluster.start(away)
    cluster.leader()
    wait_for_compaction(cluster, *present, beyond=lacks)
    assert all(cluster.status(name)["log_held_up_by"] == [] for name in present)
    assert_equal(cluster, notes)


def test_not_before_all_members_can_take_copies(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(levels, "LEVEL", 1)
    with Cluster(3) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        notes = Notes(cluster, "n1")
        notes.write(200)
        cluster.level()
        assert all(first_index(cluster, name) == 1 for name in cluster.names)
        monkeypatch.setattr(levels, "LEVEL", 2)
        notes.write(1)
        wait_for_compaction(cluster)


@pytest.mark.parametrize(
    ("match_index", "silent_ms", "led_ms", "needed"),
    [
        (70, 0, 90_000, 70),
        (10, 0, 90_000, 10),  # It is there.
        (10, 59_000, 90_000, 10),  # It was there a moment ago.
        (10, 61_000, 90_000, 90),
        (40, 61_000, 90_000, 40),  # It does not lack much.
        (0, None, 59_000, 0),  # A new leader has not heard of it yet.
        (0, None, 61_000, 90),
    ],
)
def test_what_a_member_lacks_is_kept_unless_it_is_away(
    match_index: int, silent_ms: int | None, led_ms: int, needed: int
) -> None:
    """Of entries of a megabyte."""
    store: Any = SimpleNamespace(snapshot=None, bytes_after=lambda index: (150 - index) * 2**20)
    nothing: Any = None
    found = compaction.LogCompactor(
        nothing, store, sync_database=nothing, touch=nothing, on_failure=nothing
    )
    members = (
        MemberStatus("n1", True, 100, 0),
        MemberStatus("n2", True, 95, 10),
        MemberStatus("n3", True, match_index, silent_ms),
    )
    status: Any = SimpleNamespace(commit_index=90, members=members)
    assert found.lead(status, led_ms) == needed


def test_a_node_alone_compacts_its_log() -> None:
    """Also where the database is reached by a link."""
    with Cluster(1) as cluster:
        (cluster.folder / "disk").mkdir()
        cluster.database("n1").symlink_to(cluster.folder / "disk" / "n1.db")
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        notes = Notes(cluster, "n1")
        notes.write(120)
        wait_for_compaction(cluster)
        cluster.crash("n1")
        cluster.start()
        cluster.leader()
        assert_equal(cluster, notes)


def test_a_database_that_cannot_be_synced_keeps_the_log(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full() -> None:
        raise OSError(5, "Input/output error")

    one = cluster.nodes["n1"].groups[GROUP].compaction
    sync, one._sync_database = one._sync_database, full
    notes = Notes(cluster, "n1")
    notes.write(120)
    wait_for_compaction(cluster, "n2", "n3")
    wait_until(lambda: "cannot sync the database" in caplog.text, "the warning")
    assert first_index(cluster, "n1") == 1
    one._sync_database = sync
    notes.write(1)
    wait_for_compaction(cluster, "n1")
    assert_equal(cluster, notes)
