"""File operations whose effects survive a power failure as soon as the function returns.

This is the counterpart of `raftdjango.utils.files.durable`, which this package cannot import.
"""

from __future__ import annotations

import errno
import os
import pwd
from contextlib import suppress
from typing import TYPE_CHECKING

from .system import run

if TYPE_CHECKING:
    from pathlib import Path


def write_text(path: Path, text: str, *, mode: int = 0o644, group_of: str = "root") -> None:
    """Write a text file like `write_bytes()`."""
    write_bytes(path, text.encode(errors="surrogateescape"), mode=mode, group_of=group_of)


def write_bytes(path: Path, data: bytes, *, mode: int = 0o644, group_of: str = "root") -> None:
    """Replace a file atomically and durably. It belongs to root and to the given user's group."""
    make_directory(path.parent)
    temporary_path = path.with_name(f".{path.name}.new")
    temporary_path.unlink(missing_ok=True)
    descriptor = os.open(temporary_path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        os.fchown(descriptor, 0, pwd.getpwnam(group_of).pw_gid)
        os.fchmod(descriptor, mode)
        file.write(data)
        file.flush()
        os.fsync(descriptor)
    temporary_path.replace(path)
    sync_directory(path.parent)


def set_link(link: Path, target: Path) -> None:
    """Create or atomically replace a symbolic link."""
    new_link = link.with_suffix(".new")
    new_link.unlink(missing_ok=True)
    new_link.symlink_to(target)
    new_link.replace(link)
    sync_directory(link.parent)


def make_directory(directory: Path, mode: int = 0o777) -> None:
    """Create a directory unless it exists. Missing parents are created with the default mode."""
    if not directory.parent.is_dir():
        make_directory(directory.parent)
    directory.mkdir(mode, exist_ok=True)
    sync_directory(directory.parent)


def remove(path: Path) -> None:
    """Delete a file if it exists."""
    path.unlink(missing_ok=True)
    with suppress(FileNotFoundError):
        sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the creation, renaming or deletion of a file in the directory durable."""
    descriptor = os.open(directory, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno != errno.EINVAL:  # Some network file systems cannot sync a directory.
            raise
    finally:
        os.close(descriptor)


def sync_file_systems(*paths: str | Path, user: str = "root") -> None:
    """Make everything durable that other programs have written to these paths' file systems."""
    run(["sync", "--file-system", "--", *paths], user=user)
