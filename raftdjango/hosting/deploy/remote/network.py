"""Find out where a domain or an address leads. The developer's computer runs this code too."""

from __future__ import annotations

import errno
import http.client
import socket
from contextlib import closing, suppress
from typing import TYPE_CHECKING, TypedDict

from .probes import CONNECT_TIMEOUT_S, PROXY_PATH

if TYPE_CHECKING:
    from .site import Site

_NO_ROUTE_ERRORS = {errno.ENETUNREACH, errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT}


class Contact(TypedDict):
    """The result of connecting to an address."""

    error: str | None
    has_route: bool
    """False if the caller cannot use this kind of address, for example because it has no IPv6."""
    identity: str
    """The response to a request for `PROXY_PATH`."""


def resolve(site: Site, domain: str) -> list[str]:
    """Return a domain's IPv4 and IPv6 addresses."""
    addresses: set[str] = set()
    for family in (socket.AF_INET, socket.AF_INET6):
        with suppress(OSError):
            results = socket.getaddrinfo(domain, None, family, socket.SOCK_STREAM)
            # macOS returns IPv4 addresses in IPv6 notation if there is no AAAA record.
            addresses.update(str(result[4][0]).removeprefix("::ffff:") for result in results)
    return sorted(addresses)


def contact(site: Site, address: str, port: int, domain: str = "") -> Contact:
    """Connect to a port. If a domain is given, also ask over HTTP which machine has answered."""
    connection = http.client.HTTPConnection(address, port, timeout=CONNECT_TIMEOUT_S)
    with closing(connection):
        try:
            connection.connect()
        except OSError as error:
            # macOS reports the lack of IPv6 as an unreachable host.
            lacks_ipv6 = ":" in address and error.errno == errno.EHOSTUNREACH
            has_route = error.errno not in _NO_ROUTE_ERRORS and not lacks_ipv6
            return {"error": error.strerror or str(error), "has_route": has_route, "identity": ""}
        identity = ""
        if domain:
            with suppress(OSError, http.client.HTTPException):
                connection.request("GET", PROXY_PATH, headers={"Host": domain})
                with connection.getresponse() as response:
                    identity = response.read(200).decode(errors="replace").strip()
        return {"error": None, "has_route": True, "identity": identity}
