from concurrent.futures import ThreadPoolExecutor

import pytest

from raftdjango.web import gate
from tests.support.waiting import TIMEOUT_S


class Clock:
    """A fake clock that advances by a quarter of a second whenever the gate reads the CPU time."""

    def __init__(self, cpu_share):
        self.now = 0
        self._cpu_share = cpu_share

    def monotonic(self):
        return self.now

    def process_time(self):
        self.now += 0.25
        return self.now * self._cpu_share


@pytest.mark.parametrize(
    ("slots", "cpu_share", "admitted_at"),
    [
        pytest.param(1, 0, 0.5, id="a waiting view loses its slot at the first check"),
        pytest.param(1, 1, gate.MAX_SLOT_S + 0.5, id="a busy view keeps its slot for longer"),
        pytest.param(2, 1, 0, id="a second slot is used immediately"),
    ],
)
def test_when_a_second_view_starts(monkeypatch, slots, cpu_share, admitted_at):
    clock = Clock(cpu_share)
    monkeypatch.setattr(gate, "time", clock)
    monkeypatch.setattr(gate, "CHECK_INTERVAL_S", 0)
    views = gate.RequestGate(slots)

    def second_view():
        with views.admit():
            return clock.now

    with ThreadPoolExecutor() as pool, views.admit():
        assert pool.submit(second_view).result(TIMEOUT_S) == admitted_at


def test_a_view_is_overdue_from_its_timeout_until_it_ends(monkeypatch):
    clock = Clock(0)
    monkeypatch.setattr(gate, "time", clock)
    views = gate.RequestGate(1)
    with views.admit():
        clock.now = 59
        assert not views.running_longer_than(60)
        clock.now = 61
        assert views.running_longer_than(60)
    assert not views.running_longer_than(60)
