"""Let the supervisor's main thread sleep until something happens.

Signals, the supervisor's other threads and the commands all wake it through one named pipe.
"""

from __future__ import annotations

import os
import select
import signal
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.utils.files import unsynced

if TYPE_CHECKING:
    from pathlib import Path

POLL_INTERVAL_S = 0.1
"""The longest wait if there is no pipe."""


class Wakeups:
    """The reading end of the pipe. Only the main thread can create this object."""

    def __init__(self, pipe: Path) -> None:
        self._descriptor: int | None = None
        try:
            unsynced.make_pipe(pipe)
            self._descriptor = os.open(pipe, os.O_RDWR | os.O_NONBLOCK)
        except OSError:  # Some file systems have no named pipes.
            return
        signal.set_wakeup_fd(self._descriptor, warn_on_full_buffer=False)
        # Only a signal that has a handler is written to the pipe.
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.siginterrupt(signal.SIGCHLD, False)  # noqa: FBT003

    def wait(self, timeout_s: float) -> None:
        """Sleep until the next wake-up. A wake-up since the last call counts too."""
        if self._descriptor is None:
            time.sleep(min(timeout_s, POLL_INTERVAL_S))
        elif select.select([self._descriptor], [], [], timeout_s)[0]:
            os.read(self._descriptor, 65536)


def wake(pipe: Path) -> None:
    """Wake the supervisor, unless it is not listening or is already about to wake up."""
    with suppress(OSError):
        descriptor = os.open(pipe, os.O_WRONLY | os.O_NONBLOCK)
        try:
            os.write(descriptor, b".")
        finally:
            os.close(descriptor)
