"""Chooses and cleans up the directories that hold test databases."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
from pathlib import Path

from raftdjango.utils.files.unix import may_be_alive

SHARED_MEMORY_DIR = Path("/dev/shm")  # noqa: S108 - files are created in a dedicated subdirectory
PREFIX = f"raftdjango-test-{os.getuid() if hasattr(os, 'getuid') else 0}"
_RUN_ID = os.getpid()


def choose(*, keepdb: bool) -> Path:
    """Return the directory for test databases, preferably on a memory-backed file system.

    Each test run has its own directory unless `--keepdb` is used.
    """
    root = (
        SHARED_MEMORY_DIR if os.access(SHARED_MEMORY_DIR, os.W_OK) else Path(tempfile.gettempdir())
    )
    if not keepdb:
        return root / f"{PREFIX}-{_RUN_ID}"
    cwd_hash = hashlib.blake2b(bytes(Path.cwd()), digest_size=6).hexdigest()
    return root / f"{PREFIX}-kept-{cwd_hash}"


def is_ours(directory: Path) -> bool:
    """Return whether a directory was chosen by `choose()` rather than by the project."""
    return directory.name.startswith(PREFIX)


def create(directory: Path) -> None:
    """Create a directory, and remove those of killed test runs, which keep consuming memory."""
    for other in directory.parent.glob(f"{PREFIX}-*"):
        pid = other.name.removeprefix(f"{PREFIX}-")
        if pid.isdigit() and not may_be_alive(int(pid)):
            shutil.rmtree(other, ignore_errors=True)
    directory.mkdir(exist_ok=True)


def remove_if_empty(directory: Path) -> None:
    """Remove an empty directory, unless the project has chosen it."""
    if is_ours(directory) and not any(directory.iterdir()):
        directory.rmdir()
