"""Finds out how much memory this process could use, from Linux's `/proc` and `/sys`."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator

ROOT = Path("/")
LIMIT_FILES = {"": "memory.max", "memory": "memory.limit_in_bytes"}
"""The file that holds a cgroup's limit, by controller. Version 2 has no controller names."""


def available_memory() -> int:
    """Return the available bytes of the machine or of a smaller container, or 0 if unknown."""
    try:
        unused = [max(limit - _used_bytes(cgroup), 0) for cgroup, limit in _cgroup_limits()]
        return min([_read_meminfo("MemAvailable"), *unused])
    except (OSError, IndexError, ValueError):
        return 0


def total_memory() -> int:
    """Return the total bytes of the machine or of a smaller container, or 0 if unknown."""
    try:
        return min([_read_meminfo("MemTotal"), *(limit for _, limit in _cgroup_limits())])
    except (OSError, IndexError, ValueError):
        return 0


def cgroup_directories() -> Iterator[tuple[str, Path]]:
    """Yield the controller and directory of each cgroup whose limits apply to this process."""
    for line in (ROOT / "proc/self/cgroup").read_text("utf-8").splitlines():
        _, controller, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for directory in (group, *group.parents):
            yield controller, ROOT / "sys/fs/cgroup" / controller / directory


def _read_meminfo(name: str) -> int:
    text = (ROOT / "proc/meminfo").read_text("utf-8")
    return int(text.partition(f"{name}:")[2].split()[0]) * 1024


def _cgroup_limits() -> Iterator[tuple[Path, int]]:
    for controller, directory in cgroup_directories():
        if controller in LIMIT_FILES:
            with suppress(OSError, ValueError):  # Without a limit, the file contains "max".
                yield directory, int((directory / LIMIT_FILES[controller]).read_text("utf-8"))


def _used_bytes(cgroup: Path) -> int:
    """Return a cgroup's use of memory, without the page cache, which Linux can reclaim."""
    try:
        lines = (cgroup / "memory.stat").read_text("utf-8").splitlines()
    except OSError:
        return 0
    counters = dict(line.split() for line in lines)
    names = ("anon", "shmem") if "anon" in counters else ("total_rss", "total_shmem")
    return sum(int(counters.get(name, 0)) for name in names)
