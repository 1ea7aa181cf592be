"""Finds out which file or folder this process may not use, and who owns it.

The raftnode and the workers share a database file and a data directory, so they have to run as the
same user. If they do not, the system's "Permission denied" names neither user.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftdjango.fileio.unix import IS_UNIX

RUN_AS_ONE = "run both as one user"


def this_user() -> str:
    """Return the name of the user that this process runs as."""
    return _user_name(os.geteuid() if IS_UNIX else 0)


def owner_of(path: Path) -> str:
    """Return the name of a file's owner, or an empty string if the file cannot be examined."""
    try:
        return _user_name(path.stat().st_uid)
    except OSError:
        return ""


def first_inaccessible(path: Path, *, to_make: bool = False) -> Path | None:
    """Return the first part of `path`, from the root on, that this process may not use.

    Return None if there is none. A path that does not exist counts as usable, except that with
    `to_make` the last existing folder has to be writable.
    """
    path = directory = path.absolute()
    for step in (*reversed(path.parents), path):
        if not step.exists():
            return directory if to_make and not _may(directory, os.W_OK | os.X_OK) else None
        needed = os.X_OK if step.is_dir() else 0
        if not _may(step, needed | os.R_OK | os.W_OK if step == path else needed):
            return step
        directory = step
    return None


def why_inaccessible(path: Path) -> str:
    """Return why this process may not use a path that `first_inaccessible` has returned."""
    me, owner = this_user(), owner_of(path)
    if owner == me:
        return f"{path} is write-protected, also for {me}, its owner"
    return f"{path} belongs to {owner}, and this process runs as {me}"


def _may(path: Path, needed: int) -> bool:
    return os.access(path, needed, effective_ids=os.access in os.supports_effective_ids)


def _user_name(user: int) -> str:
    if not IS_UNIX:  # Windows reports the same owner for all files.
        return "this user"
    import pwd  # Imported late: Windows has no `pwd`, and projects may be tested there.

    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:  # In a container users often have no names.
        return f"user {user}"
