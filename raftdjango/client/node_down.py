"""Decides whether a worker that cannot reach its raftnode should keep waiting.

* A raftnode that is being restarted is back within seconds. The worker waits, so no write fails.
* A raftnode that was never started will not come. The worker gives up after `GRACE_S`, so that the
  user need not wait for the whole timeout.
* A raftnode of another user is not accessible, and a raftnode that is starting cannot wait for
  itself. Windows has no raftnode. In these cases the worker gives up at once.
"""

from __future__ import annotations

import logging
import socket as sockets
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.client.in_raftnode import waits_for_itself
from raftdjango.fileio.permissions import (
    SAME_USER_ADVICE,
    current_user_name,
    first_inaccessible,
    inaccessible_reason,
    owner_of,
)
from raftdjango.fileio.unix import IS_UNIX, UNIX_REQUIRED, may_be_alive

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.client")

GRACE_S = 5.0
"""How long a worker waits for a missing raftnode. This covers a supervisor's pause."""
RESTART_S = 60.0
"""A raftnode that stopped less than this long ago is assumed to be restarting, and is waited for.

A large project may take long to import on a busy machine.
"""
WARNING_S = 1.0
"""After this long, the worker logs what it is waiting for."""


OWN_PROCESS = (
    "this is the raftnode's own process, which takes writes and fresh reads only once it has "
    "started"
)


def other_user(socket: Path, database: Path) -> str:
    """Return an explanation if file permissions lock this process out, or an empty string."""
    for path in (socket, database):
        if place := first_inaccessible(path):
            me, owner = current_user_name(), owner_of(socket.parents[1]) or owner_of(place)
            if owner == me:
                return inaccessible_reason(place).removesuffix(".")
            advice = SAME_USER_ADVICE.removesuffix(".")
            return f"this process runs as {me}, the raftnode as {owner}. {advice}"
    return ""


def never_answers(socket: Path, database: Path) -> str:
    """Return an explanation if no raftnode can ever answer this thread, or an empty string."""
    if not IS_UNIX:
        return UNIX_REQUIRED.removesuffix(".")
    return OWN_PROCESS if waits_for_itself() else other_user(socket, database)


def not_served(socket: Path, alias: str) -> str:
    """Return an explanation if a raftnode answers, but only for other databases, or else ""."""
    for other in set(socket.parents[1].glob(f"*/{socket.name}")) - {socket}:
        with suppress(OSError), sockets.socket(sockets.AF_UNIX) as probe:
            probe.setblocking(False)  # noqa: FBT003
            if probe.connect_ex(str(other)) == 0:
                return (
                    f"this machine's raftnode runs, but does not serve the database {alias!r}; "
                    "restart it on every machine with the present settings and without "
                    "--database: manage.py raftnode"
                )
    return ""


class NodeAbsence:
    """Tracks for how long there has been no sign of a raftnode during one request."""

    def __init__(self, socket: Path, lock: Path, *, worth_a_warning: bool) -> None:
        self._socket = socket
        self._lock = lock
        self._since: float | None = None
        self._should_warn = worth_a_warning

    def should_give_up(self, reason: str) -> bool:
        """Return whether no raftnode can come, or none has shown itself for so long that none will.

        `why` describes the latest failure, for the warning.
        """
        if not IS_UNIX or waits_for_itself() or first_inaccessible(self._socket):
            return True
        if self._is_raftnode_there():
            self._since = None
            return False
        now = time.monotonic()
        if self._since is None:
            self._since = now
        if self._should_warn and now - self._since >= WARNING_S:
            self._should_warn = False
            logger.warning("Waiting: %s", reason)
        return now - self._since >= GRACE_S and not self._ended_lately()

    def _is_raftnode_there(self) -> bool:
        try:
            # The socket may be left by a killed raftnode, which is expected to come back.
            if self._socket.exists():
                return True
            # Only read the lock file. Locking it would keep out a raftnode that is starting now.
            holder = self._lock.read_text(encoding="ascii", errors="replace").strip()
        except FileNotFoundError:
            return False
        except OSError:
            return True
        return not holder.isdigit() or may_be_alive(int(holder))

    def _ended_lately(self) -> bool:
        try:
            # File times are wall-clock times. If that clock jumps, a write merely waits for a
            # longer or shorter time.
            return time.time() - self._lock.stat().st_mtime < RESTART_S  # noqa: TID251
        except OSError:
            return False
