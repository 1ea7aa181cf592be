"""Assemble a machine's Caddy configuration, which has one server for each port that it needs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.hosting.proxy import headers, logs, routing
from raftdjango.hosting.proxy.certificates import NODE_CERTIFICATE_TAG, challenge_routes, tls_app
from raftdjango.hosting.proxy.handlers import JSON, respond, route, subroute
from raftdjango.hosting.proxy.static_files import static_routes

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Proxy

BROWSER_IDLE_TIMEOUT = "5s"
"""A browser hangs if it reuses a connection to a machine that has since lost power."""
BALANCER_IDLE_TIMEOUT = "16m"
"""A load balancer or CDN must close an idle connection first. Cloudflare waits 15 minutes."""
HEADER_BYTES_MAX = 1 << 20
"""Caddy's default before 2.11.6. The peers and the probes must accept what a visitor may send."""


def caddy_config(proxy: Proxy, node: str) -> JSON:
    """Return the configuration of one machine's proxy."""
    return {
        # By default, the admin endpoint is a TCP port, to which every local user can connect.
        "admin": {"listen": f"unix/{proxy.admin_socket}", "config": {"persist": False}},
        "storage": {"module": "file_system", "root": str(proxy.proxy_state)},
        "logging": logs.logging_config(proxy),
        "apps": {"tls": tls_app(proxy, node), "http": {"servers": _servers(proxy, node)}},
    }


def _servers(proxy: Proxy, node: str) -> JSON:
    servers = {}
    if proxy.domains:
        servers["http"] = _server(proxy.http_port, _redirect_routes(proxy, node))
        servers["https"] = _server(
            proxy.https_port,
            [*headers.from_visitor(proxy), *_site_routes(proxy, node)],
            tls_connection_policies=[{"match": {"sni": proxy.domains}, "alpn": ["http/1.1"]}],
            idle_timeout=BALANCER_IDLE_TIMEOUT if proxy.trusted_networks else BROWSER_IDLE_TIMEOUT,
            **logs.server_options(proxy),
        )
    if proxy.balancer or not proxy.domains:
        servers["balancer"] = _server(
            proxy.port,
            [*_connection_routes(), *headers.from_balancer(proxy), *_site_routes(proxy, node)],
            **logs.server_options(proxy),
        )
    if proxy.forwarding:
        policy = {"certificate_selection": {"any_tag": [NODE_CERTIFICATE_TAG]}}
        servers["peers"] = _server(
            proxy.forwarding.port,
            routing.peer_routes(proxy, proxy.forwarding),
            tls_connection_policies=[policy],
        )
    return servers


def _server(port: int, routes: list[JSON], **options: Any) -> JSON:
    return {
        "listen": [f":{port}"],
        # Over HTTP/2, Caddy 2.6 ends an interrupted download normally, and Chromium saves the
        # truncated file although it is shorter than its Content-Length.
        "protocols": ["h1"],
        "automatic_https": {"disable": True},
        "read_header_timeout": "60s",
        "max_header_bytes": HEADER_BYTES_MAX,
        "idle_timeout": BALANCER_IDLE_TIMEOUT,
        "routes": routes,
        **options,
    }


def _connection_routes() -> list[JSON]:
    # Some clients offer to upgrade every unencrypted request to HTTP/2. uvicorn would then pass
    # the request to the application without its body.
    ignore_upgrade = {"handler": "headers", "request": {"delete": ["Upgrade"]}}
    # A reload closes idle connections, and a request that is sent at that moment fails. A browser
    # would send it again, but a load balancer may pass the failure on to the visitor.
    close = {"handler": "headers", "response": {"set": {"Connection": ["close"]}}}
    return [
        route(ignore_upgrade, when={"header": {"Upgrade": ["h2c"]}}),
        route(close, unless={"header": {"Upgrade": ["*"]}}),
    ]


def _redirect_routes(proxy: Proxy, node: str) -> list[JSON]:
    location = "https://{http.request.host}{http.request.uri}"
    return [
        *challenge_routes(proxy, node),
        *routing.status_routes(proxy, node),
        route(respond(308, headers={"Location": location}), when={"host": proxy.domains}),
        route(respond(404)),
    ]


def _site_routes(proxy: Proxy, node: str) -> list[JSON]:
    return [
        *logs.access_routes(proxy),
        *challenge_routes(proxy, node),
        *routing.status_routes(proxy, node),
        *_upload_limit_routes(proxy),
        routing.health_route(proxy),
        *static_routes(proxy),
        *routing.visitor_routes(proxy, node),
    ]


def _upload_limit_routes(proxy: Proxy) -> list[JSON]:
    limit = proxy.max_upload_mb * 1_000_000
    has_length = {"header": {"Content-Length": ["*"]}}
    is_too_long = {"expression": f"int({{http.request.header.Content-Length}}) > {limit}"}
    reject = respond(413, f"This site accepts uploads of up to {proxy.max_upload_mb} MB.")
    return [
        route(subroute(route(reject, when=is_too_long)), when=has_length),
        # This handler stops a body of unknown length when it reaches the limit.
        route({"handler": "request_body", "max_size": limit}),
    ]
