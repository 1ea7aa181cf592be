"""Let a temporary second Caddy serve the visitors while the proxy restarts or reloads.

Caddy listens with SO_REUSEPORT, so two processes can share a port. That alone is not enough: when
Caddy 2.11 stops or reloads, it closes each connection whose request it has not read yet. A process
must therefore get no new connections for a while before it stops.

Linux numbers the sockets of a port in the order of their creation, and moves the last socket into
the position of a socket that closes. A BPF program chooses the position that gets a new connection.
If that position is vacant, Linux chooses any socket, so the program can never block a port.

    step                       sockets, with an asterisk where new connections go
    start the standby          proxy*   standby
    hand over, and wait        proxy    standby*
    restart: stop, and start   standby* proxy         reload:  proxy   standby*
    hand back, and wait        standby  proxy*                 proxy*  standby
    stop the standby           proxy*
"""

from __future__ import annotations

import ctypes
import json
import os
import pwd
import socket
import struct
import time
from typing import TYPE_CHECKING, Self

from . import durable, proxy_config, services
from .system import StepFailed, progress, read_text, run, try_run

if TYPE_CHECKING:
    from .site import Site

FIRST = 0
SECOND = 1
REQUEST_ARRIVAL_S = 2
"""The time in which a client that has connected completes its handshake and sends its request."""
SO_ATTACH_REUSEPORT_CBPF = 51
BPF_RETURN_CONSTANT = 0x06
UNIT_OVERRIDES = """
[Service]
# Stopping this unit must not delete the proxy's runtime directory.
RuntimeDirectory=
# The standby must not remain for long if the deploy is killed.
Restart=no
RuntimeMaxSec=600
"""


class Standby:
    """Takes the running proxy's new connections from the start of a `with` block."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._addresses: list[tuple[str, int]] = []

    def __enter__(self) -> Self:
        self._remove_if_unneeded()
        if services.is_active(self._site.proxy_unit):
            try:
                self._start()
            except (StepFailed, OSError) as error:
                # The deploy continues, because it may be the repair for a broken proxy.
                progress(f"The standby proxy did not start, so some requests may fail. {error}")
                self._remove()
        else:
            remaining_config = read_text(self._site.standby_file)
            self._addresses = list(proxy_config.addresses(remaining_config).values())
        return self

    def __exit__(self, *exception: object) -> None:
        self._remove_if_unneeded()

    def _remove_if_unneeded(self) -> None:
        # If the proxy has failed to start, the standby serves until a rollback has started it.
        if self._site.standby_unit_file.exists() and services.is_active(self._site.proxy_unit):
            self._remove()

    def steer(self, position: int) -> None:
        """Send all new connections to the sockets in the given position."""
        try:
            for address in self._addresses:
                _steer(self._site, address, position)
        except OSError as error:
            progress(f"New connections cannot be steered, so some requests may fail: {error}")

    def hand_over(self, position: int) -> None:
        """Steer the new connections, and wait until the other process can be stopped."""
        if self._addresses:
            self.steer(position)
            time.sleep(REQUEST_ARRIVAL_S)

    def _start(self) -> None:
        site = self._site
        config = _config(site)
        self._addresses = list(proxy_config.addresses(config).values())
        if not self._addresses:
            return
        unit = services.installed_unit(site.proxy_unit)
        unit = unit.replace(str(site.proxy_file), str(site.standby_file)) + UNIT_OVERRIDES
        durable.write_text(site.standby_unit_file, unit)
        durable.write_text(site.standby_file, config, mode=0o640, group_of=site.name)
        run(["systemctl", "daemon-reload"])
        # Without this setting, Linux resets the connections that wait in a socket when it closes.
        try_run(["sh", "-c", "echo 1 > /proc/sys/net/ipv4/tcp_migrate_req"])
        self.steer(FIRST)  # Caddy may open its ports before it has loaded its certificates.
        run(["systemctl", "start", site.standby_unit_file.name])
        self.hand_over(SECOND)

    def _remove(self) -> None:
        site = self._site
        self._addresses = []
        try_run(["systemctl", "stop", site.standby_unit_file.name])
        try_run(["systemctl", "reset-failed", site.standby_unit_file.name])
        durable.remove(site.standby_file)
        durable.remove(site.standby_unit_file)


def _config(site: Site) -> str:
    """Return the installed configuration, without the ports and domains that are still new."""
    text = read_text(site.proxy_file) or ""
    addresses = proxy_config.addresses(text)
    if not addresses:
        raise StepFailed(f"{site.proxy_file} is missing or invalid.")
    certified = {path.stem for path in site.certificates.glob("*/*/*.crt")}
    domains = [domain for domain in proxy_config.domains(text) if domain in certified]
    config = json.loads(proxy_config.restrict(text, domains, serve_https=True))
    config["admin"] = {"disabled": True, "config": {"persist": False}}
    for server, address in addresses.items():
        if not _is_in_use(address):
            del config["apps"]["http"]["servers"][server]
    return json.dumps(config)


def _is_in_use(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(address)
        except OSError:
            return True
    return False


def _steer(site: Site, address: tuple[str, int], position: int) -> None:
    """Join a port's sockets for a moment, and attach a program that applies to all of them."""
    instruction = ctypes.create_string_buffer(
        struct.pack("HBBI", BPF_RETURN_CONSTANT, 0, 0, position)
    )
    program = struct.pack("HP", 1, ctypes.addressof(instruction))
    # To join Caddy's sockets, this socket needs the same owner, family and address.
    is_dual_stack = not address[0] and socket.has_dualstack_ipv6()
    with socket.socket(socket.AF_INET6 if is_dual_stack else socket.AF_INET) as member:
        os.fchown(member.fileno(), pwd.getpwnam(site.name).pw_uid, -1)
        if is_dual_stack:
            member.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        member.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        member.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        member.bind(address)
        member.listen()
        member.setsockopt(socket.SOL_SOCKET, SO_ATTACH_REUSEPORT_CBPF, program)
