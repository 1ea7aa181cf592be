"""Loads the project before the server forks its workers, unless the project starts a thread.

Workers that are forked from a loaded project share its memory, and start sooner. However, a fork
copies only the calling thread. A project that starts a thread while it loads, for example to
refresh a cache or to write its log, must therefore be loaded by each worker, as it is under plain
gunicorn. An import cannot be undone, so the server's process replaces itself with a new one.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import contextmanager, suppress
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING

from raftdjango.settings.project_threads import is_own_thread

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def restarting_at_first_thread(command: list[str]) -> Iterator[None]:
    """Replace this process with `command` if the block is about to start a thread."""
    # The project may change both while it loads.
    environment = dict(os.environ)
    directory = Path.cwd()
    original_start = threading.Thread.start
    loading_pid: int | None = os.getpid()

    @wraps(original_start)
    def start(thread: threading.Thread) -> None:
        if os.getpid() == loading_pid and not is_own_thread(thread):
            with suppress(OSError, ValueError):
                sys.stdout.flush()
                sys.stderr.write(
                    f"The project starts the thread {thread.name!r} while it loads, so each web "
                    "worker will load the project separately.\n"
                )
                sys.stderr.flush()
            os.chdir(directory)
            os.execve(sys.executable, command, environment)  # noqa: S606
        original_start(thread)

    # The wrapper is never removed, because a monitoring library may have wrapped it in turn.
    threading.Thread.start = start  # type: ignore[method-assign,assignment]
    try:
        yield
    finally:
        loading_pid = None
