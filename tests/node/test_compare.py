"""Which node a comparison finds wrong, and what that node refuses until it is repaired."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftcore.types import Role
from raftdjango.conf import Settings
from raftdjango.node.database import comparing as compare
from raftdjango.node.database.comparing import Verifier, diverging_tables
from raftdjango.node.database.divergence_marker import COPIES_MAX, DAY_MS, mark_replaced
from raftdjango.wire.peer_pb2 import CopyPart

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
    """A node's comparisons, with what they have had done. `again` is the node after a restart."""

    def __init__(self, folder: Path, **settings: Any) -> None:
        self.folder = folder
        self.settings = Settings(node_id="n1", data_dir=folder / "raft", **settings)
        self.later: list[Any] = []
        self.group = SimpleNamespace(
            name="default",
            machine="n1",
            level=4,
            role=Role.LEADER,
            applier_fault="",
            damage="",
            cluster_time_ms=lambda: self.now_ms,
            left=[],
            copied=[],
            proposed=[],
            opened=[],
        )
        self.roster = SimpleNamespace(
            members={"n1": 0, "n2": 0}, addresses=lambda name: (), is_left_out=False
        )
        self.now_ms = 1000
        self.again()

    def again(self) -> Verifier:
        self.applier = SimpleNamespace(state=SimpleNamespace(applied_index=4, time_ms=self.now_ms))
        opened: Any = SimpleNamespace(
            applier=self.applier,
            database=self.folder / "db",
            group_dir=self.folder,
            settings=self.settings,
            roster=self.roster,
        )
        self.verifier = Verifier(
            self.group,
            opened,
            SimpleNamespace(submit_own=self.group.proposed.append),
            leave_service=self.group.left.append,
            fetch_snapshot=lambda: self.group.copied.append(self.now_ms),
            reopen=lambda: self.group.opened.append(self.now_ms),
            on_damage=self.group.left.append,
        )
        self.verifier.start()
        return self.verifier

    def call_later(self, delay_s: float, call: Any) -> Any:
        self.later.append(call)
        return SimpleNamespace(cancel=lambda: None)

    def refusal(self) -> str:
        """Why another node gets no copy of this one's database."""
        refused = self.verifier.answer(CopyPart(index_min=1))
        return refused.refusal if refused else ""


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[..., Compared]:
    def made(**settings: Any) -> Compared:
        loop = SimpleNamespace(
            call_soon_threadsafe=lambda call, *arguments: call(*arguments),
            call_later=lambda delay_s, call: compared.call_later(delay_s, call),
        )
        monkeypatch.setattr(compare.asyncio, "get_running_loop", lambda: loop)
        compared = Compared(tmp_path, **settings)
        return compared

    return made


def test_texts_that_are_no_utf8_are_compared() -> None:
    def digests(text: str) -> Any:
        with closing(sqlite3.connect(":memory:")) as connection:
            connection.execute(f"CREATE TABLE t AS SELECT CAST(x'{text}' AS TEXT) AS v")
            return compare.digests_of(connection, lambda: None)

    assert digests("ff") == digests("ff") != digests("fe")


def test_a_comparison_that_failed_is_not_waited_for(node: Any) -> None:
    n, closed = node(), sqlite3.connect(":memory:")
    closed.close()
    n.verifier._run(4, closed)
    assert "comparison failed" in n.verifier.answer(CopyPart(compared=4)).refusal


def test_no_copy_is_given_that_may_be_wrong(node: Any) -> None:
    n = node()
    assert not n.refusal()
    n.applier.on_foreign_write()
    assert len(n.group.proposed) == 1
    assert "being compared" in n.refusal()
    # No peer answered: the node asks until one does.
    n.later.pop()()
    assert len(n.group.proposed) == 2
    # That one was of a time before.
    n.verifier._on_compared(4, [])
    assert n.refusal()
    n.later.pop()()
    assert len(n.group.proposed) == 3
    n.verifier._on_compared(5, [])
    n.later.pop()()
    assert len(n.group.proposed) == 3
    assert not n.refusal()
    assert not n.group.left
    n.verifier._on_compared(6, ["shop_item"])
    assert "differs from the other nodes' in shop_item; have it take" in n.refusal()
    assert n.group.left == [n.verifier.differs]
    assert not n.group.copied


