"""Choose the web server that gets a request, and answer health checks.

A visitor's request goes to the first of these that is available:

1. This machine's web server, if it passes its health check and no deploy is switching it.
2. A peer that can write. The peer never passes the request on again.
3. This machine's web server in any state. If it is stopped, the request waits in its socket.

During a cutover, the request first waits for the end of the hold. A machine that is in maintenance
skips choice 1, and sends the maintenance page instead of choice 3 (see `cutover.py`).

A request is sent only once, because the application may have acted on it even if no response
arrives. So each choice is made before anything is sent. In particular, a peer must answer an empty
probe first, because its last health check may be from just before it lost power.
"""

from __future__ import annotations

import base64
from typing import TYPE_CHECKING, Any

from raftdjango.formats.wire.certificate_names import (
    is_managed,
    read_certificates,
    split_certificates,
    to_der,
)
from raftdjango.hosting.proxy import cutover, headers
from raftdjango.hosting.proxy.handlers import (
    DISCONNECT,
    JSON,
    RERAISE,
    attempt,
    file_exists,
    header_values,
    respond,
    respond_with_json,
    reverse_proxy,
    route,
    set_variables,
    subroute,
)
from raftdjango.hosting.proxy.static_files import static_routes
from raftdjango.middleware.health import HEALTH_PATH, WRITABLE_PATH, MachineStatus

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Forwarding, Proxy

IDENTITY_PATH = "/raft/proxy"
PEER_PATH = "/raft/proxy/peer"
TOKEN_HEADER = "Proxy-Authorization"  # noqa: S105
"""Caddy neither logs this header nor passes it to the application."""
HEALTH_INTERVAL = "1s"
HEALTH_TIMEOUT = "4s"
"""This is longer than the web server waits for its raftnode, and shorter than a load balancer
typically waits for a health check."""
LOOPBACK = ["127.0.0.0/8", "::1/128"]
FAILED_HEALTH_CHECK = {"expression": "{http.error.message} == 'no upstreams available'"}
"""Matches the error that Caddy raises instead of sending a request to an unhealthy server."""


def status_routes(proxy: Proxy, node: str) -> list[JSON]:
    """Return the routes with which a deploy inspects the proxy."""
    peer_routes = [*_with_peer(proxy, node, respond(200)), route(respond(503))]
    return [
        route(respond(200, f"{proxy.name} {node}"), when={"path": [IDENTITY_PATH]}),
        route(
            subroute(*peer_routes), when={"path": [PEER_PATH], "remote_ip": {"ranges": LOOPBACK}}
        ),
        cutover.probe_route(proxy),
    ]


def health_route(proxy: Proxy) -> JSON:
    """Return the route that answers health checks, even while the web server is stopped."""
    # A machine that is being switched still takes care of its visitors. It stays in the load
    # balancer, which might need minutes to readmit it.
    in_service = respond_with_json(200, {"status": MachineStatus.OK})
    not_ready = respond_with_json(503, {"status": MachineStatus.NOT_READY})
    maintenance = {"status": MachineStatus.MAINTENANCE}
    in_maintenance = subroute(
        route(respond_with_json(200, maintenance), when={"path": [HEALTH_PATH]}),
        route(respond_with_json(503, maintenance)),
    )
    return route(
        subroute(
            route(in_service, when=cutover.is_holding(proxy)),
            route(in_maintenance, when=cutover.is_in_maintenance(proxy)),
            route(in_service, when=_is_switching(proxy)),
            route(attempt(_web_server(proxy, timeout=HEALTH_TIMEOUT), route(not_ready))),
        ),
        when={"path": [HEALTH_PATH, WRITABLE_PATH]},
    )


def visitor_routes(proxy: Proxy, node: str) -> list[JSON]:
    """Return the routes that send a request to this machine's web server or to a peer."""
    last_resort = _local_routes(proxy)
    if proxy.forwarding is None:
        return last_resort
    if_healthy = _web_server(proxy, health_checks={"active": _health_check(proxy, HEALTH_PATH, {})})
    forward = reverse_proxy(
        "{http.vars.peer}",
        transport=_peer_transport(proxy.forwarding, _response_timeout(proxy)),
        **headers.upstream_options(_credentials(proxy.forwarding)),
    )
    first_choice = route(
        attempt(if_healthy, route(RERAISE, unless=FAILED_HEALTH_CHECK)), unless=_is_switching(proxy)
    )
    # Caddy trusts a server until a check has failed. After a boot, visitors would therefore wait
    # in the socket for code that may have missed a deploy.
    is_up_to_date = file_exists(proxy.up_to_date_file)
    return [
        cutover.hold_route(proxy),
        route(subroute(first_choice), when=is_up_to_date, unless=cutover.is_in_maintenance(proxy)),
        *_with_peer(proxy, node, forward),
        *last_resort,
    ]


