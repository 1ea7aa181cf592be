"""Says whether this operating system can run a raftnode. Checks and tests work on any."""

from __future__ import annotations

import os
import socket

try:
    import fcntl  # noqa: F401
except ImportError:
    IS_UNIX = False
else:
    IS_UNIX = hasattr(socket, "AF_UNIX")

NEEDS_UNIX = (
    "a raftnode needs Linux or macOS, for their Unix sockets and file locks. On Windows, run the "
    "project in WSL 2 or in a container; check, test and makemigrations work without"
)


def may_be_alive(process: int) -> bool:
    """Return False if it is certain that no process has this id."""
    if not IS_UNIX:  # To Windows, the signal 0 is Ctrl-C.
        return True
    try:
        os.kill(process, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        return True
    return True
