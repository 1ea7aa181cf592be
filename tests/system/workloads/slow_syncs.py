"""Delays each log sync by the number of seconds given in a file in the machine's directory."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from raftcore.storage.disk import Disk

FILE = "seconds of a sync"


def install(directory: Path) -> None:
    """Delay this process's syncs as the file specifies. A machine's settings call this."""
    sync = Disk.sync

    def slow_sync(disk: Disk, file) -> None:
        with suppress(FileNotFoundError):
            time.sleep(float((directory / FILE).read_text()))
        sync(disk, file)

    Disk.sync = slow_sync


@contextmanager
def slow_syncs(directory: Path, seconds: float) -> Iterator[None]:
    """Slow down the log syncs of the machine that uses `directory`."""
    draft = directory / f"{FILE}.new"
    draft.write_text(f"{seconds}")
    draft.replace(directory / FILE)
    try:
        yield
    finally:
        (directory / FILE).unlink()
