"""Lock files that coordinate the starting and stopping of an on-demand raftnode.

* `layout.ON_DEMAND` is locked while an on-demand raftnode is running, and contains its
  `OnDemandReport`.
* `layout.CLAIM` is locked by a process that needs exclusive use of `DATA_DIR`, such as `manage.py
  raftnode`. The on-demand raftnode then exits and is not restarted while the lock is held.

File locks are used instead of process ids because the kernel releases a lock when a process is
killed, whereas a process id could be stale or belong to another container. These files only
determine which process waits. Mutual exclusion between raftnodes is enforced by `lock.py`.
"""

from __future__ import annotations

import json
import os
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.unix import lock_file, unlock_file
from raftdjango.utils.polling import polling

if TYPE_CHECKING:
    from pathlib import Path

POLL_INTERVAL_S = 0.02
EXIT_TIMEOUT_S = 60.0
"""Maximum time that `claim()` waits for the on-demand raftnode to exit."""


@dataclass(frozen=True)
class OnDemandReport:
    """The status of the most recent on-demand raftnode. A clean shutdown leaves an empty report.

    The field names are used as JSON keys in the file, so they must not be renamed.
    """

    phase: str = ""
    """One of "starting", "serving", "stopping" or "failed"."""
    port: int = 0
    groups: list[str] = field(default_factory=list)
    failure: str = ""
    secret: str = field(default="", repr=False)
    """The secret for signing requests to `port`. Only the file's owner can read it."""


class FileLock:
    """An exclusive lock on a file, held through an open descriptor."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    @classmethod
    def try_acquire(cls, path: Path) -> FileLock | None:
        """Lock a file without blocking.

        Return None if another process holds the lock or is testing it with `is_locked()`.
        """
        with ExitStack() as cleanup:
            descriptor = unsynced.open_descriptor(path)
            cleanup.callback(os.close, descriptor)
            if not lock_file(descriptor):
                return None
            cleanup.pop_all()
        return cls(descriptor)

    def release(self) -> None:
        """Release the lock, even if a forked child process has inherited the descriptor."""
        unlock_file(self.descriptor)
        os.close(self.descriptor)


def is_locked(path: Path) -> bool:
    """Return whether a `FileLock` is held on this file."""
    try:
        descriptor = os.open(path, os.O_RDONLY)
    except FileNotFoundError:
        return False
    if not lock_file(descriptor, shared=True):
        os.close(descriptor)
        return True
    FileLock(descriptor).release()
    return False


def claim(data_dir: Path) -> FileLock | None:
    """Claim the data directory and wait for any on-demand raftnode to exit.

    No on-demand raftnode is started while the returned lock is held. Return None if another process
    has already claimed the directory.
    """
    lock = None
    for _ in polling(EXIT_TIMEOUT_S, POLL_INTERVAL_S):
        if lock is None:
            lock = FileLock.try_acquire(data_dir / layout.CLAIM)
        is_claimed = lock is not None or is_locked(data_dir / layout.CLAIM)
        if is_claimed and not is_locked(data_dir / layout.ON_DEMAND):
            break
    return lock


def write_report(lock: FileLock, report: OnDemandReport) -> None:
    """Overwrite the report in the locked file.

    Errors are ignored. The write can fail on a full disk, which the raftnode logs separately.
    """
    data = json.dumps(asdict(report)).encode()
    with suppress(OSError):
        os.pwrite(lock.descriptor, data, 0)
        os.ftruncate(lock.descriptor, len(data))


def read_report(data_dir: Path) -> OnDemandReport:
    """Read the report. Return an empty report if the file is missing or only partially written."""
    try:
        return OnDemandReport(**json.loads((data_dir / layout.ON_DEMAND).read_bytes()))
    except (OSError, ValueError, TypeError):
        return OnDemandReport()


def on_demand_port(data_dir: Path) -> int:
    """Return the on-demand raftnode's loopback port, or 0 if no such raftnode is running."""
    port = read_report(data_dir).port
    return port if port and is_locked(data_dir / layout.ON_DEMAND) else 0
