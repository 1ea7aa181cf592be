"""Which node a comparison finds wrong, and what that node refuses until it is repaired."""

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
from raftdjango.applier import open_database
from raftdjango.applier.digests import database_digests
from raftdjango.data_dir.divergence_marker import DAY_MS, RESYNCS_MAX, mark_replaced
from raftdjango.entries import RESTORE_FORMAT_VERSION
from raftdjango.node.database import comparing, integrity_check
from raftdjango.node.database.comparing import (
    PEER_TIMEOUT_S,
    RETRY_S,
    DigestDeadline,
    diverging_tables,
    encode_digests,
    fetch_digests,
)
from raftdjango.node.database.snapshots import SnapshotServer
from raftdjango.node.link.calls import Declined, GetChunk, GetDigests
from raftdjango.node.link.roster import Roster
from raftdjango.node.members.majority import HOUR_MS, MemberComparer
from raftdjango.node.problems import Blocks, Kind
from raftdjango.system_tables.members import MemberRow
from raftdjango.wire.peer_pb2 import CallEnvelope
from tests.support.node.loops import finish
from tests.support.node.states import answer_calls, member_state
from tests.support.simulated_nodes.clockwork import sleep

SAME, OTHER = {"a": "1", "b": "2"}, {"a": "1", "b": "3"}


@pytest.mark.parametrize(
    ("mine", "said", "suspect", "odd"),
    [
        (SAME, [SAME, SAME], True, []),
        (OTHER, [SAME, SAME], False, ["b"]),
        (SAME, [SAME, OTHER], True, []),
        ({"a": "1"}, [SAME, SAME], False, ["b"]),
        ({**SAME, "more": "4"}, [SAME, SAME], False, ["more"]),
        # No majority tells, but for what is known of this node.
        (SAME, [OTHER], False, []),
        (SAME, [OTHER], True, ["b"]),
    ],
)
def test_the_odd_one(mine: Any, said: Any, suspect: bool, odd: list[str]) -> None:
    assert diverging_tables(mine, said, suspect=suspect) == odd


class Compared:
    """The comparisons of n1, and what they have had done. The test plays its applier and peers."""

    def __init__(self, directory: Path, **settings: Any) -> None:
        self.directory, self.settings = directory, settings
        self.proposed: list[Any] = []
        self.left: list[str] = []
        """Why the node has left service, each time."""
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
        state.role, state.format_version, state.applied_index = (
            Role.LEADER,
            RESTORE_FORMAT_VERSION,
            4,
        )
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

    def write_by_hand(self) -> None:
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

    def told(self, index: int) -> CallEnvelope:
        """Return what a peer gets that asks for the digests as of an entry."""
        return finish(self.comparer.handlers()[GetDigests](GetDigests(index), None))

    def refusal(self) -> str:
        """Return why another node gets no copy of this one's database."""
        return self.state.problems.blocking(Blocks.SNAPSHOTS)

    @property
    def takes_copy(self) -> bool:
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
    clock, digests = SimpleNamespace(now=0), SAME
    monkeypatch.setattr(comparing, "time", SimpleNamespace(monotonic=lambda: clock.now))

    async def call(call: GetDigests) -> CallEnvelope:
        clock.now += 100
        if clock.now > 20 * PEER_TIMEOUT_S:
            return encode_digests(digests)
        return CallEnvelope(offset=clock.now * moves)

    with nullcontext() if is_awaited else pytest.raises(OSError, match="Timed out"):
        assert finish(fetch_digests(SimpleNamespace(call=call), 5, DigestDeadline(size))) == digests


def test_progress_is_told_and_the_work_ends_with_the_group(node: Any) -> None:
    n = node()
    with (
        mock.patch.object(comparing, "IntegrityCheck") as kind,
        mock.patch.object(comparing, "offload", lambda work: asyncio.Event().wait()),
    ):
        kind.return_value.progress = 3, 10
        n.applier.on_compare(5)
        assert n.told(5) == CallEnvelope(offset=3, size=10)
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
    n, closed = node(), sqlite3.connect(":memory:")
    closed.close()
    with mock.patch.object(integrity_check, "open_snapshot", return_value=closed):
        n.compare(4)
    with pytest.raises(Declined, match="comparison failed"):
        n.told(4)


