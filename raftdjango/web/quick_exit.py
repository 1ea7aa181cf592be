"""End a process without freeing its objects one by one.

Python's teardown copies most of the memory that a forked worker shares with its parent. For four
workers, that takes about as much CPU time as starting the server, and it prolongs a cutover's hold.
A quick exit still waits for the project's threads, and runs the `atexit` functions.
"""

from __future__ import annotations

import atexit
import os
import stat
import sys
import threading
from contextlib import suppress
from pathlib import Path

from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import database_path, replicated_aliases

STDERR_FD = 2


def exit_if_safe() -> None:
    """Exit with status 0. If the teardown is necessary, return, so that the caller can exit."""
    # `multiprocessing` ends its child processes with the same private functions.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    # A project may have closed a stream, or replaced it with an object that has no `flush()`.
    with suppress(OSError, ValueError, AttributeError, ImproperlyConfigured):
        for stream in filter(None, (sys.stdout, sys.stderr, sys.__stdout__, sys.__stderr__)):
            stream.flush()
        if not _may_have_buffered_data():
            os._exit(0)


def _may_have_buffered_data() -> bool:
    """Return whether the project may have left a file open that only the teardown would flush."""
    # This backend of `shelve` buffers its index without keeping a file open.
    if "dbm.dumb" in sys.modules:
        return True
    # The raftnode already has every committed transaction.
    harmless = {
        f"{database_path(alias).resolve()}{suffix}"
        for alias in replicated_aliases()
        for suffix in ("", "-wal", "-shm")
    }
    outputs = filter(_is_output_file, list(Path("/proc/self/fd").iterdir()))
    return any(str(descriptor.readlink()) not in harmless for descriptor in outputs)


def _is_output_file(descriptor: Path) -> bool:
    if int(descriptor.name) <= STDERR_FD or not descriptor.is_file():
        return False
    # The permissions of the link show how the file was opened.
    is_writable = bool(descriptor.lstat().st_mode & stat.S_IWUSR)
    is_deleted = descriptor.stat().st_nlink == 0
    return is_writable and not is_deleted
