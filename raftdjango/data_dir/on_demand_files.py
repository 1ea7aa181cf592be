"""The two lock files through which processes coordinate a raftnode that starts on demand.

* `layout.ON_DEMAND` is locked for as long as such a node runs, and contains its `Report`.
* `layout.CLAIM` is locked by a process that needs `DATA_DIR` for itself, such as `manage.py
  raftnode`. The on-demand node then exits, and no new one is started.

The kernel releases the locks of a killed process, and no process id is involved that could be stale
or belong to another container. These files only decide who waits: it is `lock.py` that keeps a
second node out.
"""

from __future__ import annotations

import json
import os
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout

if TYPE_CHECKING:
    from pathlib import Path

POLL_S = 0.02
END_S = 60.0
"""How long a claim waits for the on-demand node to exit."""


@dataclass(frozen=True)
class Report:
    """What the latest on-demand node says of itself. It is empty after a clean stop."""

    phase: str = ""
    """One of "starting", "serving", "stopping" and "failed"."""
    port: int = 0
    groups: list[str] = field(default_factory=list)
    failure: str = ""
    secret: str = field(default="", repr=False)
    """What requests to that port must be signed with. Only the file's owner can read it."""


class FileLock:
    """An exclusive lock on a file, which is held through an open descriptor."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def take(cls, path: Path) -> FileLock | None:
        """Lock the file without waiting. Return None if another process holds or tests the lock."""
        import fcntl  # Windows has none.

        descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if isinstance(error, BlockingIOError):
                return None
            raise
        return cls(descriptor)

    def release(self) -> None:
        """Release the lock, also if a forked child has a copy of the descriptor."""
        import fcntl

        fcntl.flock(self.descriptor, fcntl.LOCK_UN)
        os.close(self.descriptor)


def is_locked(path: Path) -> bool:
    """Return whether a `FileLock` is held on this file."""
    import fcntl

    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return True
    FileLock(descriptor).release()
    return False


def claim(data_dir: Path) -> FileLock | None:
    """Make the on-demand node exit and wait for it. No new node starts while the lock is held.

    Return None if another process has claimed the directory.
    """
    deadline = time.monotonic() + END_S
    lock = None
    while True:
        lock = lock or FileLock.take(data_dir / layout.CLAIM)
        is_decided = lock is not None or is_locked(data_dir / layout.CLAIM)
        if (
            is_decided and not is_locked(data_dir / layout.ON_DEMAND)
        ) or time.monotonic() > deadline:
            return lock
        time.sleep(POLL_S)


def write_report(running: FileLock, report: Report) -> None:
    """Replace the report. That may fail on a full disk, which the node then reports in its log."""
    data = json.dumps(asdict(report)).encode()
    with suppress(OSError):
        os.pwrite(running.descriptor, data, 0)
        os.ftruncate(running.descriptor, len(data))


def read_report(data_dir: Path) -> Report:
    """Return the report, or an empty one if there is none or it is just being written."""
    try:
        return Report(**json.loads((data_dir / layout.ON_DEMAND).read_bytes()))
    except (OSError, ValueError, TypeError):
        return Report()


def on_demand_port(data_dir: Path) -> int:
    """Return the loopback port of the on-demand node, or 0 if none runs."""
    port = read_report(data_dir).port
    return port if port and is_locked(data_dir / layout.ON_DEMAND) else 0
