"""Resolves the listen address and checks that other machines can reach it."""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from raftdjango.backends.node_client.peer_trust import is_loopback
from raftdjango.node.errors import StartupError

if TYPE_CHECKING:
    from raftdjango.conf import Settings


def addresses(host: str, port: int) -> list[tuple[Any, ...]]:
    """Return the results of `getaddrinfo` for listening, with loopback addresses last.

    /etc/hosts may list this machine twice: with 127.0.1.1, which the OS installer added, and with
    its real address.
    """
    address_infos = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
    return sorted(address_infos, key=lambda info: is_loopback(str(info[4][0])))


def check_address(settings: Settings) -> None:
    """Raise `StartupError` if the host name resolves to loopback even though peers are remote."""
    host, port = settings.listen_address
    if is_loopback(host):
        return
    loopback_address = _resolve_if_loopback(host)
    if loopback_address is None or _are_all_nodes_local(settings):
        return
    raise StartupError(
        f"{host} resolves to {loopback_address} on this machine (see /etc/hosts), so the other "
        f"nodes cannot reach it. Set RAFTDJANGO['LISTEN'] to \"0.0.0.0:{port}\" or to this "
        "machine's address on the cluster's network."
    )


def _are_all_nodes_local(settings: Settings) -> bool:
    hosts = [urlsplit(url).hostname or "" for url in settings.nodes.values()]
    return all(is_loopback(host) or _resolve_if_loopback(host) for host in hosts)


def _resolve_if_loopback(host: str) -> str | None:
    """Return the host's IP address if it resolves only to loopback addresses, or None otherwise."""
    try:
        address = str(addresses(host, 0)[0][4][0])
    except OSError:  # If this node's own host name cannot be resolved, `bind` reports the error.
        return None
    return address if is_loopback(address) else None
