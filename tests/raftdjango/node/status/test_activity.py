"""A raftnode measures writes, shares the figures with its peers, and keeps them for an hour."""

from __future__ import annotations

import json
from typing import Any

import pytest

from raftdjango.formats.wire.application_pb2 import LockEvent, LockRequest, LockState
from raftdjango.node.status.activity import last_hour, meter
from raftdjango.node.status.activity.exchange import REPORT_AGE_S_MAX, ActivityExchange
from raftdjango.ops.api.metrics import METRICS
from raftdjango.ops.health.activity import Activity, parse_activity
from raftdjango.ops.health.status import collect_notes
from tests.support.node.states import member_state
from tests.support.simulated_nodes.clockwork import sleep

pytestmark = pytest.mark.extended


class Machines:
    """Two nodes with one clock. The test acts as their applications and as the lock's grantor."""

    def __init__(self, loop) -> None:
        self.loop = loop
        self.sent = 0
        self.lag = 0
        self.is_connected = True
        self.revoked: set[bytes] = set()
        self.states = {name: self._state(name) for name in ("n1", "n2")}
        self.nodes = {name: self.exchange(name) for name in self.states}
        self.meter = self.nodes["n1"].meter

    @property
    def time(self) -> float:
        return self.loop.now_s

    def _state(self, name: str) -> Any:
        def send(to: str, activity: Any) -> None:
            self.sent += 1
            if self.is_connected:
                self.states[to].peers.record(name, activity)
                self.nodes[to].receive(name, activity)

        state = member_state(name)
        state.term = 1
        state.leader = "n1"
        state.leaderless_since = None
        state.transport.send = send
        return state

    def exchange(self, name: str, former: ActivityExchange | None = None) -> ActivityExchange:
        return ActivityExchange(self.states[name], self, former)

    def __contains__(self, token: bytes) -> bool:
        return token not in self.revoked

    def is_held_by(self, tokens: list[bytes]) -> bool:
        return tokens[0] in self

    def run(self, seconds: float, step_s: float = 0.25) -> None:
        for _ in range(round(seconds / step_s)):
            sleep(step_s)
            for node in self.nodes.values():
                node.record_lags({"members": [{"lag": None}, {"lag": self.lag}]})
                node.tick()

    def ask(self, caller: str, **fields: Any) -> None:
        self.meter.on_lock_request(
            LockRequest(proposal_id=caller.encode(), caller=caller, **fields)
        )

    def answer(self, caller: str, **fields: Any) -> None:
        self.meter.on_lock_response(caller.encode(), LockState(**fields))

    def hold(self, caller: str, seconds: float = 0.0) -> None:
        self.ask(caller)
        self.answer(caller, granted=True)
        sleep(seconds)
        self.meter.on_end(caller.encode())

    def seen(self, name: str = "n2") -> Activity:
        activity = parse_activity(json.loads(json.dumps(self.nodes[name].to_json())))
        assert activity is not None
        return activity


@pytest.fixture
def machines(loop) -> Machines:
    return Machines(loop)


def test_all_machines_have_the_same_figures(machines: Machines) -> None:
    machines.meter.on_commit(machines.time - 0.25)
    machines.nodes["n2"].meter.on_commit(machines.time - 0.75)
    machines.ask("a")
    machines.run(0.5)
    machines.answer("a", waiting=True)
    machines.ask("a")  # A repeated request keeps its position in the queue.
    machines.run(0.5)
    machines.answer("a", granted=True)
    machines.ask("a", rows=b"a row")
    machines.answer("a", granted=True)
    machines.run(2)
    machines.meter.on_end(b"a")
    machines.meter.on_lock_events(
        [LockEvent(caller="a", event=LockEvent.LOST_IDLE), LockEvent(caller="a", idle_ms=500)]
    )
    machines.lag = 7
    machines.run(3)
    assert machines.seen("n1")._replace(source="n2") == machines.seen("n2")
    assert machines.seen().points == [(2, 500_000, 750_000, 1_000_000, 1_000_000, 7, False)]
    assert machines.seen().callers == {"a": meter.Tally(1, 2, 2, 0.5, 1, {"lost_idle": 1})}


