"""Resolves the address to listen on, and checks that other machines can reach it."""

from __future__ import annotations

import ipaddress
import socket
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftdjango.node.errors import StartupError

if TYPE_CHECKING:
    from raftdjango.conf import Settings


def is_loopback(host: str) -> bool:
    """Return whether `host` is "localhost" or a loopback address."""
    if host == "localhost":
        return True
    try:
        return ipaddress.ip_address(host.strip("[]")).is_loopback
    except ValueError:
        return False


def addresses(host: str, port: int) -> list[tuple[Any, ...]]:
    """Return the results of `getaddrinfo` for listening, with loopback addresses last.

    /etc/hosts may have two lines for this machine: the installer's 127.0.1.1, and the real one.
    """
    found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return sorted(found, key=lambda info: is_loopback(str(info[4][0])))


def check_address(settings: Settings) -> None:
    """Refuse a host name that resolves only to loopback, if some nodes are on other machines."""
    host, port = settings.listen_address
    behind_proxy = (
        not settings.listen and settings.url.startswith("https:") and not settings.serves_tls
    )
    if is_loopback(host) or behind_proxy or not (here := _only_loopback(host)):
        return
    others = [urlsplit(url).hostname or "" for url in settings.nodes.values()]
    if all(is_loopback(other) or _only_loopback(other) for other in others):
        return  # Every node is on this machine.
    raise StartupError(
        f"{host} is {here} on this machine (see /etc/hosts), where the other nodes cannot call it. "
        f"Set RAFTDJANGO['LISTEN'] to \"0.0.0.0:{port}\", or to this machine's own address in "
        "their network."
    )


def _only_loopback(host: str) -> str:
    """Return the address of a name that resolves only to loopback, or "" for any other name."""
    try:
        address = str(addresses(host, 0)[0][4][0])
    except OSError:  # If the unknown name is this node's own, `bind` reports it.
        return ""
    return address if is_loopback(address) else ""
