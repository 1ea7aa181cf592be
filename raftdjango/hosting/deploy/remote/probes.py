"""Ask the machine's own raftnode, web server and proxy whether they are ready."""

from __future__ import annotations

import http.client
import json
import re
import socket
import ssl
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

from . import proxy_config, services
from .site import HTTP_PORT, HTTPS_PORT
from .system import read_text

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from pathlib import Path

    from .site import Site

CONNECT_TIMEOUT_S = 5
RESPONSE_TIMEOUT_S = 30
SOCKET_HEALTH_TIMEOUT_S = 5
"""The socket accepts connections even if the web server has crashed, so silence is common there."""
BODY_BYTES_MAX = 65536
WEB_HEALTH_PATH = "/raft/health?fallback"
"""This check needs no majority, so an operator can deploy to a site that has none."""
NODE_READY_PATH = "/raft/v1/health/ready"
NO_RESPONSE = "no response"
PROXY_PATH = "/raft/proxy"
PORT_COMMENT = "# raftctl deploy expects this server on port "
"""Installed units contain this text, so it must not be reworded."""

_rejected_tokens: set[str] = set()
"""These are not sent again, because the raftnode logs and limits failed logins."""


class Response(NamedTuple):
    """The status code, the beginning of the body, and the headers of an HTTP response."""

    status: int
    body: bytes
    headers: Sequence[tuple[str, str]] = ()

    def header_values(self, name: str) -> list[str]:
        """Return the values of all headers with the given name."""
        return [value for key, value in self.headers if key.lower() == name.lower()]

    def field(self, name: str) -> str:
        """Return a field of the JSON body, or the status code if there is no such field."""
        try:
            return str(json.loads(self.body)[name])
        except (ValueError, KeyError, TypeError):
            return f"HTTP {self.status}"


def address_of(url: str) -> tuple[str, int]:
    """Return the host and the port of a URL."""
    parts = urlsplit(url)
    return parts.hostname or "", parts.port or 0


def connection_error(url: str) -> str | None:
    """Return the reason why the URL's port accepts no connection, or None if it accepts one."""
    try:
        socket.create_connection(address_of(url), CONNECT_TIMEOUT_S).close()
    except OSError as error:
        return error.strerror or str(error)
    return None


def raftnode_problem(site: Site) -> str | None:
    """Return the reason why the raftnode is not ready, or None if it is ready."""
    response = _get(site.node_url, NODE_READY_PATH, {})
    if response is None:
        return NO_RESPONSE
    return None if response.status == http.client.OK else response.field("detail")


def is_raftnode_copying(site: Site) -> bool:
    """Return whether a snapshot is being created, transferred or installed for the raftnode."""
    response = _get(site.node_url, NODE_READY_PATH, {})
    return response is not None and response.field("copying") == str(True)


def raftnode_status(site: Site, group: str, token: str) -> dict[str, Any] | None:
    """Return the status of a database, or None if it cannot be obtained over HTTP."""
    # With LISTEN, the node's URL may lead through other machines, which must not see the token.
    if site.listen or token in _rejected_tokens or not re.fullmatch(r"[!-~]+", token):
        return None
    response = _get(site.node_url, f"/raft/v1/{group}/status", {"Authorization": f"Bearer {token}"})
    if response and response.status == http.client.UNAUTHORIZED:
        _rejected_tokens.add(token)
    if response is None or response.status != http.client.OK:
        return None
    try:
        return dict(json.loads(response.body))
    except ValueError:
        return None  # The status of a cluster with many replicas can exceed BODY_BYTES_MAX.


def web_status(site: Site) -> str:
    """Return the status that the web server's health URL reports, such as "ok" or "draining"."""
    response = get_page(site, WEB_HEALTH_PATH)
    return NO_RESPONSE if response is None else response.field("status")


def is_serving(site: Site) -> bool:
    """Return whether this machine's own web server would get visitors."""
    if site.maintenance_file.exists():
        return False
    if uses_proxy(site) and (
        site.switching_file.exists() or not services.is_active(site.proxy_unit)
    ):
        return False
    return web_status(site) in {"ok", "read_only"}


def uses_proxy(site: Site) -> bool:
    """Return whether the installed web server listens on the socket rather than on a port."""
    return site.socket_unit in services.installed_unit(site.web_unit)


