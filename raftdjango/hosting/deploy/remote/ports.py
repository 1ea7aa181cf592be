"""Check that the ports for visitors are free, and answer on them until the proxy runs."""

from __future__ import annotations

import errno
import socket
import threading
from contextlib import suppress
from typing import TYPE_CHECKING

from . import probes, proxy_config, services
from .system import StepFailed, read_text

if TYPE_CHECKING:
    from .site import Site

_FRONT_ADVICE = (
    "The proxy needs ports 80 and 443 for DEPLOY['DOMAINS']. To keep the other web server, let it "
    "handle HTTPS and forward to DEPLOY['PORT'], and replace DOMAINS with BALANCER=[\"127.0.0.1\"] "
    '(balancer=["127.0.0.1"] in configure_production()). Otherwise, stop and disable it.'
)
_ADVICE_BY_SERVER = {
    "http": _FRONT_ADVICE,
    "https": _FRONT_ADVICE,
    "balancer": "Set DEPLOY['PORT'] to a free port.",
    "peers": "Set DEPLOY['PROXY_PORT'] to a free port, and open it between the machines.",
}

_listeners: list[socket.socket] = []


def check_are_free(site: Site, ports: dict[str, int]) -> None:
    """Raise `StepFailed` if anything but this site uses one of the ports, given by server."""
    own_ports = _own_ports(site)
    other_sites = _ports_of_other_sites(site)
    for server, port in ports.items():
        if port in own_ports:
            continue
        advice = _ADVICE_BY_SERVER[server]
        if port in other_sites:
            raise StepFailed(f"The site {other_sites[port]!r} is using port {port}. {advice}")
        listener = _bind(port)
        if listener is None:
            raise StepFailed(f"Another program is using port {port}. {advice}")
        listener.close()


def _own_ports(site: Site) -> set[int]:
    ports: set[int] = set()
    # A deploy that was killed may have left only the standby running.
    if services.is_active(site.proxy_unit) or site.standby_unit_file.exists():
        ports.update(probes.proxy_ports(site).values())
    if services.installed_unit(site.web_unit) and not probes.uses_proxy(site):
        ports.add(probes.installed_web_port(site))
    return ports


def _ports_of_other_sites(site: Site) -> dict[int, str]:
    """Return the sites by port, including those whose proxy is not running at the moment."""
    sites = {}
    for path in site.proxy_file.parent.glob("*.proxy.json"):
        name = path.name.removesuffix(".proxy.json")
        if name != site.name and services.is_enabled(f"{name}-proxy.service"):
            sites.update(dict.fromkeys(proxy_config.ports(read_text(path)).values(), name))
    return sites


def _bind(port: int) -> socket.socket | None:
    """Listen on all addresses, as the proxy does. Return None if the port is in use."""
    try:
        if socket.has_dualstack_ipv6():
            return socket.create_server(("", port), family=socket.AF_INET6, dualstack_ipv6=True)
        return socket.create_server(("", port))
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            return None
        raise


def start_listening(site: Site, port: int) -> None:
    """Identify this machine on a port as its proxy would, unless the proxy has the port."""
    if port not in _own_ports(site) and (listener := _bind(port)):
        _listeners.append(listener)
        threading.Thread(target=_accept, args=(site, listener), daemon=True).start()


def stop_listening(site: Site) -> None:
    """Release the ports that `start_listening()` has opened."""
    while _listeners:
        with _listeners.pop() as listener:
            # Closing alone would not release the port while a thread waits in `accept()`.
            listener.shutdown(socket.SHUT_RDWR)


def _accept(site: Site, listener: socket.socket) -> None:
    with suppress(OSError):
        while True:
            connection = listener.accept()[0]
            threading.Thread(target=_answer, args=(site, connection), daemon=True).start()


def _answer(site: Site, connection: socket.socket) -> None:
    with connection, suppress(OSError):
        connection.settimeout(probes.CONNECT_TIMEOUT_S)
        if connection.recv(4096).startswith(f"GET {probes.PROXY_PATH} ".encode()):
            connection.sendall(f"HTTP/1.0 200 OK\r\n\r\n{site.name} {site.node}".encode())
