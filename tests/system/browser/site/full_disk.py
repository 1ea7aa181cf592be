"""Simulates a full disk while the file `full` exists in the machine's directory."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from typing import Any

from raftcore.storage.disk import Disk

MARKER = "full"


def install(directory: Path) -> None:
    write = Disk.write
    disk_usage = shutil.disk_usage
    marker = directory / MARKER

    def write_if_there_is_space(*arguments: Any) -> None:
        if marker.exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        write(*arguments)

    def usage(path: Path) -> Any:
        return disk_usage(path)._replace(free=0) if marker.exists() else disk_usage(path)

    Disk.write = write_if_there_is_space
    shutil.disk_usage = usage
