"""Tests of how comparisons detect a diverged node, and what is blocked until it is repaired."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftcore.types import Role
from raftdjango.formats.data_dir.divergence_marker import DAY_MS, RESYNCS_MAX, mark_replaced
from raftdjango.formats.entries import RESTORE_FORMAT_VERSION
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.formats.wire.peer_pb2 import CallEnvelope
from raftdjango.node.applier import open_database
from raftdjango.node.applier.digests import database_digests
from raftdjango.node.database import comparing, integrity_check
from raftdjango.node.database.comparing import (
    PEER_TIMEOUT_S,
    RETRY_DELAY_MAX_S,
    RETRY_DELAY_S,
    DigestDeadline,
    diverging_tables,
    encode_digests,
    fetch_digests,
)
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.link.calls import Declined, GetChunk, GetDigests
from raftdjango.node.link.roster import Roster
from raftdjango.node.members.majority import HOUR_MS, MemberComparer
from raftdjango.node.problems import Blocks, ProblemKind
from tests.support.node.loops import finish
from tests.support.node.states import answer_calls, member_state
from tests.support.simulated_nodes.clockwork import sleep

SAME = {"a": "1", "b": "2"}
OTHER = {"a": "1", "b": "3"}


@pytest.mark.parametrize(
    ("mine", "said", "suspect", "odd"),
    [
        (SAME, [SAME, SAME], True, []),
        (OTHER, [SAME, SAME], False, ["b"]),
        (SAME, [SAME, OTHER], True, []),
        ({"a": "1"}, [SAME, SAME], False, ["b"]),
        ({**SAME, "more": "4"}, [SAME, SAME], False, ["more"]),
        # Without a majority, the node counts as diverged only if it is already suspect.
        (SAME, [OTHER], False, []),
        (SAME, [OTHER], True, ["b"]),
    ],
)
def test_diverging_tables_are_determined_by_majority_or_suspicion(
    mine: Any, said: Any, suspect: bool, odd: list[str]
) -> None:
    assert diverging_tables(mine, said, suspect=suspect) == odd


class Compared:
    """The comparer of n1, with a record of its actions. The test acts as its applier and peers."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory = directory
        self.settings = settings
        self.proposed: list[Any] = []
        self.left: list[str] = []
        """The reasons why the node went out of service, one for each occurrence."""
        self.now_ms = 1000
        with closing(open_database(directory / "db")) as connection:
            connection.execute("CREATE TABLE shop_item (name)")
            self.digests = database_digests(connection)
        self._open()

    def _open(self) -> None:
        self.state = state = member_state(
            "n1", ("n1", "n2", "n3"), directory=self.directory, **self.settings
        )
        state.directory.mkdir(exist_ok=True)
        state.role = Role.LEADER
        state.format_version = RESTORE_FORMAT_VERSION
        state.applied_index = 4
        state.cluster_time_ms = lambda: self.now_ms
        state.problems.on_leaving_service = lambda problem: self.left.append(problem.detail)
        self.applier = SimpleNamespace(state=SimpleNamespace(applied_index=4, time_ms=self.now_ms))
        self.comparer = MemberComparer(
            state,
            SimpleNamespace(applier=self.applier, stale_indexes=mock.Mock()),
            mock.Mock(),
            SimpleNamespace(submit_internal=self.proposed.append),
        )
        state.tasks.start(self.comparer.run())
        sleep(0)

    def restart(self) -> None:
        finish(self.state.tasks.close())
        self._open()

    def write_externally(self) -> None:
        self.applier.on_foreign_write()
        sleep(0)

    def compare(self, index: int, peers: str = "agree") -> None:
        """Apply a `Compare` entry, at which the peers "agree", "differ" or "are down"."""

        async def answer(name: str, call: GetDigests) -> CallEnvelope:
            if peers == "are down":
                raise ConnectionRefusedError
            other = {"shop_item": "other"} if peers == "differ" else {}
            return encode_digests(self.digests | other)

        answer_calls(self.state, answer)
        results = []
        self.comparer.on_comparison = lambda index, is_equal: results.append(is_equal)
        self.applier.on_compare(index)
        finish(asyncio.wrap_future(*results))

    def remove_peers(self) -> None:
        self.state.roster.set_members([MemberRow("n1", "http://n1", b"1")])

    def served_digests(self, index: int) -> CallEnvelope:
        """Return the response to a peer's request for the digests at a log index."""
        return finish(self.comparer.handlers()[GetDigests](GetDigests(index), None))

    def snapshot_block(self) -> str:
        """Return the reason why this node serves no snapshots, or "" if it serves them."""
        return self.state.problems.blocking(Blocks.SNAPSHOTS)

    @property
    def needs_snapshot(self) -> bool:
        return self.state.snapshot_needed is not None


