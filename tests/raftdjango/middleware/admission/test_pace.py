"""A rush of writes that uses up the CPU leaves time for other requests."""

import asyncio
import threading
from unittest import mock

import pytest

from raftdjango.middleware.admission import entering, pace
from raftdjango.middleware.admission import gate as gate_module
from raftdjango.middleware.admission.gate import RequestGate
from raftdjango.middleware.admission.lanes import RUSH_BACKLOG_MIN, Kind
from raftdjango.middleware.admission.pace import ThreadTimes
from tests.raftdjango.middleware.admission.tickets import arrive, has_started


class Rush:
    """A lane whose views each run for 10 ms, and wait `delayed_s` for a CPU."""

    def __init__(self, clock, backlog):
        self.clock = clock
        self.gate = RequestGate(1, timeout_s=35)
        self.gate.add_lane(Kind.WRITE, ("", "buy"))
        self.tickets = []
        for _ in range(backlog):
            self.arrive()

    def arrive(self):
        self.tickets.append(arrive(self.gate, path="/buy"))

    def serve(self, count, *, delayed_s, lock_wait_s=0):
        """Serve requests while as many arrive, and return the last interval between two views."""
        times = [ThreadTimes(1, 1), ThreadTimes(1.01, 1 + delayed_s)] * count
        starts = []
        with mock.patch.object(gate_module, "thread_times", side_effect=times):
            for _ in range(count):
                ticket = self.tickets.pop(0)
                while (delay_s := self.gate.poll(ticket)) is not None:
                    self.clock.now += delay_s + 1e-9
                starts.append(self.clock.now)
                with self.gate.measuring(ticket):
                    if lock_wait_s:
                        with ticket.waiting("default"):
                            self.clock.now += lock_wait_s
                            ticket.on_granted()
                    self.clock.now += 0.01 + delayed_s
                self.arrive()
                self.gate.leave(ticket)
        return pytest.approx(starts[-1] - starts[-2], rel=0.01)


@pytest.mark.parametrize(("delayed_s", "interval_s"), [(0.02, 0.03), (0.03, 0.15), (0.2, 0.3)])
def test_the_interval_grows_with_the_delay_up_to_a_limit(clock, delayed_s, interval_s):
    assert Rush(clock, RUSH_BACKLOG_MIN).serve(100, delayed_s=delayed_s) == interval_s


def test_the_pace_recovers_with_the_machine(clock):
    rush = Rush(clock, RUSH_BACKLOG_MIN)
    rush.serve(100, delayed_s=0.1)
    assert rush.serve(10, delayed_s=0) == 0.01


def test_views_that_queue_for_the_write_lock_are_not_paced(clock):
    assert Rush(clock, RUSH_BACKLOG_MIN).serve(100, delayed_s=0.1, lock_wait_s=0.1) == 0.21


def test_a_short_backlog_is_not_paced(clock):
    assert Rush(clock, RUSH_BACKLOG_MIN - 2).serve(100, delayed_s=0.1) == 0.11


def test_a_burst_is_paced_only_at_first_so_that_it_is_served_in_time(clock):
    rush = Rush(clock, 200)
    with mock.patch.object(rush, "arrive"):
        assert rush.serve(20, delayed_s=0.1) == 0.3
        assert rush.serve(180, delayed_s=0.1) == 0.11


@pytest.mark.parametrize("kind", [Kind.READ, Kind.WRITE])
def test_other_pages_are_served_during_a_pause(clock, kind):
    rush = Rush(clock, RUSH_BACKLOG_MIN)
    rush.serve(100, delayed_s=0.1)
    assert not has_started(rush.tickets[0])
    assert has_started(arrive(rush.gate, kind, path="/login"))


def test_views_are_measured_under_wsgi_and_asgi(rf):
    gate = RequestGate(1, timeout_s=35)
    with mock.patch.object(gate, "measuring") as measuring:
        with entering.admit(gate, "POST", "/", 0):
            pass
        asyncio.run(entering.respond_when_admitted(gate, rf.post("/"), mock.AsyncMock()))
    assert measuring.return_value.__exit__.call_count == 2


def test_the_times_of_a_thread_are_known_only_while_it_exists():
    assert pace.thread_times(threading.current_thread()).running_s > 0
    assert pace.thread_times(threading.Thread()) is None