def test_a_write_by_hand_is_not_forgotten_before_all_releases_can_compare(node: Any) -> None:
    n = node()
    n.group.level = 3
    n.applier.on_foreign_write()
    assert not n.group.proposed
    assert "being compared" in n.refusal()
    n.group.level = 4
    n.later.pop()()
    assert len(n.group.proposed) == 1


def test_an_only_node_is_right(node: Any) -> None:
    n = node()
    n.applier.on_foreign_write()
    del n.roster.members["n2"]
    assert n.verifier._compare(5, SAME) == []


def test_a_restart_forgets_nothing(node: Any) -> None:
    n = node()
    n.applier.on_foreign_write()
    n.again()
    assert len(n.group.proposed) == 2
    assert "being compared" in n.refusal()
    n.verifier._on_compared(6, ["shop_item"])
    n.again()
    assert len(n.group.left) == 2
    assert "in shop_item" in n.refusal()
    # The node that gave the copy may have been wrong as well.
    mark_replaced(n.folder)
    n.again()
    assert len(n.group.left) == 2
    assert len(n.group.proposed) == 3
    n.verifier._on_compared(7, [])
    n.again()
    assert not n.refusal()


def test_a_node_out_of_service_that_a_restore_has_made_equal_is_back(node: Any) -> None:
    n = node()
    n.verifier._on_compared(6, ["shop_item"])
    assert not n.group.opened
    n.verifier._on_compared(7, [])
    assert n.group.opened
    n.again()
    assert not n.refusal()


def test_copies_are_taken_by_itself_until_they_do_not_help(node: Any) -> None:
    n = node(auto_resync=True)
    for copies in range(1, COPIES_MAX + 1):
        n.verifier._on_compared(6, ["shop_item"])
        # That one took its digests before.
        n.verifier._on_compared(7, ["shop_item"])
        assert len(n.group.copied) == copies
        assert "takes another's copy" in n.refusal()
        n.again()  # Before the copy was here: it takes one anew, which does not count.
        assert n.group.copied.pop()
        mark_replaced(n.folder)
        n.again()
    n.verifier._on_compared(8, ["shop_item"])
    assert len(n.group.copied) == COPIES_MAX
    assert f"again after {COPIES_MAX} copies" in n.refusal()
    assert "raftctl resync" in n.group.left[-1]
    n.now_ms += DAY_MS
    n.again()
    assert len(n.group.copied) == COPIES_MAX + 1


def test_the_leader_has_all_compare_now_and_then(node: Any) -> None:
    n = node(verify_hours=1)
    hour_ms = 3_600_000

    def due(after_ms: int) -> int:
        """How often they were compared since, looking every second."""
        n.group.proposed.clear()
        for _ in range(after_ms // 1000):
            n.now_ms += 1000
            n.verifier.tick(n.now_ms)
        return len(n.group.proposed)

    assert due(5 * hour_ms) == 5
    n.group.role = Role.FOLLOWER
    assert due(hour_ms) == 0
    n.group.role = Role.LEADER
    assert due(hour_ms - 1000) <= 1
    # One that was due while all were stopped.
    n.again()
    n.now_ms += hour_ms
    assert due(1000) == 1
    n.roster.members = {"n1": 0}
    assert due(hour_ms) == 0
    n.settings = replace(n.settings, verify_hours=0)
    n.roster.members = {"n1": 0, "n2": 0}
    n.again()
    assert due(100 * hour_ms) == 0


def test_a_node_that_is_behind_is_waited_for(node: Any) -> None:
    n = node()

    def told(index: int) -> Any:
        return n.verifier.answer(CopyPart(compared=index))

    assert told(5) == CopyPart()
    n.verifier._digests[4] = SAME
    assert told(4).data
    n.applier.state.applied_index = 6
    assert "no comparison at entry 5" in told(5).refusal


def test_a_node_that_will_not_reach_the_entry_says_so(node: Callable[..., Compared]) -> None:
    one, asked = node(), CopyPart(compared=9)
    assert one.verifier.answer(asked) == CopyPart(), "it is only behind: ask again"
    one.group.applier_fault = "the file is damaged"
    assert "stopped applying: the file is damaged" in one.verifier.answer(asked).refusal
    one.roster.is_left_out = True
    assert "waits to be let in" in one.verifier.answer(asked).refusal
