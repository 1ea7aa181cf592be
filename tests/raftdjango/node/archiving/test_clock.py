"""A wrong clock on one machine does not affect the timestamps that a node gives to entries."""

from __future__ import annotations

import pytest

from raftdjango.formats.archive.time_index import UNCONFIRMED_JUMP_WAIT_MS
from raftdjango.node.archiving.clock import SteadyClock

HOURS = 3 * 3_600_000
START_MS = 1_800_000_000_000


class Machine:
    def __init__(self, ahead_ms=0):
        self.uptime_ms = 0
        self.ahead_ms = ahead_ms
        self.clock = SteadyClock(lambda: self.true_ms + self.ahead_ms, lambda: self.uptime_ms)

    @property
    def true_ms(self):
        return START_MS + self.uptime_ms

    def errors(self, seconds, *others_ahead_ms):
        """Run with other members, and return the distinct clock errors seen, in milliseconds."""
        found = []
        for _ in range(seconds):
            self.uptime_ms += 1000
            self.clock.compare([self.true_ms + ahead_ms for ahead_ms in others_ahead_ms])
            found.append(self.clock.now_ms() - self.true_ms)
        return list(dict.fromkeys(found))


@pytest.mark.parametrize("wrong_ms", [-HOURS, HOURS])
def test_wrong_clock_is_outvoted_by_other_members(wrong_ms):
    machine = Machine(wrong_ms)
    assert machine.errors(1000, 0, 0) == [0]
    assert machine.clock.ahead_ms() == wrong_ms
    assert machine.errors(1000, 0) == [0]  # One of the two other members is down.
    machine.ahead_ms = 0
    assert machine.errors(1000, wrong_ms, 0) == machine.errors(1000, wrong_ms) == [0]


@pytest.mark.parametrize("wrong_ms", [-HOURS, HOURS])
def test_a_lone_clock_is_followed_only_when_its_jump_lasts(wrong_ms):
    machine = Machine()
    for machine.ahead_ms in (wrong_ms, 0, wrong_ms):
        assert machine.errors(UNCONFIRMED_JUMP_WAIT_MS // 1000 - 1) == [0]
    assert machine.errors(5) == [0, wrong_ms]


def test_late_reports_are_ignored_but_correction_of_all_clocks_is_followed():
    machine = Machine()
    assert machine.errors(2, 0, 0) == machine.errors(2, -9000, -9000) == [0]
    machine.ahead_ms = HOURS
    assert machine.errors(10, HOURS, HOURS) == [0, HOURS]
