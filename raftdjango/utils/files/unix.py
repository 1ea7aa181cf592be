"""Detects whether the operating system can run a raftnode, and wraps the calls that need Unix.

A raftnode requires Unix, but a project's system checks and tests work on any platform.
"""

from __future__ import annotations

import os
import socket

try:
    import fcntl
except ImportError:
    IS_UNIX = False
else:
    IS_UNIX = hasattr(socket, "AF_UNIX")

UNIX_REQUIRED = (
    "A raftnode requires Linux or macOS, because it uses Unix sockets and file locks. On Windows, "
    "run the project in WSL 2 or in a container. The check, test and makemigrations commands work "
    "without a raftnode."
)


def lock_file(descriptor: int, *, shared: bool = False, wait: bool = False) -> bool:
    """Lock an open file. Unless `wait` is true, return False if another lock is in the way."""
    mode = fcntl.LOCK_SH if shared else fcntl.LOCK_EX
    try:
        fcntl.flock(descriptor, mode if wait else mode | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


def unlock_file(descriptor: int) -> None:
    """Release a lock, even if a forked child process has inherited the descriptor."""
    fcntl.flock(descriptor, fcntl.LOCK_UN)


def may_be_alive(pid: int) -> bool:
    """Return False if the process definitely does not exist, and True otherwise."""
    if not IS_UNIX:  # On Windows, signal 0 would send Ctrl-C to the process.
        return True
    try:
        os.kill(pid, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        return True
    return True