def peer_routes(proxy: Proxy, forwarding: Forwarding) -> list[JSON]:
    """Return the routes for the requests of other machines' proxies."""
    is_probe = {"path": [IDENTITY_PATH, WRITABLE_PATH]}
    return [
        route(DISCONNECT, unless={"header": {TOKEN_HEADER: forwarding.tokens}}),
        route(DISCONNECT, when=is_probe | _is_switching(proxy)),
        route(DISCONNECT, when=is_probe | cutover.is_in_maintenance(proxy)),
        route(respond(204), when={"path": [IDENTITY_PATH]}),
        *headers.from_peer(),
        # A peer that has missed a deploy does not have the files that the new pages refer to.
        *static_routes(proxy),
        *_local_routes(proxy),
    ]


def _local_routes(proxy: Proxy) -> list[JSON]:
    # A hold creates its marker before the maintenance marker, and deletes it afterwards. Checking
    # in this order never mistakes the beginning or the end of a hold for maintenance.
    in_maintenance = cutover.is_in_maintenance(proxy)
    closed = subroute(
        cutover.hold_route(proxy), route(cutover.maintenance_page(), when=in_maintenance)
    )
    return [route(closed, when=in_maintenance), route(_web_server(proxy))]


def _with_peer(proxy: Proxy, node: str, handler: JSON) -> list[JSON]:
    """Return routes that run `handler` if a peer can take visitors, and do nothing otherwise."""
    forwarding = proxy.forwarding
    if forwarding is None:
        return []
    addresses = [f"{host}:{forwarding.port}" for host in proxy.peers_of(node)]
    credentials = _credentials(forwarding)
    choose = set_variables(peer="{http.reverse_proxy.upstream.hostport}")
    probe = reverse_proxy(
        *addresses,
        transport=_peer_transport(forwarding, HEALTH_TIMEOUT) | {"keep_alive": {"enabled": True}},
        # With the method GET, Caddy leaves the visitor's body unread.
        rewrite={"method": "GET", "uri": f"{IDENTITY_PATH}?"},
        headers={
            "request": {
                "set": header_values(credentials),
                "delete": ["Connection", "Upgrade", "Expect"],
            }
        },
        health_checks={
            "active": _health_check(proxy, WRITABLE_PATH, credentials),
            # Exclude a peer that has failed a probe, so that the retry goes to another peer.
            "passive": {"fail_duration": HEALTH_INTERVAL},
        },
        load_balancing={"retries": len(addresses) - 1},
        handle_response=[{"routes": [route(choose, handler)]}],
    )
    return [route(attempt(probe, route(RERAISE, when={"vars": {"peer": addresses}})))]


def _web_server(proxy: Proxy, timeout: str = "", **options: Any) -> JSON:
    return reverse_proxy(
        f"unix/{proxy.web_socket}",
        transport={"response_header_timeout": timeout or _response_timeout(proxy)},
        **headers.upstream_options(),
        **options,
    )


def _response_timeout(proxy: Proxy) -> str:
    # A request may have to wait until a stopping web server has finished its last request.
    return f"{2 * proxy.request_timeout_s}s"


def _peer_transport(forwarding: Forwarding, timeout: str) -> JSON:
    return {
        "tls": {**_trusted_authorities(forwarding), "handshake_timeout": timeout},
        "response_header_timeout": timeout,
    }


def _trusted_authorities(forwarding: Forwarding) -> JSON:
    from raftdjango.formats.wire.authority import authority_certificates

    pool = split_certificates(authority_certificates(forwarding.secrets))
    if not forwarding.cert_file:
        # A file that a deploy has written may list the authority of a secret that was revoked.
        pool += [item for item in read_certificates(forwarding.ca_file) if not is_managed(item)]
    elif not forwarding.ca_file:
        return {}  # Caddy uses the system's authorities only if it is given no others.
    return {
        "root_ca_pool": [base64.b64encode(to_der(item)).decode() for item in pool],
        "root_ca_pem_files": [forwarding.ca_file] if forwarding.cert_file else [],
    }


def _credentials(forwarding: Forwarding) -> dict[str, str]:
    return {TOKEN_HEADER: forwarding.tokens[0]}


def _health_check(proxy: Proxy, path: str, credentials: dict[str, str]) -> JSON:
    # The request must get past Django's host check and HTTPS redirect, if those come first.
    request_headers = {"Host": proxy.allowed_host, "X-Forwarded-Proto": "https", **credentials}
    return {
        "uri": path,
        "headers": header_values(request_headers),
        "interval": HEALTH_INTERVAL,
        "timeout": HEALTH_TIMEOUT,
        "expect_status": 200,
    }


def _is_switching(proxy: Proxy) -> JSON:
    return file_exists(proxy.switching_file)
