"""Decide whether a container that serves no visitors passes its health check.

Platforms don't only route around a container that fails the check. Render restarts it, and offers
no shell in it, so the operator could neither finish a restore nor follow our advice. Kubernetes
replaces all such pods at once during a rollout, even if the migration that they wait for then
fails. A container therefore shows the maintenance page and passes, if both of these hold:

* It is *in charge*, so a failure would not bring back a better container. `coordinator.py` decides
  that. A new image that cannot run is not in charge, because its failure stops the update.
* No other container might serve, either on this volume or on another node.
"""

from __future__ import annotations

import math
import socket
import sys
from typing import TYPE_CHECKING

from raftdjango.conf import get_settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.on_demand_files import FileLock, is_locked
from raftdjango.hosting.container.supervisor import Service

if TYPE_CHECKING:
    from raftdjango.hosting.container.machine import Machine

SERVICE = "the maintenance page"
BACKLOG = 2048
SETTLE_S = 3.0
"""The nodes pause one after another, and their reports take a moment to arrive."""


def listen(port: int) -> socket.socket:
    """Open the port that the web server and the maintenance page take turns to use."""
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    return socket.create_server(("", port), family=family, backlog=BACKLOG, dualstack_ipv6=has_ipv6)


def service(listener: socket.socket) -> Service:
    """Return a server that needs neither the project's code nor its data."""
    command = [sys.executable, "-m", "raftdjango.hosting.container.maintenance_server"]
    return Service(command, stop_timeout_s=5, listener=listener)


class Rivals:
    """Finds out whether another container might serve this container's visitors."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self._guest_file = get_settings().data_dir / layout.GUEST_LOCK
        self._guest_lock: FileLock | None = None
        self._peer_since = math.inf

    def watch_peers(self, *, is_serving: bool) -> None:
        """Ask the raftnode about the other nodes. This may block, so it needs its own thread."""
        if not is_serving and self._may_have_serving_peer():
            self._peer_since = min(self._peer_since, self._machine.monotonic())
        else:
            self._peer_since = math.inf

    def _may_have_serving_peer(self) -> bool:
        status = self._machine.status()
        # A node that is cut off cannot tell what the others do.
        return status.get("read_only", True) or status.get("has_serving_peer", False)

    def announce(self, *, is_serving_as_guest: bool) -> None:
        """Tell the container that runs this volume's raftnode whether this one serves."""
        if is_serving_as_guest:
            self._guest_lock = self._guest_lock or FileLock.try_acquire(self._guest_file)
        elif self._guest_lock:
            self._guest_lock.release()
            self._guest_lock = None

    def might_serve(self, *, is_guest: bool) -> bool:
        """`is_guest` is whether an earlier container runs this volume's raftnode."""
        has_peer = self._machine.monotonic() - self._peer_since >= SETTLE_S
        return is_guest or has_peer or is_locked(self._guest_file)
