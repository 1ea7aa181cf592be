"""End a process without freeing its objects one by one.

That teardown copies most of the memory that a forked worker shares with its parent. For four
workers, it takes about as much CPU time as starting the server, and a cutover's visitors wait for
it. Python still waits for the project's threads, and runs its `atexit` functions.
"""

from __future__ import annotations

import atexit
import os
import stat
import sys
import threading
from contextlib import suppress
from pathlib import Path

STDERR_FD = 2


def exit_if_safe() -> None:
    """Exit with status 0. If the teardown is necessary, return, so that the caller can exit."""
    # `multiprocessing` ends its child processes with the same private functions.
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    # A project may have closed a stream, or replaced it with an object that has no `flush()`.
    with suppress(OSError, ValueError, AttributeError):
        sys.stdout.flush()
        sys.stderr.flush()
        # Only the teardown would flush a file that the project has left open.
        if not any(map(_is_output_file, list(Path("/proc/self/fd").iterdir()))):
            os._exit(0)


def _is_output_file(descriptor: Path) -> bool:
    # The permissions of the link show how the file was opened.
    return (
        int(descriptor.name) > STDERR_FD
        and descriptor.is_file()
        and not descriptor.lstat().st_mode & stat.S_IRUSR
    )