def test_lock_holder_and_waiters_are_visible_on_other_machines(machines: Machines) -> None:
    machines.ask("holder", holder="process 7")
    machines.answer("holder", granted=True)
    machines.ask("first")
    machines.run(0.25)
    machines.ask("second", rows=b"a row")
    machines.run(0.25)
    seen = machines.seen()
    assert seen.holder == ("n1", "holder", "process 7", "holds", 0.5)
    assert [waiter[1::2] for waiter in seen.waiters] == [
        ("first", "waits"),
        ("second", "waits_for_rows"),
    ]
    machines.revoked = {b"holder", b"first", b"second"}
    machines.run(0.25)
    assert (machines.seen().holder, machines.seen().waiters) == (None, [])
    assert machines.seen().callers["holder"].longest_s == 0.75


def test_silent_machines_lock_holder_expires_but_its_history_remains(machines: Machines) -> None:
    machines.hold("earlier", 1)
    machines.ask("holder")
    machines.answer("holder", granted=True)
    machines.run(1)
    machines.is_connected = False
    machines.run(REPORT_AGE_S_MAX)
    assert machines.seen().holder is None
    assert list(machines.seen().callers) == ["earlier"]


def test_nothing_is_sent_while_nobody_writes(machines: Machines) -> None:
    machines.hold("a")
    machines.run(10)
    assert machines.sent == 1


def test_memory_is_bounded_and_the_worst_caller_stays(machines: Machines) -> None:
    for step in range(30):
        for number in range(3 * meter.CALLERS_MAX):
            machines.hold(f"{step} {number} {'x' * 1000}", 0.001)
            if (step, number) == (25, 0):
                machines.hold("worst", 2)
        machines.run(150, step_s=150)
    for number in range(100):
        machines.ask(f"waiter {number}")
    machines.run(1)
    kept = machines.nodes["n2"]._last_hour._callers.values
    assert len(kept) == last_hour.HOUR_S // last_hour.CALLERS_STEP_S
    assert max(map(len, kept)) <= 2 * meter.CALLERS_MAX
    seen = machines.seen()
    assert len(seen.points) == last_hour.HOUR_S // last_hour.STEP_S
    assert next(iter(seen.callers)) == "worst"
    assert len(seen.callers) <= 3 * last_hour.CALLERS_SHOWN
    assert max(map(len, seen.callers)) == meter.NAME_LENGTH_MAX
    assert (len(seen.waiters), seen.unnamed_waiters) == (meter.LISTED_TRANSACTIONS_MAX, 80)


def test_everything_is_forgotten_after_an_hour(machines: Machines) -> None:
    machines.hold("a", 1)
    machines.meter.on_commit(machines.time)
    machines.run(1)
    sleep(3000)
    assert (sum(point.writes for point in machines.seen().points), *machines.seen().callers) == (
        1,
        "a",
    )
    sleep(600)
    assert (sum(point.writes for point in machines.seen().points), *machines.seen().callers) == (0,)


def test_elections_and_outages_outlast_a_reopened_group(machines: Machines) -> None:
    state = machines.states["n2"]
    node = machines.nodes["n2"]
    for state.term, state.leader in [(1, "n1"), (2, None), (3, None), (3, "n2"), (3, "n2")]:
        node.on_leader()
    machines.nodes["n2"] = machines.exchange("n2", node)
    machines.nodes["n2"].on_leader()
    machines.run(10)
    assert machines.nodes["n2"].meter.totals.to_json()["elections"] == 1
    assert [point.is_leaderless for point in machines.seen().points] == [True, False]


