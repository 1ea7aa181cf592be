"""Chooses how many web and Celery processes a machine runs.

A service chooses when it starts, so the same unit fits every machine, even after a resize. The
choice depends on the total memory rather than the free memory, because it must not depend on which
service starts first.
"""

from __future__ import annotations

import math
import os
from contextlib import suppress
from typing import NamedTuple

from raftdjango.utils import memory

AUTO = "auto"
# These amounts include a share of the other services and of the page cache.
BYTES_PER_WEB_WORKER = 400 * 2**20
BYTES_PER_TASK_PROCESS = 800 * 2**20
WEB_WORKERS_MIN = 2
"""One worker keeps serving while the other is being replaced."""
PROCESSES_MAX = 16
"""The default of `DEPLOY["MAX_AUTO_WORKERS"]`."""


class MachineSize(NamedTuple):
    """A machine's resources, and the numbers of processes that fit them."""

    memory_bytes: int
    cores: int

    def web_workers(self, maximum: int = PROCESSES_MAX) -> int:
        by_memory = self.memory_bytes // BYTES_PER_WEB_WORKER
        return max(WEB_WORKERS_MIN, min(2 * self.cores + 1, by_memory, maximum))

    def task_processes(self, maximum: int = PROCESSES_MAX) -> int:
        by_memory = self.memory_bytes // BYTES_PER_TASK_PROCESS
        return max(1, min(self.cores, by_memory, maximum))


def local_size() -> MachineSize:
    """Return the size of this machine, or the limits of this process if they are lower."""
    return MachineSize(memory.total_memory(), _usable_cores())


def _usable_cores() -> int:
    limits = [os.cpu_count() or 1]
    with suppress(AttributeError, OSError):  # Only Linux has affinities and cgroups.
        limits.append(len(os.sched_getaffinity(0)))
        for _, directory in memory.cgroup_directories():
            with suppress(OSError, ValueError):  # Without a limit, the quota is "max".
                quota, period = (directory / "cpu.max").read_text("utf-8").split()
                limits.append(math.ceil(int(quota) / int(period)))
    return min(limits)