def installed_web_port(site: Site) -> int:
    """Return the port of a web server without a proxy, even if the setting has changed since."""
    unit = services.installed_unit(site.web_unit)
    # A unit that was installed by hand has no comment.
    ports = re.findall(rf'(?:{PORT_COMMENT}|--bind "?0\.0\.0\.0:)(\d+)', unit)
    return int(ports[-1]) if ports else site.web_port


def get_page(
    site: Site,
    path: str,
    extra_headers: Mapping[str, str] | None = None,
    *,
    web_socket: Path | None = None,
) -> Response | None:
    """Request a page from the web server, bypassing the proxy. Return None if it is silent."""
    headers = {**site.check_headers, **(extra_headers or {})}
    if web_socket or uses_proxy(site):
        is_running = web_socket or services.is_active(site.web_unit)
        return (
            _get_from_socket(web_socket or site.web_socket, path, headers) if is_running else None
        )
    # A web server that is started with DEPLOY["WEB"] may listen on the node's address only.
    node_host = urlsplit(site.node_url).netloc.rpartition(":")[0]
    for host in ("127.0.0.1", node_host):
        if response := _get(f"http://{host}:{installed_web_port(site)}", path, headers):
            return response
    return None


def _get_from_socket(address: Path, path: str, extra_headers: Mapping[str, str]) -> Response | None:
    headers = {
        "X-Raftdjango-Remote": "127.0.0.1",
        "X-Forwarded-For": "127.0.0.1",
        "X-Forwarded-Proto": "https",
    }
    headers |= {name.title(): value for name, value in extra_headers.items()}
    with socket.socket(socket.AF_UNIX) as stream:
        stream.settimeout(
            SOCKET_HEALTH_TIMEOUT_S if path == WEB_HEALTH_PATH else RESPONSE_TIMEOUT_S
        )
        if stream.connect_ex(str(address)):
            return None
        return _request(stream, path, headers)


# -- The proxy -------------------------------------------------------------------------------------


def proxy_ports(site: Site) -> dict[str, int]:
    """Return the ports in the proxy's installed configuration, by the name of their server."""
    return proxy_config.ports(read_text(site.proxy_file))


def proxy_problem(site: Site) -> str | None:
    """Return the reason why the proxy is not ready, or None if it responds."""
    return _problem(_ask_proxy(site, PROXY_PATH))


def has_peer(site: Site) -> bool:
    """Return whether the proxy could pass visitors to another machine now."""
    return _problem(_ask_proxy(site, f"{PROXY_PATH}/peer")) is None


def visitor_problem(site: Site) -> str | None:
    """Return the reason why a request through the proxy fails, or None if all of them succeed."""
    for domain in proxy_config.domains(read_text(site.proxy_file)):
        url = f"https://127.0.0.1:{HTTPS_PORT}"
        if problem := _problem(_get(url, WEB_HEALTH_PATH, {"Host": domain})):
            return f"https://{domain}{WEB_HEALTH_PATH} reports: {problem}"
    if "balancer" in proxy_ports(site) and (problem := _problem(_ask_proxy(site, WEB_HEALTH_PATH))):
        return f"{WEB_HEALTH_PATH} reports: {problem}"
    return None


def _ask_proxy(site: Site, path: str) -> Response | None:
    port = proxy_ports(site).get("balancer", HTTP_PORT)
    return _get(f"http://127.0.0.1:{port}", path, site.check_headers)


def _problem(response: Response | None) -> str | None:
    if response is None:
        return NO_RESPONSE
    return None if response.status == http.client.OK else response.field("status")


# -- HTTP ------------------------------------------------------------------------------------------


def _get(url: str, path: str, headers: Mapping[str, str]) -> Response | None:
    try:
        stream = socket.create_connection(address_of(url), RESPONSE_TIMEOUT_S)
        if url.startswith("https:"):
            stream = _start_tls(stream, headers.get("Host", address_of(url)[0]))
    except OSError:
        return None
    return _request(stream, path, {"Host": urlsplit(url).netloc, **headers})


def _start_tls(stream: socket.socket, host: str) -> socket.socket:
    # The request goes to this machine, so there is nothing to verify. If the other nodes
    # reject the node's certificate, this node does not become ready.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(stream, server_hostname=host)


def _request(stream: socket.socket, path: str, headers: Mapping[str, str]) -> Response | None:
    connection = http.client.HTTPConnection("localhost")
    connection.sock = stream
    try:
        connection.request("GET", path, headers=headers)
        with connection.getresponse() as response:
            return Response(response.status, response.read(BODY_BYTES_MAX), response.getheaders())
    except (OSError, http.client.HTTPException):
        return None
    finally:
        connection.close()