def test_a_restarted_node_gets_the_past_from_the_others(machines: Machines) -> None:
    machines.hold("a", 2)
    machines.meter.on_commit(machines.time - 0.25)
    machines.run(400, step_s=2)
    machines.nodes["n2"] = machines.exchange("n2")
    machines.nodes["n2"].meter.on_commit(machines.time - 0.5)
    machines.states["n1"].has_caught_up = machines.states["n2"].has_caught_up = True
    machines.run(5)
    assert machines.seen("n1")._replace(source="n2") == machines.seen("n2")
    assert (sum(point.writes for point in machines.seen().points), *machines.seen().callers) == (
        2,
        "a",
    )


def test_an_event_of_a_later_release_is_ignored(machines: Machines) -> None:
    machines.meter.on_lock_events([LockEvent.FromString(b"\x10\x63")])
    assert not any(machines.meter.totals.to_json()["events"].values())


def test_the_longest_idle_lines_reach_other_machines(machines: Machines) -> None:
    for number in range(20):
        machines.meter.on_lock_events(
            [
                LockEvent(caller="a", idle_line="views.py:1 in pay", idle_line_ms=500),
                LockEvent(caller="a", idle_line=f"{'x' * 999}.py:{number}", idle_line_ms=125),
            ]
        )
        machines.run(0.5)
    machines.run(3)
    lines = machines.seen().callers["a"].idle_lines
    assert lines["views.py:1 in pay"] == 10
    assert len(lines) == meter.IDLE_LINES_MAX
    assert max(map(len, lines)) == meter.NAME_LENGTH_MAX


def test_idle_lines_are_sent_where_release_0_8_reads_them(machines: Machines) -> None:
    machines.meter.on_lock_events([LockEvent(caller="a", idle_line="a.py:1", idle_line_ms=500)])
    machines.run(3)
    response = machines.nodes["n2"].to_json()
    released_fields = {"holds", "held_s", "longest_s", "idle_s", "waited_s", "events"}
    assert set(response["callers"]["a"]) == released_fields
    assert response["idle_lines"] == {"a": {"a.py:1": 0.5}}


def test_rejected_requests_show_overload_on_every_machine_for_a_while(machines: Machines) -> None:
    machines.hold("view POST /pay", 2)
    machines.meter.on_lock_events([LockEvent(rejected_requests=7)])
    machines.run(1)
    status = machines.nodes["n2"].status()
    (note,) = collect_notes(status, "default")
    assert "7 requests were rejected" in note.text
    assert "view POST /pay (2.0 s)" in note.text
    readers = {metric.name: metric.read for metric in METRICS}
    assert list(readers["overloaded"](status)) == [("", {}, True)]
    assert list(readers["recent_lock_held_seconds"](status)) == [
        ("", {"caller": "view POST /pay"}, 2)
    ]
    assert list(readers["rejected_requests_total"](machines.nodes["n1"].status())) == [("", {}, 7)]
    machines.run(31)
    assert not collect_notes(machines.nodes["n2"].status(), "default")


@pytest.mark.parametrize(("seconds", "is_overloaded"), [(4, False), (15, True)])
def test_only_lasting_waits_count_as_overload(machines: Machines, seconds, is_overloaded) -> None:
    for _ in range(seconds):
        machines.ask("task", queued_ms=6000)
        machines.answer("task", granted=True)
        machines.run(1)
    load = machines.nodes["n2"].status()["load"]
    assert (load["overloaded"], load["lock_wait_s"]) == (is_overloaded, 6)


def test_the_expected_wait_counts_sleepers_but_ignores_a_stall(machines: Machines) -> None:
    for caller, seconds in [("pay", 1), ("pay", 6), ("pay", 1), ("import", 4), ("import", 4)]:
        machines.hold(caller, seconds)
    machines.ask("pay", sleeper_count=9)
    machines.run(1)
    assert machines.seen().unnamed_waiters == 9
    assert machines.nodes["n2"].expected_wait_s == pytest.approx(10)
