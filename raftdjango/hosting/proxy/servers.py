"""Assemble a machine's Caddy configuration, which has one server for each port that it needs."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from raftdjango.hosting.proxy import headers, logs, routing
from raftdjango.hosting.proxy.handlers import JSON, attempt, respond, reverse_proxy, route, subroute
from raftdjango.hosting.proxy.static_files import static_routes

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Forwarding, Proxy

BROWSER_IDLE_TIMEOUT = "5s"
"""A browser hangs if it reuses a connection to a machine that has since lost power."""
BALANCER_IDLE_TIMEOUT = "16m"
"""A load balancer or CDN must close an idle connection first. Cloudflare waits 15 minutes."""
HEADER_BYTES_MAX = 1 << 20
"""Caddy's default before 2.11.6. The peers and the probes must accept what a visitor may send."""

CHALLENGE_PATH = "/.well-known/acme-challenge/*"
FORWARDED_CHALLENGE_HEADER = "X-Raftdjango-Challenge"
CHALLENGE_TIMEOUT = "2s"
"""How long to wait for a peer. The certificate authority must still be waiting after two such
timeouts, because a cluster of five machines can lose two."""
NODE_CERTIFICATE_TAG = "node"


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


def tls_app(proxy: Proxy, node: str) -> JSON:
    """Return the configuration of the domains' certificates and of the node's certificate.

    The certificate authority sends its challenge to any address of the domain, but only the machine
    that has ordered the certificate can answer. Caddy answers its own challenges before it looks at
    the routes. The routes offer every other challenge to each peer in turn.
    """
    app: JSON = {"certificates": {}}
    if proxy.forwarding:
        app["certificates"] |= _node_certificate(proxy.forwarding, proxy.hosts[node])
    if proxy.domains:
        # A TLS-ALPN challenge is part of the handshake, so it cannot be forwarded to a peer.
        challenges = {"http": {"alternate_port": proxy.http_port}, "tls-alpn": {"disabled": True}}
        issuer = {"module": "acme", "ca": proxy.acme_url, "challenges": challenges}
        app["automation"] = {"policies": [{"issuers": [issuer]}]}
        app["certificates"]["automate"] = proxy.domains
    return app


def _node_certificate(forwarding: Forwarding, host: str) -> JSON:
    tags = {"tags": [NODE_CERTIFICATE_TAG]}
    if forwarding.cert_file:
        files = {"certificate": forwarding.cert_file, "key": forwarding.key_file}
        return {"load_files": [files | tags]}
    from raftdjango.formats.wire.authority import node_key_pair

    return {"load_pem": [node_key_pair(forwarding.secrets[0], host.strip("[]"))._asdict() | tags]}


def challenge_routes(proxy: Proxy, node: str) -> list[JSON]:
    """Return the routes for the ACME challenges that this machine cannot answer itself."""
    if not proxy.domains:
        return []
    routes = [
        route(respond(404), when={"header": {FORWARDED_CHALLENGE_HEADER: ["*"]}}),
        *(route(attempt(_ask(f"{host}:{proxy.http_port}"))) for host in proxy.peers_of(node)),
        route(respond(404)),
    ]
    return [route(subroute(*routes), when={"method": ["GET"], "path": [CHALLENGE_PATH]})]


def _ask(address: str) -> JSON:
    """Return a handler that responds with a peer's answer to a challenge, or fails."""
    return reverse_proxy(
        address,
        transport={"dial_timeout": CHALLENGE_TIMEOUT, "response_header_timeout": CHALLENGE_TIMEOUT},
        headers={
            "request": {
                "set": {FORWARDED_CHALLENGE_HEADER: ["forwarded"]},
                "delete": ["Authorization", "Cookie"],
            }
        },
        handle_response=[
            {"match": {"status_code": [3, 4, 5]}, "routes": [route({"handler": "error"})]}
        ],
    )
