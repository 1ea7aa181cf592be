"""Chooses how visitors reach each machine's proxy: directly, or through a load balancer."""

from __future__ import annotations

import ipaddress
import re
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from raftdjango.settings.arguments import reject, string_list

if TYPE_CHECKING:
    from raftdjango.settings.namespace import Namespace

DOMAIN_PATTERN = r"(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)+[a-z][a-z0-9-]{0,61}[a-z0-9]"
"""The names for which the proxy can request a certificate."""


def use_proxy(settings: Namespace, hosts: list[str], balancer: object, *, https: bool) -> None:
    """Set either `DEPLOY["DOMAINS"]` or `DEPLOY["BALANCER"]`."""
    deploy = settings["RAFTDJANGO"]["DEPLOY"]
    if "WEB" in deploy:
        raise ImproperlyConfigured(
            "DEPLOY['WEB'] starts your own web server, which runs without the proxy. Remove that "
            "key, or pass proxy=False to configure_production()."
        )
    if balancer is not None:
        deploy["BALANCER"] = _networks(balancer)
    elif https:
        for host in hosts:
            _check_can_get_certificate(host)
        deploy["DOMAINS"] = list(dict.fromkeys(hosts))
    else:
        deploy.setdefault("BALANCER", [])


def _networks(balancer: object) -> list[str]:
    networks = string_list("balancer", balancer)
    if not networks:
        reject("balancer")
    for network in networks:
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            reject("balancer")
    return networks


def _check_can_get_certificate(host: str) -> None:
    if host.startswith("."):
        raise ImproperlyConfigured(
            f"The proxy cannot obtain a certificate for the wildcard {host!r}. List each name in "
            "the argument 'domain', or pass the address of a load balancer that has the "
            'certificate, as in balancer="10.0.0.9".'
        )
    if not re.fullmatch(DOMAIN_PATTERN, host):
        raise ImproperlyConfigured(
            f"The proxy cannot obtain a certificate for {host!r}, which is not a public domain "
            "name. Pass such a name as 'domain', pass https=False to serve plain HTTP, or pass the "
            'address of a load balancer that terminates TLS, as in balancer="10.0.0.9".'
        )
