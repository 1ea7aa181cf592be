"""Obtain a certificate on each machine, without any storage that the machines share.

The certificate authority sends its challenge to any address of the domain, but only the machine
that has ordered the certificate can answer. Caddy answers its own challenges before it looks at
the routes. The routes offer every other challenge to each peer in turn.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftdjango.hosting.proxy.handlers import JSON, attempt, respond, reverse_proxy, route, subroute

if TYPE_CHECKING:
    from raftdjango.hosting.proxy.options import Forwarding, Proxy

CHALLENGE_PATH = "/.well-known/acme-challenge/*"
FORWARDED_CHALLENGE_HEADER = "X-Raftdjango-Challenge"
CHALLENGE_TIMEOUT = "2s"
"""How long to wait for a peer. The certificate authority must still be waiting after two such
timeouts, because a cluster of five machines can lose two."""
NODE_CERTIFICATE_TAG = "node"


def tls_app(proxy: Proxy, node: str) -> JSON:
    """Return the configuration of the domains' certificates and of the node's certificate."""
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
