"""Whether there is a raftnode on this machine at all, asked while a worker waits for one.

One that is restarted is back within seconds and must cost no write; one that was never started does
not come, and a user who forgot it should not wait for the whole deadline to hear so.  One of
another user never hears this process, and one that is about to start cannot wait for itself: both are
told at once.
"""

from __future__ import annotations

import logging
import os
import time
from typing import TYPE_CHECKING

from raftdjango.client.in_raftnode import waits_for_itself
from raftdjango.file_permissions import RUN_AS_ONE, closed, explained, owner_of, this_user

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.client")

GRACE_S = 5.0
"""So long a worker waits for a raftnode that is not there: a supervisor's pause."""
RESTART_S = 60.0
"""One that ended within this time is taken to be restarted, and waited for: a large project may need
long to import itself, on a busy machine."""
WARNING_S = 1.0
"""After so long it says what it waits for."""


ITSELF = "this is the raftnode's own process, which takes writes and fresh reads only once it has started"


def other_user(socket: Path, database: Path) -> str:
    """What to tell where another user's raftnode keeps this process out; empty if none does."""
    for path in (socket, database):
        if place := closed(path):
            me, owner = this_user(), owner_of(socket.parents[1]) or owner_of(place)
            if owner == me:
                return explained(place)
            return f"this process runs as {me}, the raftnode as {owner}: {RUN_AS_ONE}"
    return ""


def never_answers(socket: Path, database: Path) -> str:
    """What to tell where no raftnode will ever answer this thread; empty if one may."""
    return ITSELF if waits_for_itself() else other_user(socket, database)


class Absence:
    """One wait's view: whether there is a socket, or a raftnode that starts or ends."""

    def __init__(self, socket: Path, lock: Path, *, worth_a_warning: bool) -> None:
        self._socket = socket
        self._lock = lock
        self._since: float | None = None
        self._to_warn = worth_a_warning

    def for_good(self, why: str) -> bool:
        """Whether to give up: there was no raftnode for so long, at every look, that none is likely to
        come, or none can."""
        if waits_for_itself() or closed(self._socket):
            return True
        if self._is_raftnode_there():
            self._since = None
            return False
        now = time.monotonic()
        if self._since is None:
            self._since = now
        if self._to_warn and now - self._since >= WARNING_S:
            self._to_warn = False
            logger.warning("Waiting: %s", why)
        return now - self._since >= GRACE_S and not self._ended_lately()

    def _is_raftnode_there(self) -> bool:
        try:
            if self._socket.exists():  # perhaps of a raftnode that was killed: then it comes back
                return True
            # Read, never locked: a raftnode that starts at this moment would be refused the lock.
            holder = self._lock.read_text(encoding="ascii", errors="replace").strip()
        except FileNotFoundError:
            return False
        except OSError:
            return True
        return not holder.isdigit() or _is_alive(int(holder))

    def _ended_lately(self) -> bool:
        try:
            # A file's time is the wall clock's.  If that jumps, a write waits more or less: no more than that.
            return time.time() - self._lock.stat().st_mtime < RESTART_S  # noqa: TID251
        except OSError:
            return False


def _is_alive(process: int) -> bool:
    try:
        os.kill(process, 0)
    except (ProcessLookupError, OverflowError):
        return False
    except PermissionError:
        return True
    return True
