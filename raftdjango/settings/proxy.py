"""Chooses how visitors reach each machine's proxy: directly, or through a load balancer or CDN."""

from __future__ import annotations

import ipaddress
import os
import re
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured

from raftdjango.settings.arguments import reject, string_list

if TYPE_CHECKING:
    from raftdjango.settings.namespace import Namespace

DOMAIN_PATTERN = r"(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)+[a-z][a-z0-9-]{0,61}[a-z0-9]"
"""The names for which the proxy can request a certificate."""
CLOUDFLARE_NETWORKS = (
    "103.21.244.0/22",
    "103.22.200.0/22",
    "103.31.4.0/22",
    "104.16.0.0/13",
    "104.24.0.0/14",
    "108.162.192.0/18",
    "131.0.72.0/22",
    "141.101.64.0/18",
    "162.158.0.0/15",
    "172.64.0.0/13",
    "173.245.48.0/20",
    "188.114.96.0/20",
    "190.93.240.0/20",
    "197.234.240.0/22",
    "198.41.128.0/17",
    "2400:cb00::/32",
    "2405:8100::/32",
    "2405:b500::/32",
    "2606:4700::/32",
    "2803:f800::/32",
    "2a06:98c0::/29",
    "2c0f:f248::/32",
)
"""Cloudflare publishes this list at https://www.cloudflare.com/ips/."""
PRIVATE_NETWORKS = (
    "10.0.0.0/8",
    "100.64.0.0/10",
    "127.0.0.0/8",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "::1/128",
    "fc00::/7",
)
"""The networks from which a container's proxy connects, unless `BALANCER` says otherwise."""


def use_proxy(settings: Namespace, hosts: list[str], balancer: object, *, https: bool) -> None:
    """Set either `DEPLOY["DOMAINS"]` or `DEPLOY["BALANCER"]`."""
    deploy = settings["RAFTDJANGO"]["DEPLOY"]
    if "WEB" in deploy:
        raise ImproperlyConfigured(
            "DEPLOY['WEB'] starts your own web server, which runs without the proxy. Remove that "
            "key, or pass proxy=False to configure_production()."
        )
    if balancer is not None:
        deploy["BALANCER"] = parse_networks("balancer", balancer)
    elif https:
        for host in hosts:
            _check_can_get_certificate(host)
        deploy["DOMAINS"] = list(dict.fromkeys(hosts))
    else:
        deploy.setdefault("BALANCER", [])


def use_cdn(settings: Namespace, cdn: object) -> None:
    """Set `DEPLOY["CDN"]`, if the site has a CDN."""
    if cdn is None:
        return
    deploy = settings["RAFTDJANGO"]["DEPLOY"]
    deploy["CDN"] = parse_networks("cdn", CLOUDFLARE_NETWORKS if cdn == "cloudflare" else cdn)
    has_implied_proxy = deploy.get("CONTAINER") and "BALANCER" not in deploy
    if not (deploy.get("DOMAINS") or deploy.get("BALANCER") or has_implied_proxy):
        raise ImproperlyConfigured(
            "The argument 'cdn' has no effect, because the site has neither a proxy that serves "
            "HTTPS nor a load balancer. Remove 'cdn', or remove https=False and proxy=False."
        )


def use_platform_proxy(settings: Namespace) -> None:
    """Trust the proxies of the hosting platform that runs this container, if it is recognized.

    These platforms end `X-Forwarded-For` with a public address of their own.
    docs/internals/hosting.md lists the sources.
    """
    deploy = settings["RAFTDJANGO"]["DEPLOY"]
    if os.environ.get("RENDER_SERVICE_TYPE") == "web":
        deploy.setdefault("CDN", list(CLOUDFLARE_NETWORKS))
        # Render may add private hops. No visitor has such an address, since all use Cloudflare.
        deploy.setdefault("BALANCER", list(PRIVATE_NETWORKS))
    elif os.environ.get("RAILWAY_REPLICA_ID"):
        # Railway documents this header, but not the addresses from which its proxy connects.
        deploy.setdefault("CLIENT_IP_HEADERS", {"X-Real-IP": ["0.0.0.0/0", "::/0"]})
    elif os.environ.get("FLY_MACHINE_ID") and "BALANCER" not in deploy:
        # Behind a CDN, Fly's header has the CDN's address. Such a site lists its own address in
        # `BALANCER`, and gets the visitor's address from `X-Forwarded-For`. A tunnel that passes on
        # a visitor's header would connect from Fly's private network, which has only IPv6.
        deploy.setdefault("CLIENT_IP_HEADERS", {"Fly-Client-IP": ["0.0.0.0/0"]})


def parse_networks(argument: str, value: object) -> list[str]:
    networks = string_list(argument, value)
    if not networks:
        reject(argument)
    for network in networks:
        try:
            ipaddress.ip_network(network, strict=False)
        except ValueError:
            reject(argument)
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
