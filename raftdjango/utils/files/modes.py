"""Creates the site's data files with owner-only permissions, regardless of the umask.

A file must be created with the correct mode, because a process that has already opened the file can
still read it after a `chmod`. SQLite creates the `-wal`, `-shm` and `-journal` files with the same
mode as the database file.
"""

from __future__ import annotations

import os
import shutil
import stat
import sys
from contextlib import suppress
from pathlib import Path

PRIVATE_MODE = 0o600
_GROUP_SHARING_BITS = stat.S_ISGID | stat.S_IXGRP


def create_private(path: Path | str) -> None:
    """Create an empty database file with restricted permissions, unless the file already exists.

    SQLite would create the file world-readable. To give a group read access, the operator can set
    the setgid and group execute bits on the parent directory.

    Errors are ignored, because SQLite will report them when it opens the file.
    """
    with suppress(OSError):
        real_path = Path(os.path.realpath(path))
        is_shared = real_path.parent.stat().st_mode & _GROUP_SHARING_BITS == _GROUP_SHARING_BITS
        mode = PRIVATE_MODE | stat.S_IRGRP if is_shared else PRIVATE_MODE
        if sys.platform == "linux":
            # mknod() creates the file without opening it. Closing a descriptor would release the
            # SQLite locks of any other thread that has just connected to the new file.
            with suppress(OSError):  # Some file systems do not support mknod().
                os.mknod(real_path, mode)
        # With exist_ok=False, touch() fails without opening the file if it already exists.
        real_path.touch(mode, exist_ok=False)


def copy_permissions(old_path: Path, new_path: Path) -> None:
    """Copy the group and mode of `old_path`, if it exists, to the private file `new_path`."""
    # If the group cannot be changed, leave the new file private. Applying the same mode with a
    # different group would grant access to the wrong users.
    with suppress(FileNotFoundError, PermissionError):
        group_id = old_path.stat().st_gid
        if group_id != new_path.stat().st_gid:
            os.chown(new_path, -1, group_id)
        shutil.copymode(old_path, new_path)
