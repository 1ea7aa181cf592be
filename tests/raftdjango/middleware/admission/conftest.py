import pytest

from raftdjango.middleware.admission import gate, slots


class Clock:
    def __init__(self):
        self.now = 0.0
        self.cpu_share = 1.0

    def monotonic(self):
        return self.now

    def process_time(self):
        return self.now * self.cpu_share


@pytest.fixture
def clock(monkeypatch):
    """Replace the time that the gate and its slots see."""
    clock = Clock()
    monkeypatch.setattr(gate, "time", clock)
    monkeypatch.setattr(slots, "time", clock)
    return clock
