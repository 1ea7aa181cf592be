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
        text = (ROOT / "proc/meminfo").read_text("utf-8")
        kibibytes = int(text.partition("MemAvailable:")[2].split()[0])
        return min([kibibytes * 1024, *_available_in_cgroups()])
    except (OSError, IndexError, ValueError):
        return 0


def _available_in_cgroups() -> Iterator[int]:
    for line in (ROOT / "proc/self/cgroup").read_text("utf-8").splitlines():
        _, controller, name = line.split(":", 2)
        if controller not in LIMIT_FILES:
            continue
        group = Path(name.lstrip("/"))
        for directory in (group, *group.parents):
            path = ROOT / "sys/fs/cgroup" / controller / directory / LIMIT_FILES[controller]
            with suppress(OSError, ValueError):  # Without a limit, the file contains "max".
                yield max(int(path.read_text("utf-8")) - _used_bytes(path.parent), 0)


def _used_bytes(cgroup: Path) -> int:
    """Return a cgroup's use of memory, without the page cache, which Linux can reclaim."""
    try:
        lines = (cgroup / "memory.stat").read_text("utf-8").splitlines()
    except OSError:
        return 0
    counters = dict(line.split() for line in lines)
    names = ("anon", "shmem") if "anon" in counters else ("total_rss", "total_shmem")
    return sum(int(counters.get(name, 0)) for name in names)
