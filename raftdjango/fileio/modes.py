"""Keeps the files that hold the site's rows for their owner alone, whatever the umask is.

A mode has to be right from the start: whoever has opened a file can read it after a `chmod`, too.
SQLite gives a database's `-wal`, `-shm` and `-journal` the mode of the database.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path

PRIVATE = 0o600
_FOR_A_GROUP = stat.S_ISGID | stat.S_IXGRP


def private(path: str, flags: int) -> int:
    """Be the `opener` of an `open()` that may create its file."""
    return os.open(path, flags, PRIVATE)


def create_private(path: Path | str) -> None:
    """Create an empty file for SQLite, unless there is one. SQLite would let everybody read it.

    By the setgid bit of a folder that a group may enter, the operator lets that group read. A
    failure is left for SQLite to meet and to report.
    """
    with suppress(OSError):
        real = Path(os.path.realpath(path))
        is_shared = real.parent.stat().st_mode & _FOR_A_GROUP == _FOR_A_GROUP
        mode = PRIVATE | stat.S_IRGRP if is_shared else PRIVATE
        if sys.platform == "linux":
            # Closing a descriptor would release the locks of a thread that has just connected.
            with suppress(OSError):  # Some file systems refuse this call.
                os.mknod(real, mode)
        real.touch(mode, exist_ok=False)  # This opens no file that exists.


def pass_on_rights(former: Path, new: Path) -> None:
    """Give a private file the group and the mode of the one that it replaces, if there is one."""
    # With another group, the same mode would admit other users. So the file then stays private.
    with suppress(FileNotFoundError, PermissionError):
        if (group := former.stat().st_gid) != new.stat().st_gid:
            os.chown(new, -1, group)
        shutil.copymode(former, new)
