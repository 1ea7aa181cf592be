"""Finds files that this process may not use, and their owner.

The raftnode and all that runs the project share a database file and a data directory, so they have to
run as one user.  What the system says otherwise ("Permission denied") names none of the two.
"""

from __future__ import annotations

import os
from pathlib import Path

RUN_AS_ONE = "run both as one user"


def this_user() -> str:
    """The name of this process' user."""
    return _name(os.geteuid())


def owner_of(path: Path) -> str:
    """The name of a file's owner; empty where that cannot be seen."""
    try:
        return _name(path.stat().st_uid)
    except OSError:
        return ""


def closed(path: Path, *, to_make: bool = False) -> Path | None:
    """`path`, or the folder on the way to it, that this process may not use; None if it may use it.

    A file that does not exist is no matter, unless it is `to_make`: then its folder has to take it.
    """
    path = folder = path.absolute()
    for place in (*reversed(path.parents), path):
        if not place.exists():
            return folder if to_make and not _may(folder, os.W_OK | os.X_OK) else None
        needed = os.X_OK if place.is_dir() else 0
        if not _may(place, needed | os.R_OK | os.W_OK if place == path else needed):
            return place
        folder = place
    return None


def explained(place: Path) -> str:
    """Why this process may not use a file or folder that is closed to it."""
    me, owner = this_user(), owner_of(place)
    if owner == me:
        return f"{place} is write-protected, also for {me}, its owner"
    return f"{place} belongs to {owner}, and this process runs as {me}"


def _may(path: Path, needed: int) -> bool:
    return os.access(path, needed, effective_ids=os.access in os.supports_effective_ids)


def _name(user: int) -> str:
    import pwd  # Not on Windows, where projects may be looked at and tested.

    try:
        return pwd.getpwuid(user).pw_name
    except KeyError:  # In a container users often have no names.
        return f"user {user}"
