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
    """Return the machine's available bytes or a container's lower limit, or 0 if unknown."""
    try:
        text = (ROOT / "proc/meminfo").read_text("utf-8")
        kibibytes = int(text.partition("MemAvailable:")[2].split()[0])
        return min([kibibytes * 1024, *_cgroup_limits()])
    except (OSError, IndexError, ValueError):
        return 0


def _cgroup_limits() -> Iterator[int]:
    for line in (ROOT / "proc/self/cgroup").read_text("utf-8").splitlines():
        _, controller, name = line.split(":", 2)
        if controller not in LIMIT_FILES:
            continue
        group = Path(name.lstrip("/"))
        for directory in (group, *group.parents):
            path = ROOT / "sys/fs/cgroup" / controller / directory / LIMIT_FILES[controller]
            with suppress(OSError, ValueError):  # Without a limit, the file contains "max".
                yield int(path.read_text("utf-8"))
