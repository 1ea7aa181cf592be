"""A worker's way to its node: the interface that the database backend commits through.

Two implementations: `raftdjango.client.socket.SocketClient` (a framed Unix socket to this machine's
raftnode) and `raftdjango.testing.consensus.InProcessClient` (tests: no processes, no sockets).
"""

from __future__ import annotations

import os
import threading
import time
from typing import TYPE_CHECKING, Any, Protocol

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

from raftdjango.conf import ENGINE
from raftdjango.entries.immutable import immutable

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.client.uncertain import Uncertain
    from raftdjango.entries import Verdict
    from raftdjango.wire.worker_pb2 import LockRequest, LockState

INTERRUPTED = (
    "A signal handler used the database connection while that waited for the raftnode, so this call was "
    "refused. Set a flag in the handler, and write after it has returned."
)


class LockedOut(Exception):
    """The leader has sent a proposal back without appending it: another transaction has a lock that it needs."""


@immutable
class Outcome:
    """What became of a proposal, told after the local database shows it."""

    verdict: Verdict
    log_index: int
    winner_index: int = 0
    """On conflict, a hint: applied index at which the winner is visible locally."""
    final: bool = False
    """In tests: a conflict that is to reach the block's code, though it might win when it is run again."""


class NodeClient(Protocol):
    """One per database connection; not shared between threads."""

    transaction_bytes_max: int
    """Largest encoded command that the node takes."""

    def cluster_time_ms(self) -> int:
        """Present estimate of cluster time, for `expires_at_ms`.

        Waits while a node that has just started has not caught up; raises `ClusterUnavailable`.
        """

    def level(self) -> int:
        """The cluster's, as this node has applied it: what a proposal may mean (docs/internals/formats.md)."""

    def propose(
        self,
        proposal_id: bytes,
        command: bytes,
        *,
        timeout_s: float,
        may_send_back: bool = False,
    ) -> Outcome:
        """Propose and wait until this node has applied the entry.

        The same id is proposed again if the node restarts before the deadline.  Raises
        `ClusterUnavailable`, `CommitUncertain`, `TransactionTooLarge`, and with `may_send_back`
        `LockedOut`.
        """

    def refresh(self, *, timeout_s: float) -> int:
        """Wait until this node has applied all that was committed when asked; the index applied."""

    def lock(self, take: LockRequest, *, timeout_s: float) -> LockState:
        """Ask for rows or for the write lock, as `wire/worker.proto` describes it.

        Raises `ClusterUnavailable` where no raftnode answers within `timeout_s`, or where it takes no writes.
        """

    def keep(self, token: bytes) -> LockState:
        """Show that the holder of the write lock is alive, and ask how the lock stands.  Any client may."""

    def unlock(self, token: bytes, *, keep_rows: bool = False) -> None:
        """Give back the locks of a transaction that no proposal has ended."""

    def resolve(self, uncertain: Uncertain, *, timeout_s: float) -> bool | None:
        """What became of a proposal, of whatever node: see `CommitUncertain.resolve`."""

    def status(self, *, timeout_s: float) -> dict[str, Any]:
        """What `raftctl status --json` prints."""

    def close(self) -> None:
        """Release the connection; the client may be used again and reconnects."""


class ProposalIds:
    """Proposal ids of this process: a counter that follows the clock, and 16 random bytes, anew after a fork.

    So the ids of all workers sort by time, and a commit stores its outcomes on one page of the database.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._pid = -1
        self._process = b""
        self._counter = 0

    def next(self) -> bytes:
        """24 bytes that were never given before."""
        with self._lock:
            if self._pid != os.getpid():
                self._pid, self._process, self._counter = os.getpid(), os.urandom(16), 0
            self._counter = max(self._counter + 1, time.time_ns())
            return self._counter.to_bytes(8, "big") + self._process


proposal_ids = ProposalIds()


_factories: dict[str, Callable[[], NodeClient]] = {}


def use_client(alias: str, factory: Callable[[], NodeClient] | None) -> None:
    """Have `connect(alias)` call `factory` from now on (the test mode does); None undoes it."""
    if factory is None:
        _factories.pop(alias, None)
    else:
        _factories[alias] = factory


def check_installed(alias: str) -> None:
    """Refuse a database whose commands, checks and admin page would be missing.

    A system check cannot tell: those of an application that is not installed do not run.  The test
    mode needs none of it.
    """
    if _factories or not apps.apps_ready or apps.is_installed("raftdjango"):
        return
    raise ImproperlyConfigured(
        f"DATABASES[{alias!r}] has the engine {ENGINE!r}, but 'raftdjango' is not in "
        'INSTALLED_APPS. Add it: INSTALLED_APPS += ["rest_framework", "raftdjango"]'
    )


def connect(alias: str) -> NodeClient:
    """A client of this machine's node for one database alias.  Connects at its first call."""
    if factory := _factories.get(alias):
        return factory()
    from raftdjango.client.socket import SocketClient

    return SocketClient(alias, pooled=True)
