"""Loopback ports that stay reserved while the process that uses them is down.

The ports are below 32768, so the kernel never assigns them as ephemeral ports. A port is reserved
by binding the UDP port of the same number, so tests in other processes see that it is taken.
"""

from __future__ import annotations

import os
import secrets
import socket

RESERVED_MAX = 100
"""The maximum number of reservations per process. Older reservations are released."""

_reserved: dict[int, int] = {}
"""The file descriptor of each reserved port, oldest first."""


def free_ports(count: int) -> list[int]:
    """Reserve `count` ports and return them."""
    return [free_base_port(0) for _ in range(count)]


def free_base_port(*offsets: int) -> int:
    """Reserve the ports at these offsets from one base port, and return the base port."""
    while True:
        base = 12_000 + secrets.randbelow(20_000 - max(offsets))
        if all(_reserve(base + offset) for offset in offsets):
            return base


def allow_udp(port: int) -> None:
    """Let a server with `SO_REUSEADDR` receive UDP on a port, which stays reserved."""
    with socket.socket(fileno=os.dup(_reserved[port])) as udp:
        udp.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Connect the socket to itself, so that it does not receive the server's datagrams.
        udp.connect(udp.getsockname())


def _reserve(port: int) -> bool:
    with socket.socket(type=socket.SOCK_DGRAM) as udp, socket.socket() as tcp:
        try:
            udp.bind(("127.0.0.1", port))
            tcp.bind(("127.0.0.1", port))
        except OSError:
            return False
        _reserved[port] = udp.detach()
    if len(_reserved) > RESERVED_MAX:
        os.close(_reserved.pop(next(iter(_reserved))))
    return True