def test_no_copy_is_given_that_may_be_wrong(node: Any) -> None:
    n = node()
    assert not n.refusal()
    n.write_by_hand()
    assert len(n.proposed) == 1
    with pytest.raises(Declined, match="being compared"):
        finish(SnapshotServer(n.state, None).read(GetChunk(b"name", 0), None))
    # The node asks until a peer answers.
    n.compare(3, "are down")
    sleep(RETRY_S[0] + 1)
    assert len(n.proposed) == 2
    n.compare(4)  # This one is as of a time before the write.
    assert "being compared" in n.refusal()
    sleep(RETRY_S[0] + 1)
    assert len(n.proposed) == 3
    n.compare(5)
    sleep(RETRY_S[1] + 1)
    assert len(n.proposed) == 3
    assert not n.refusal()
    assert not n.left
    n.compare(6, "differ")
    assert "diverged from the other nodes in shop_item. To replace" in n.refusal()
    assert n.left == [n.refusal()]
    assert not n.takes_copy


def test_a_write_by_hand_is_not_forgotten_before_all_releases_can_compare(node: Any) -> None:
    n = node()
    n.state.format_version = RESTORE_FORMAT_VERSION - 1
    n.write_by_hand()
    assert not n.proposed
    assert "being compared" in n.refusal()
    n.state.format_version = RESTORE_FORMAT_VERSION
    sleep(RETRY_S[0])
    assert len(n.proposed) == 1


def test_an_only_node_is_right(node: Any) -> None:
    n = node()
    n.write_by_hand()
    assert n.refusal()
    n.remove_peers()
    n.compare(5, "differ")
    assert not n.refusal()


def test_a_restart_forgets_nothing(node: Any) -> None:
    n = node()
    n.write_by_hand()
    n.restart()
    assert len(n.proposed) == 2
    assert "being compared" in n.refusal()
    n.compare(6, "differ")
    n.restart()
    assert len(n.left) == 2
    assert "in shop_item" in n.refusal()
    # The node that gave the copy may have been wrong as well.
    mark_replaced(n.state.directory)
    n.restart()
    assert len(n.left) == 2
    assert len(n.proposed) == 3
    n.compare(7)
    n.restart()
    assert not n.refusal()


def test_a_node_out_of_service_that_a_restore_has_made_equal_is_back(node: Any) -> None:
    n = node()
    n.compare(6, "differ")
    assert not n.state.must_reopen.is_set()
    n.compare(7)
    assert n.state.must_reopen.is_set()
    assert not n.takes_copy
    n.restart()
    assert not n.refusal()


def test_copies_are_taken_by_itself_until_they_do_not_help(node: Any) -> None:
    n = node(auto_resync=True)
    for _ in range(RESYNCS_MAX):
        assert not n.takes_copy
        n.compare(6, "differ")
        n.compare(7, "differ")  # This one has read the same database, so it does not count.
        assert n.takes_copy
        assert "is downloading a snapshot" in n.refusal()
        n.restart()  # Before the copy was here: it takes one anew, which does not count.
        assert n.takes_copy
        mark_replaced(n.state.directory)
        n.restart()
    n.compare(8, "differ")
    assert not n.takes_copy
    assert f"been resynced {RESYNCS_MAX} times" in n.refusal()
    assert "raftctl resync" in n.left[-1]
    n.now_ms += DAY_MS
    n.restart()
    assert n.takes_copy


def test_the_leader_has_all_compare_now_and_then(node: Any) -> None:
    n, minute_ms = node(verify_hours=1), 60_000

    def due(after_ms: int) -> int:
        """Return how many comparisons it proposes in this time, looking once a cluster minute."""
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
    # One that was due while all were stopped.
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
    assert n.told(5) == CallEnvelope()
    n.compare(4)
    assert n.told(4) == encode_digests(n.digests)
    n.state.applied_index = 6
    with pytest.raises(Declined, match="no comparison result for entry 5"):
        n.told(5)


@pytest.mark.parametrize("kind", [Kind.STOPPED_APPLYING, Kind.DAMAGED], ids=["failed", "damaged"])
def test_a_node_that_will_not_reach_the_entry_says_so(node: Any, kind: Kind) -> None:
    n = node()
    assert n.told(9) == CallEnvelope(), "it is only behind: ask again"
    n.state.problems[kind] = "the file is damaged"
    with pytest.raises(Declined, match="the file is damaged"):
        n.told(9)
    with (
        mock.patch.object(Roster, "is_outside_cluster", new=True),
        pytest.raises(Declined, match="waiting to be admitted"),
    ):
        n.told(9)
