"""Read the proxy's configuration, and adapt it to a machine's certificates and its Caddy."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

STREAMING_HEADER = "X-Raftdjango-Streaming"
"""Is "yes" if all proxies that a request has passed through report an interrupted response."""
HOLD_PATH = "/raft/proxy/hold"
CHOSEN_PEER = [{"dial": "{http.vars.peer}"}]


def ports(text: str | None) -> dict[str, int]:
    """Return the port of each server: "http", "https", "balancer" and "peers", if they exist."""
    return {server: port for server, (_, port) in addresses(text).items()}


def addresses(text: str | None) -> dict[str, tuple[str, int]]:
    """Return the host and the port of each server. An empty host means all addresses."""
    result = {}
    for name, server in _apps(text).get("http", {}).get("servers", {}).items():
        host, _, port = server["listen"][0].rpartition(":")
        result[name] = (host, int(port))
    return result


def domains(text: str | None) -> list[str]:
    """Return the domains for which the proxy requests and renews certificates."""
    return list(_apps(text).get("tls", {}).get("certificates", {}).get("automate", []))


def restrict(text: str, kept_domains: Sequence[str], *, serve_https: bool) -> str:
    """Return a configuration that has only the given domains, and perhaps not port 443."""
    if not domains(text) or (serve_https and list(kept_domains) == domains(text)):
        return text
    config = json.loads(text)
    certificates = config["apps"]["tls"]["certificates"]
    del certificates["automate"]
    if kept_domains:
        certificates["automate"] = list(kept_domains)
    if not serve_https:
        del config["apps"]["http"]["servers"]["https"]
    return json.dumps(config, indent=2) + "\n"


def hold_time(text: str) -> int | None:
    """Return how many seconds a configuration holds a request, or None if it cannot hold any."""
    for options in _hold_options(_apps(text)):
        return int(options["try_duration"].removesuffix("s"))
    return None


def with_hold_time(text: str, hold_s: int) -> str:
    """Return a configuration that holds a request for up to `hold_s` seconds during a cutover."""
    apps = _apps(text)
    for options in _hold_options(apps):
        options["try_duration"] = f"{hold_s}s"
    if apps == _apps(text):
        return text
    return json.dumps(json.loads(text) | {"apps": apps}, indent=2) + "\n"


def _hold_options(apps: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for handler in _objects_in(apps):
        if handler.get("rewrite", {}).get("uri") == f"{HOLD_PATH}?":
            yield handler["load_balancing"]


def is_for_current_caddy(text: str | None) -> bool:
    """Return whether a configuration is a result of `for_current_caddy()`."""
    return STREAMING_HEADER in (text or "")


def for_current_caddy(text: str) -> str:
    """Return a configuration without the precautions that Caddy 2.6 needs.

    A peer may still run 2.6, for example during a deploy or after a failed download. That does not
    affect HTTP/2, because the proxies use HTTP/1.1 among themselves. But the peer's web server must
    keep buffering downloads. A forwarded request therefore only has the value "requested" in
    `STREAMING_HEADER`, and only a current peer changes that value to "yes".
    """
    if is_for_current_caddy(text):
        return text
    config = json.loads(text)
    servers = config["apps"]["http"]["servers"]
    for name, server in servers.items():
        server["routes"].insert(0, _streaming_route(name))
    for handler in _objects_in(servers):
        if handler.get("upstreams") == CHOSEN_PEER:
            handler["headers"]["request"]["set"][STREAMING_HEADER] = ["{http.vars.streaming}"]
    if https := servers.get("https"):
        https["protocols"] = ["h1", "h2"]
        for policy in https["tls_connection_policies"]:
            policy["alpn"] = ["h2", "http/1.1"]
    return json.dumps(config, indent=2) + "\n"


def _streaming_route(server: str) -> dict[str, Any]:
    # HTTP/1.0 cannot report an interruption, and a load balancer may hide it from the visitor.
    conditions = {
        "https": {"protocol": "http/1.1+"},
        "peers": {"header": {STREAMING_HEADER: ["requested"]}},
    }
    if server not in conditions:
        return {"handle": [{"handler": "headers", "request": {"delete": [STREAMING_HEADER]}}]}
    return {
        "match": [conditions[server]],
        "handle": [
            {"handler": "headers", "request": {"set": {STREAMING_HEADER: ["yes"]}}},
            {"handler": "vars", "streaming": "requested"},
        ],
    }


def _apps(text: str | None) -> dict[str, Any]:
    try:
        return dict(json.loads(text or "")["apps"])
    except (ValueError, KeyError, TypeError):
        # The file is missing, or has been edited by hand. The deploy replaces it in either case.
        return {}


def certificate_files(text: str | None) -> list[str]:
    """Return the paths of the node's certificate and of the authorities that it trusts."""
    paths: set[str] = set()
    for item in _objects_in(_apps(text)):
        paths.update(item.get("root_ca_pem_files", []))
        paths.update(pair["certificate"] for pair in item.get("load_files", []))
    return sorted(paths)


def _objects_in(value: Any) -> Iterator[dict[str, Any]]:
    if isinstance(value, dict):
        yield value
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _objects_in(item)
