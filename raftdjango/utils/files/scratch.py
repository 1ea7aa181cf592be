"""Creates scratch directories, and deletes the temporary files that killed processes left behind.

A scratch directory is in use for as long as its lock file is locked. Unlike a process id, the lock
is also meaningful after a reboot and in another container.
"""

from __future__ import annotations

import os
import stat
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

from raftdjango.utils.files import temporary, unsynced
from raftdjango.utils.files.unix import IS_UNIX, lock_file

if TYPE_CHECKING:
    from collections.abc import Iterator

DIRECTORY_PREFIX = "_raftdjango-scratch-"
UPLOAD_PREFIX = "_raftdjango-upload-"
LOCK_NAME = "lock"
CONTENTS_NAME = "files"


@contextmanager
def locked_directory(parent: Path) -> Iterator[Path]:
    """Yield a new private directory below `parent`, and delete it afterward."""
    with (
        TemporaryDirectory(prefix=DIRECTORY_PREFIX, dir=parent, ignore_cleanup_errors=True) as name,
        ExitStack() as lock,
    ):
        if IS_UNIX:
            # If the file system has no locks, `remove_leftovers()` cannot get the lock either.
            with suppress(OSError):
                lock.enter_context(_locking(Path(name)))
        contents = Path(name, CONTENTS_NAME)
        unsynced.make_empty_directory(contents)
        yield contents


def is_scratch(path: Path) -> bool:
    """Return whether a path is inside a directory that `locked_directory()` has created."""
    return any(part.startswith(DIRECTORY_PREFIX) for part in path.parts)


def remove_leftovers(*other_parents: Path) -> None:
    """Delete this user's abandoned scratch directories and uploads. Errors are ignored."""
    parents = set(other_parents)
    for data_dir in temporary.data_directories()[:1]:
        parents |= {data_dir, data_dir.parent}
    with suppress(OSError):
        parents.update(temporary.candidate_directories())
    for parent in filter(temporary.is_usable, parents):
        # An upload is not locked, because the project's code may need to lock the file itself.
        unsynced.remove_abandoned(parent, f"{UPLOAD_PREFIX}*")
        for directory in parent.glob(f"{DIRECTORY_PREFIX}*"):
            with suppress(OSError):
                _remove_if_abandoned(directory)


def _remove_if_abandoned(directory: Path) -> None:
    status = directory.lstat()
    if not IS_UNIX or not stat.S_ISDIR(status.st_mode) or status.st_uid != os.geteuid():
        return
    # Until the contents exist, the directory's creator may not have acquired the lock.
    is_old = time.time() - status.st_mtime > unsynced.ABANDONED_AGE_S  # noqa: TID251
    if is_old or (directory / CONTENTS_NAME).exists():
        with _locking(directory):
            unsynced.remove_tree(directory)


@contextmanager
def _locking(directory: Path) -> Iterator[None]:
    """Hold a scratch directory's lock, or raise `OSError` if the lock is not available."""
    with unsynced.open_file(directory / LOCK_NAME, "ab") as file:
        if not lock_file(file.fileno()):
            raise BlockingIOError(f"{directory} is in use.")
        yield
