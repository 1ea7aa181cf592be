"""Limit and measure a host's memory, with either version of the kernel's memory controller."""

from __future__ import annotations

import threading
import time
from pathlib import Path
from typing import NamedTuple

from tests.system.hosts import sandbox

MB = 2**20
SIZE_MB = 900
"""Slightly less than what the kernel leaves to the programs on a server with 1 GB."""
SAMPLE_INTERVAL_S = 0.1


class Interface(NamedTuple):
    """The names that differ between cgroup v1 and v2."""

    limit_file: str
    swap_file: str
    events_file: str
    used_counters: tuple[str, ...]


V1 = Interface(
    "memory.limit_in_bytes",
    "memory.swappiness",
    "memory.oom_control",
    ("rss", "shmem", "mapped_file"),
)
V2 = Interface("memory.max", "memory.swap.max", "memory.events", ("anon", "shmem", "file_mapped"))


class Memory:
    """A host's memory, without swap. The counters survive reboots."""

    def __init__(self, cgroup: Path) -> None:
        self.v1_group: Path | None = None
        """The additional group that the host must join if the controller uses cgroup v1."""
        if parent := sandbox.v1_memory_group(sandbox.cgroup()):
            self._interface = V1
            self.v1_group = parent / cgroup.name
            self.v1_group.mkdir(parents=True)
        else:
            self._interface = V2
            (cgroup.parent / "cgroup.subtree_control").write_text("+memory")
        self._group = self.v1_group or cgroup
        self.set_limit(SIZE_MB)
        if (swap := self._group / self._interface.swap_file).exists():
            swap.write_text("0")
        self._peak_mb = 0.0
        self._lock = threading.Lock()
        threading.Thread(target=self._sample, daemon=True).start()

    def set_limit(self, megabytes: int) -> None:
        (self._group / self._interface.limit_file).write_text(str(megabytes * MB))

    def used_mb(self) -> float:
        """Return the size of the processes' data, their mapped files, and the files in tmpfs.

        The kernel's own total is not useful, because the page cache grows until it hits the limit.
        """
        counters = read_counters(self._group / "memory.stat")
        return sum(counters[name] for name in self._interface.used_counters) / MB

    def take_peak_mb(self) -> float:
        """Return the highest use since the previous call."""
        with self._lock:
            peak_mb = self._peak_mb
            self._peak_mb = self.used_mb()
        return peak_mb

    def oom_kills(self) -> int:
        return read_counters(self._group / self._interface.events_file)["oom_kill"]

    def _sample(self) -> None:
        while True:
            with self._lock:
                self._peak_mb = max(self._peak_mb, self.used_mb())
            time.sleep(SAMPLE_INTERVAL_S)


def meminfo() -> str:
    """Return the `/proc/meminfo` of a host. Only the total is meaningful, since it never changes."""
    sizes_mb = {"MemTotal": SIZE_MB, "MemFree": SIZE_MB // 2, "MemAvailable": SIZE_MB // 2}
    sizes_mb |= dict.fromkeys(["Buffers", "Cached", "SwapTotal", "SwapFree"], 0)
    return "".join(f"{name}: {size * 1024} kB\n" for name, size in sizes_mb.items())


def read_counters(path: Path) -> dict[str, int]:
    return {name: int(value) for name, value in map(str.split, path.read_text().splitlines())}
