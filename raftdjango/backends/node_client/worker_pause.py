"""Keep a machine that has missed a deploy from taking tasks that its code may not know.

This works with any queue, because every worker loads Django first, and stops gracefully on a
signal. A worker whose release is outdated or retired waits while it loads. A worker that is already
running sends itself that signal, and waits after systemd has restarted it.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from contextlib import closing
from typing import TYPE_CHECKING

from django.db import DatabaseError

from raftdjango.backends.node_client import kept_connections, retirement
from raftdjango.backends.node_client.peer_probes import PeerProbes
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.conf import PAUSE_SIGNAL_VARIABLE, get_settings, main_alias
from raftdjango.utils.forks import fork_barrier

if TYPE_CHECKING:
    from collections.abc import Callable

logger = logging.getLogger("raftdjango.client")

POLL_INTERVAL_S = 2.0
CLUSTER_WAIT_S = 60.0
"""How long a worker waits for a cluster in which no other machine is ready either."""
PAUSED = "Paused: This machine does not run the current release. Deploy to all machines."

# A child must not inherit an open database, or one of SQLite's locks.
_reading = fork_barrier()


def pause_while_outdated(report: Callable[[str], None] | None = None) -> None:
    """Return once this process may take tasks, and stop it when it may no longer take them."""
    # The programs that a task starts must not pause.
    stop_signal = signal.Signals[os.environ.pop(PAUSE_SIGNAL_VARIABLE)]
    release = retirement.current_release()
    if release is None:
        return
    kept_connections.start_keeping()
    _wait_for_records()
    while _must_pause(release):
        logger.warning(PAUSED)
        if report:
            report(PAUSED)
        while _must_pause(release):
            time.sleep(POLL_INTERVAL_S)
        _wait_for_records()  # The database may only have been unreadable for a moment.
        if report:
            report("")
    threading.Thread(
        target=_stop_when_outdated,
        args=(release, stop_signal),
        name="raftdjango-pause",
        daemon=True,
    ).start()


def catch_up() -> bool:
    """Wait until this machine has the records of all deploys. Return False after a timeout."""
    try:
        with closing(SocketClient(main_alias())) as client:
            client.refresh(timeout_s=get_settings().commit_timeout_s)
    except DatabaseError as error:
        logger.warning("This machine cannot tell yet whether it has missed a deploy: %s", error)
        return False
    return True


def _wait_for_records() -> None:
    deadline = time.monotonic() + CLUSTER_WAIT_S
    peers = PeerProbes()
    while not catch_up():
        # Without a majority, all machines would wait, although some work needs no writes.
        if time.monotonic() >= deadline and not peers.any_peer_passes("ready", get_settings()):
            return
        time.sleep(POLL_INTERVAL_S)


def _must_pause(release: str) -> bool:
    with _reading:
        return retirement.is_replaced(release)


def _stop_when_outdated(release: str, stop_signal: signal.Signals) -> None:
    while not _must_pause(release):
        time.sleep(POLL_INTERVAL_S)
    logger.warning("This process is stopping, because release %s has been replaced.", release)
    os.kill(os.getpid(), stop_signal)
