"""Determine who sent a request that arrived through the proxy.

The proxy always overwrites `X-Raftdjango-Remote` with the address that connected to it. If that
address belongs to a load balancer, the last item of `X-Forwarded-For` is the address that connected
to the balancer, and so on. The first address that is not a balancer's is the visitor's. Any items
further to the left came from the visitor, and may be forged.

A container without `BALANCER` knows only that its proxy has a private address. Visitors may have
such addresses too, so that proxy is trusted for only one item: the address that it has seen.

A CDN is trusted for only one item, because its other customers can send requests from its networks.

Some load balancers instead overwrite a header of their own with the visitor's address. That header
takes precedence, but only if `CLIENT_IP_HEADERS` lists it for the address that has connected.
"""

from __future__ import annotations

import re
import select
import socket
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import TYPE_CHECKING

from django.http.request import split_domain_port

from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.settings.deploy import deploy_settings
from raftdjango.settings.proxy import PRIVATE_NETWORKS

if TYPE_CHECKING:
    from collections.abc import Callable

LOCAL_ADDRESS = "127.0.0.1"
"""The address of a client that connects to the Unix socket directly, such as a deploy."""
ADDRESS_AND_PORT = re.compile(r"\[(?P<ipv6>.*)\](?::\d+)?|(?P<ipv4>[\d.]+):\d+")


class Balancers:
    """The networks that may report a visitor's address."""

    def __init__(self) -> None:
        deploy = deploy_settings()
        self._networks = [ip_network(text, strict=False) for text in deploy.balancer or ()]
        self._first_hop_networks = self._networks
        if deploy.container and deploy.balancer is None:
            self._first_hop_networks = [ip_network(text) for text in PRIVATE_NETWORKS]
        self._cdn_networks = [ip_network(text, strict=False) for text in deploy.cdn]
        self._header_networks = [
            (name.lower(), ip_network(text, strict=False))
            for name, networks in deploy.client_ip_headers.items()
            for text in networks
        ]

    def visitor_address(self, remote: str, header: Callable[[str], str]) -> str:
        """Return the visitor's IP address. `remote` is the address that has connected.

        `header` returns the value of the request's header with the given lowercase name.
        """
        for name, network in self._header_networks:
            sender = _parse_address(remote)
            if sender and sender in network and (address := _parse_address(header(name).strip())):
                return str(address)
        return self._last_untrusted_hop(remote, header("x-forwarded-for"))

    def _last_untrusted_hop(self, remote: str, forwarded_for: str) -> str:
        visitor = LOCAL_ADDRESS
        has_passed_cdn = False
        trusted = self._first_hop_networks
        for hop in (remote, *reversed(forwarded_for.split(","))):
            address = _parse_address(hop.strip())
            if address is None:
                break
            visitor = str(address)
            if has_passed_cdn:
                break
            has_passed_cdn = any(address in network for network in self._cdn_networks)
            if not has_passed_cdn and not any(address in network for network in trusted):
                break
            trusted = self._networks
        return visitor


def remote_address(peer: str, header: str) -> str:
    """Return the address that connected to the machine. `peer` is the other end of the socket.

    Only the proxy can reach a Unix socket. In a container, anyone may have sent the header.
    """
    return peer if _parse_address(peer) else header


@lru_cache(maxsize=64)  # Most requests come from the same few proxies.
def _parse_address(text: str) -> IPv4Address | IPv6Address | None:
    if match := ADDRESS_AND_PORT.fullmatch(text):
        text = match["ipv4"] or match["ipv6"]
    try:
        # An IPv6 zone may contain any text, and is meaningless on other machines.
        address = ip_address(text.partition("%")[0])
    except ValueError:
        return None
    if isinstance(address, IPv6Address) and address.ipv4_mapped:
        return address.ipv4_mapped
    return address


def is_https(forwarded_proto: str) -> bool:
    """Return whether `X-Forwarded-Proto` says that the visitor's connection is encrypted."""
    return forwarded_proto.partition(",")[0].strip().lower() in {"https", "wss"}


def server_address(host: str, *, is_secure: bool) -> tuple[str, int]:
    """Return the name and port to which the visitor connected, given the `Host` header."""
    name, port = split_domain_port(host)
    if not 1 <= len(port) <= 5:
        port = "443" if is_secure else "80"
    return name or "localhost", int(port)


def has_left(connection: socket.socket) -> bool:
    """Return whether the proxy has closed a connection, even if its request is still readable."""
    poll = select.poll()
    # Over TCP, a closed connection looks half-closed until something is sent on it.
    is_tcp = connection.family != socket.AF_UNIX
    poll.register(connection, getattr(select, "POLLRDHUP", 0) if is_tcp else select.POLLHUP)
    return bool(poll.poll(0))


def is_abandoned(connection: socket.socket) -> bool:
    """Return whether a new connection is closed, and has either a safe request or no request.

    Nobody would receive the response to a safe request. Any other request must still run, because
    its sender may not wait for the response, as is common with webhooks.
    """
    if not has_left(connection):
        return False
    try:
        start = connection.recv(len(b"OPTIONS "), socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError:
        return True
    return not start or start.partition(b" ")[0].decode("latin-1") in SAFE_METHODS
