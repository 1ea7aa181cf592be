"""Diagnoses permission errors by finding the inaccessible file or directory and its owner.

The raftnode and the application processes share the database file and the data directory, so they
must run as the same user. When they do not, the operating system's "Permission denied" error is
unhelpful because it does not name either user.
"""

from __future__ import annotations

import os
from pathlib import Path

from raftdjango.utils.files.unix import IS_UNIX

SAME_USER_ADVICE = "Run the raftnode and all application processes as the same user."


def current_user_name() -> str:
    """Return the name of the user that this process runs as."""
    return _user_name(os.geteuid() if IS_UNIX else 0)


def owner_of(path: Path) -> str:
    """Return the name of a file's owner, or an empty string if the owner cannot be determined."""
    try:
        return _user_name(path.stat().st_uid)
    except OSError:
        return ""


def first_inaccessible(path: Path, *, for_creation: bool = False) -> Path | None:
    """Return the first component of `path`, from the root down, that this process cannot access.

    Return None if the whole path is accessible. A path that does not exist counts as accessible,
    unless `for_creation` is true and its nearest existing ancestor is not writable.
    """
    # Under ASGI, each request that calls the raftnode gets here. One system call settles the usual
    # case, because it succeeds only if every directory above the file can be searched.
    if _has_access(path, os.R_OK | os.W_OK) and not path.is_dir():
        return None
    return _search_from_root(path.absolute(), for_creation=for_creation)


def _search_from_root(path: Path, *, for_creation: bool) -> Path | None:
    last_existing = path
    for component in (*reversed(path.parents), path):
        if not component.exists():
            if for_creation and not _has_access(last_existing, os.W_OK | os.X_OK):
                return last_existing
            return None
        required_mode = os.X_OK if component.is_dir() else 0
        if component == path:
            required_mode |= os.R_OK | os.W_OK
        if not _has_access(component, required_mode):
            return component
        last_existing = component
    return None


def inaccessible_reason(path: Path) -> str:
    """Explain why this process cannot access a path returned by `first_inaccessible()`."""
    user = current_user_name()
    owner = owner_of(path)
    if owner == user:
        return f"{path} is write-protected, even for its owner, {user}."
    return f"{path} is owned by {owner}, but this process is running as {user}."


def _has_access(path: Path, mode: int) -> bool:
    return os.access(path, mode, effective_ids=os.access in os.supports_effective_ids)


def _user_name(user_id: int) -> str:
    if not IS_UNIX:  # Windows reports the same owner for all files.
        return "this user"
    # Import locally, because `pwd` is not available on Windows, where projects may run their tests.
    import pwd

    try:
        return pwd.getpwuid(user_id).pw_name
    except KeyError:  # In containers, a user id often has no entry in the password database.
        return f"user {user_id}"
