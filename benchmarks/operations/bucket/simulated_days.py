"""Lets the benchmark skip whole days, and decide when the archive's maintenance runs.

The processes share a small memory-mapped file. The archiver itself still decides what each
maintenance run uploads, verifies and deletes.
"""

from __future__ import annotations

import mmap
import time
from collections.abc import Callable
from pathlib import Path

VARIABLE = "BENCH_SIMULATION"
"""The environment variable that names the shared file."""
DAY, REQUESTED_RUNS, FINISHED_RUNS = range(3)
"""The positions of the counters in the shared file."""
FILE_BYTES = 24
DAY_S = 86_400


def open_counters(path: Path) -> memoryview:
    with path.open("r+b") as file:
        return memoryview(mmap.mmap(file.fileno(), FILE_BYTES)).cast("q")


def shift_clocks(counters: memoryview) -> None:
    """Add the skipped days to the clocks of the `time` module.

    `datetime.now()` is not affected, so the S3 server still accepts the requests' signatures.
    """

    def shifted(clock: Callable[..., float], units_per_s: int) -> Callable[..., float]:
        return lambda *arguments: clock(*arguments) + counters[DAY] * DAY_S * units_per_s

    for name in ("time", "monotonic", "clock_gettime"):
        setattr(time, name, shifted(getattr(time, name), 1))
        setattr(time, f"{name}_ns", shifted(getattr(time, f"{name}_ns"), 10**9))


def run_maintenance_on_request(counters: memoryview) -> None:
    """Replace the raftnode's pause between two maintenance runs."""
    from raftdjango.node.archiving import archiver

    started_runs = 0

    def wait_for_request(self: object, interval_s: float) -> None:
        nonlocal started_runs
        counters[FINISHED_RUNS] = started_runs
        while counters[REQUESTED_RUNS] == started_runs:
            time.sleep(0.02)
        started_runs += 1

    archiver.Archiver._wait_for_next_maintenance = wait_for_request
    archiver.WRITE_INTERVAL_S = 0.2
