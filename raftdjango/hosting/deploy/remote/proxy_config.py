"""Read the proxy's configuration, and adapt it to a machine whose certificates are missing."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


def ports(text: str | None) -> dict[str, int]:
    """Return the port of each server: "http", "https", "balancer" and "peers", if they exist."""
    servers = _apps(text).get("http", {}).get("servers", {})
    return {name: int(server["listen"][0].rpartition(":")[2]) for name, server in servers.items()}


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


def _apps(text: str | None) -> dict[str, Any]:
    try:
        return dict(json.loads(text or "")["apps"])
    except (ValueError, KeyError, TypeError):
        # The file is missing, or has been edited by hand. The deploy replaces it in either case.
        return {}


def certificate_files(text: str | None) -> list[str]:
    """Return the paths of the node's certificate and of the authorities that it trusts."""
    return sorted(set(_find_certificate_files(_apps(text))))


def _find_certificate_files(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value.get("root_ca_pem_files", [])
        yield from (pair["certificate"] for pair in value.get("load_files", []))
        value = list(value.values())
    if isinstance(value, list):
        for item in value:
            yield from _find_certificate_files(item)
