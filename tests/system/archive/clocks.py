"""Helpers that set a node's clock and check the timestamps in the archive."""

from __future__ import annotations

import time

from tests.system.archive.progress import archived
from tests.system.workloads import wrong_clock

HOURS_S = 3 * 3600
WRONG_CLOCK = "tests.system.archive.wrong_clock"


def set_clock(cluster, name, ahead_s):
    wrong_clock.set_clock(cluster.directory / name, ahead_s)


def check_times(cluster, name, directory, began_ms):
    timeline = archived(cluster, name, directory)
    times = [entry.time_ms for entry in timeline.entries(1, timeline.end.last)]
    assert times == sorted(times)
    assert began_ms - 60_000 < times[0] <= times[-1] < time.time_ns() // 10**6 + 60_000
