"""Measure the machine's memory and disks."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, TypedDict

if TYPE_CHECKING:
    from .site import Site

MEMINFO = Path("/proc/meminfo")
CONTAINER_LIMIT = Path("/sys/fs/cgroup/memory.max")


class Disk(TypedDict):
    """A file system that stores releases, databases or both."""

    path: str
    free_bytes: int
    has_releases: bool
    largest_database_bytes: int


class Resources(TypedDict):
    """The size of a machine."""

    memory_bytes: int
    cores: int
    disks: list[Disk]


def measure_resources(site: Site, databases: list[str]) -> Resources:
    """Return the size of this machine. The site's files need not exist yet."""
    disks: dict[int, Disk] = {}

    def disk_of(path: Path) -> Disk:
        path = path.resolve()
        directory = next(parent for parent in (path, *path.parents) if parent.is_dir())
        disk = Disk(
            path=str(directory),
            free_bytes=shutil.disk_usage(directory).free,
            has_releases=False,
            largest_database_bytes=0,
        )
        return disks.setdefault(directory.stat().st_dev, disk)

    disk_of(site.releases)["has_releases"] = True
    for database in map(Path, databases):
        with suppress(OSError):
            disk = disk_of(database)
            size = database.stat().st_size
            disk["largest_database_bytes"] = max(disk["largest_database_bytes"], size)
    return {
        "memory_bytes": _total_memory(),
        "cores": len(os.sched_getaffinity(0)),
        "disks": list(disks.values()),
    }


def _total_memory() -> int:
    total = int(MEMINFO.read_text("utf-8").partition("MemTotal:")[2].split()[0]) * 1024
    with suppress(OSError, ValueError):  # Without a limit, the file is missing or contains "max".
        return min(total, int(CONTAINER_LIMIT.read_text("utf-8")))
    return total
