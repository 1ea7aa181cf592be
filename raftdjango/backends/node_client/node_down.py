"""Decides whether a client that cannot reach its raftnode should keep waiting.

* A raftnode that is restarting comes back within seconds. The client waits, so that no write fails.
* If the raftnode was never started, the client gives up after `ABSENCE_TIMEOUT_S`, so that the
  user does not have to wait for the full timeout.
* The client gives up immediately if waiting cannot help: the raftnode belongs to another user, the
  client is running in the thread that is about to start the raftnode, or the platform is Windows.
"""

from __future__ import annotations

import logging
import socket as sockets
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client.in_raftnode import is_raftnode_main_thread
from raftdjango.utils.files.permissions import (
    current_user_name,
    first_inaccessible,
    inaccessible_reason,
    owner_of,
)
from raftdjango.utils.files.socket_paths import socket_address
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED, may_be_alive

if TYPE_CHECKING:
    from pathlib import Path

logger = logging.getLogger("raftdjango.client")

ABSENCE_TIMEOUT_S = 5.0
"""How long a client waits for a missing raftnode. This covers a supervisor's restart delay."""
RESTART_TIMEOUT_S = 60.0
"""Time after a raftnode's exit during which clients assume that it is restarting.

The value is generous because importing a large project can be slow on a busy machine.
"""
WARNING_DELAY_S = 1.0
"""The client logs a warning after it has waited this long for a missing raftnode."""

WAITING_MESSAGE = "Waiting for the raftnode. %s"
IN_RAFTNODE_MESSAGE = (
    "This code is running in the raftnode's own process, which cannot handle writes or consistent "
    "reads until it has finished starting."
)


def wait_silently() -> None:
    """Don't warn about a missing raftnode, because this process's supervisor reports its exits."""
    logger.addFilter(lambda record: record.msg != WAITING_MESSAGE)


def permission_problem(socket: Path, database: Path) -> str | None:
    """Return an error message if this process lacks permission to use the socket or database."""
    for path in (socket, database):
        if inaccessible_path := first_inaccessible(path):
            user = current_user_name()
            owner = owner_of(socket.parents[1]) or owner_of(inaccessible_path)
            if owner == user:
                return inaccessible_reason(inaccessible_path)
            return (
                f"This process runs as {user}, but the raftnode runs as {owner}. "
                "Run both as the same user."
            )
    return None


def permanent_problem(socket: Path, database: Path) -> str | None:
    """Return an error message if this thread will never be able to reach a raftnode."""
    if not IS_UNIX:
        return UNIX_REQUIRED
    if is_raftnode_main_thread():
        return IN_RAFTNODE_MESSAGE
    return permission_problem(socket, database)


def unserved_database_problem(socket: Path, alias: str) -> str | None:
    """Return an error message if a raftnode is running but serves only other databases."""
    for other_socket in set(socket.parents[1].glob(f"*/{socket.name}")) - {socket}:
        with (
            suppress(OSError),
            sockets.socket(sockets.AF_UNIX) as probe,
            socket_address(other_socket) as address,
        ):
            probe.setblocking(False)  # noqa: FBT003
            if probe.connect_ex(address) == 0:
                return (
                    "This machine's raftnode is running, but does not serve the database "
                    f"{alias!r}. Restart the raftnode on every machine, with the current "
                    "settings and without --database."
                )
    return None


class NodeAbsence:
    """Tracks how long the raftnode has been missing during one request."""

    def __init__(self, socket: Path, lock: Path, *, should_warn: bool) -> None:
        self._socket_path = socket
        self._lock_path = lock
        self._missing_since: float | None = None
        self._should_warn = should_warn

    def should_give_up(self, reason: str) -> bool:
        """Return whether the client should stop waiting for a raftnode.

        `reason` describes the latest failure, and is included in the warning.
        """
        if not IS_UNIX or is_raftnode_main_thread() or first_inaccessible(self._socket_path):
            return True
        if self._may_be_running():
            self._missing_since = None
            return False
        now = time.monotonic()
        if self._missing_since is None:
            self._missing_since = now
        if self._should_warn and now - self._missing_since >= WARNING_DELAY_S:
            self._should_warn = False
            logger.warning(WAITING_MESSAGE, reason)
        return now - self._missing_since >= ABSENCE_TIMEOUT_S and not self._exited_recently()

    def _may_be_running(self) -> bool:
        try:
            # Return True even for a stale socket, because a killed raftnode is usually restarted.
            if self._socket_path.exists():
                return True
            # Only read the lock file. Acquiring the lock could prevent a raftnode from starting.
            holder = self._lock_path.read_text(encoding="ascii", errors="replace").strip()
        except FileNotFoundError:
            return False
        except OSError:
            return True
        return not holder.isdigit() or may_be_alive(int(holder))

    def _exited_recently(self) -> bool:
        try:
            # File timestamps use the wall clock. A clock jump is harmless here: it only changes
            # how long a write waits.
            return time.time() - self._lock_path.stat().st_mtime < RESTART_TIMEOUT_S  # noqa: TID251
        except OSError:
            return False