@pytest.fixture
def node(loop, tmp_path: Path):
    return lambda **settings: Compared(tmp_path, **settings)


@pytest.mark.parametrize(
    ("size", "moves", "is_awaited"), [(0, True, True), (50 << 30, False, True), (0, False, False)]
)
def test_a_peer_is_awaited_while_it_may_be_working(
    loop: Any, monkeypatch: Any, size: int, moves: bool, is_awaited: bool
) -> None:
    clock = SimpleNamespace(now=0)
    digests = SAME
    monkeypatch.setattr(comparing, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def call(call: GetDigests) -> CallEnvelope:
        clock.now += 100
        if clock.now > 20 * PEER_TIMEOUT_S:
            return encode_digests(digests)
        return CallEnvelope(offset=clock.now * moves)

    with nullcontext() if is_awaited else pytest.raises(OSError, match="Timed out"):
        assert finish(fetch_digests(SimpleNamespace(call=call), 5, DigestDeadline(size))) == digests


def test_comparison_reports_progress_and_stops_with_the_group(node: Any) -> None:
    n = node()
    with (
        mock.patch.object(comparing, "IntegrityCheck") as kind,
        mock.patch.object(comparing, "offload", lambda work: asyncio.Event().wait()),
    ):
        kind.return_value.progress = 3, 10
        n.applier.on_compare(5)
        assert n.served_digests(5) == CallEnvelope(offset=3, size=10)
        for_replica = n.comparer.serve_confirmed_digests(GetDigests(5), None)
        assert finish(for_replica) == CallEnvelope(offset=3, size=10)
        kind.return_value.stop.assert_not_called()
        finish(n.state.tasks.close())
        kind.return_value.stop.assert_called_once()


def test_a_replica_gets_no_digests_that_nobody_has_confirmed(node: Any) -> None:
    n = node()
    n.compare(5, "are down")
    assert finish(n.comparer.serve_confirmed_digests(GetDigests(5), None)) == CallEnvelope()


def test_a_comparison_that_failed_is_not_waited_for(node: Any) -> None:
    n = node()
    closed = sqlite3.connect(":memory:")
    closed.close()
    with mock.patch.object(integrity_check, "open_snapshot", return_value=closed):
        n.compare(4)
    with pytest.raises(Declined, match="comparison failed"):
        n.served_digests(4)


def test_suspect_or_diverged_node_serves_no_snapshot(node: Any) -> None:
    n = node()
    assert not n.snapshot_block()
    n.write_externally()
    assert len(n.proposed) == 1
    with pytest.raises(Declined, match="being compared"):
        finish(SnapshotServer(n.state, None).serve_chunk(GetChunk(b"name", 0), None))
    # The node asks until a peer answers.
    n.compare(3, "are down")
    sleep(RETRY_DELAY_S + 1)
    assert len(n.proposed) == 2
    n.compare(4)  # This comparison predates the write.
    assert "being compared" in n.snapshot_block()
    sleep(RETRY_DELAY_S + 1)
    assert len(n.proposed) == 3
    n.compare(5)
    sleep(RETRY_DELAY_MAX_S + 1)
    assert len(n.proposed) == 3
    assert not n.snapshot_block()
    assert not n.left
    n.compare(6, "differ")
    assert "diverged from the other nodes in shop_item. To resync" in n.snapshot_block()
    assert n.left == [n.snapshot_block()]
    assert not n.needs_snapshot


def test_external_write_is_remembered_until_format_version_allows_comparison(node: Any) -> None:
    n = node()
    n.state.format_version = RESTORE_FORMAT_VERSION - 1
    n.write_externally()
    assert not n.proposed
    assert "being compared" in n.snapshot_block()
    n.state.format_version = RESTORE_FORMAT_VERSION
    sleep(RETRY_DELAY_S)
    assert len(n.proposed) == 1


def test_single_node_is_never_considered_diverged(node: Any) -> None:
    n = node()
    n.write_externally()
    assert n.snapshot_block()
    n.remove_peers()
    n.compare(5, "differ")
    assert not n.snapshot_block()


def test_suspicion_and_divergence_survive_a_restart(node: Any) -> None:
    n = node()
    n.write_externally()
    n.restart()
    assert len(n.proposed) == 2
    assert "being compared" in n.snapshot_block()
    n.compare(6, "differ")
    n.restart()
    assert len(n.left) == 2
    assert "in shop_item" in n.snapshot_block()
    # The node that sent the snapshot may have been wrong as well.
    mark_replaced(n.state.directory)
    n.restart()
    assert len(n.left) == 2
    assert len(n.proposed) == 3
    n.compare(7)
    n.restart()
    assert not n.snapshot_block()


def test_diverged_node_reopens_once_a_comparison_matches(node: Any) -> None:
    n = node()
    n.compare(6, "differ")
    assert not n.state.must_reopen.is_set()
    n.compare(7)
    assert n.state.must_reopen.is_set()
    assert not n.needs_snapshot
    n.restart()
    assert not n.snapshot_block()


def test_automatic_resyncs_pause_at_the_daily_limit(node: Any) -> None:
    n = node(auto_resync=True)
    for _ in range(RESYNCS_MAX):
        assert not n.needs_snapshot
        n.compare(6, "differ")
        n.compare(7, "differ")  # This comparison read the same database, so it does not count.
        assert n.needs_snapshot
        assert "is downloading a snapshot" in n.snapshot_block()
        n.restart()  # The interrupted resync starts again, and is not counted twice.
        assert n.needs_snapshot
        mark_replaced(n.state.directory)
        n.restart()
    n.compare(8, "differ")
    assert not n.needs_snapshot
    assert f"been resynced {RESYNCS_MAX} times" in n.snapshot_block()
    assert "raftctl resync" in n.left[-1]
    n.now_ms += DAY_MS
    n.restart()
    assert n.needs_snapshot


def test_leader_proposes_comparisons_periodically(node: Any) -> None:
    n = node(verify_hours=1)
    minute_ms = 60_000

    def due(after_ms: int) -> int:
        """Return how many comparisons are proposed while cluster time advances by `after_ms`."""
        n.proposed.clear()
        for _ in range(after_ms // minute_ms):
            n.now_ms += minute_ms
            sleep(1)
        return len(n.proposed)

    assert due(5 * HOUR_MS) == 5
    n.state.role = Role.FOLLOWER
    assert due(HOUR_MS) == 0
    n.state.role = Role.LEADER
    assert due(HOUR_MS - minute_ms) <= 1
    # A comparison that became due while all nodes were stopped is proposed once.
    n.restart()
    n.now_ms += HOUR_MS
    assert due(minute_ms) == 1
    n.remove_peers()
    assert due(HOUR_MS) == 0
    n.settings["verify_hours"] = 0
    n.restart()
    assert due(100 * HOUR_MS) == 0


def test_a_node_that_is_behind_is_waited_for(node: Any) -> None:
    n = node()
    assert n.served_digests(5) == CallEnvelope()
    n.compare(4)
    assert n.served_digests(4) == encode_digests(n.digests)


@pytest.mark.parametrize("snapshot_index", [5, 6])
def test_a_node_that_skipped_the_comparison_is_not_waited_for(node, snapshot_index) -> None:
    n = node()
    n.state.applied_index = snapshot_index
    with pytest.raises(Declined, match="no comparison result for entry 5"):
        n.served_digests(5)


@pytest.mark.parametrize(
    "kind", [ProblemKind.STOPPED_APPLYING, ProblemKind.DAMAGED], ids=["failed", "damaged"]
)
def test_node_that_cannot_reach_the_entry_declines_digest_request(
    node: Any, kind: ProblemKind
) -> None:
    n = node()
    assert n.served_digests(9) == CallEnvelope(), "it is only behind: ask again"
    n.state.problems[kind] = "the file is damaged"
    with pytest.raises(Declined, match="the file is damaged"):
        n.served_digests(9)
    with (
        mock.patch.object(Roster, "is_outside_cluster", new=True),
        pytest.raises(Declined, match="waiting to be admitted"),
    ):
        n.served_digests(9)
