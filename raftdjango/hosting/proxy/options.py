"""Read the values that the proxy's configuration depends on from the project's settings."""

from __future__ import annotations

import hmac
import ipaddress
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import unquote, urlsplit

from django.conf import settings

from raftdjango.formats.wire.certificate_names import is_own_file
from raftdjango.hosting.deploy.config import validated_deploy_settings
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.integration.checks.lenient_settings import LenientSettings
from raftdjango.ops.errors import OperationAborted
from raftdjango.settings.deploy import DEFAULTS

if TYPE_CHECKING:
    from collections.abc import Sequence

SPECIAL_CHARACTERS = "{}*?[]\\"
"""Caddy reads these as placeholders or wildcards, and its versions escape them differently."""


@dataclass(frozen=True, kw_only=True)
class Forwarding:
    """What the proxies need in order to pass visitors to each other."""

    port: int
    secrets: list[str] = field(repr=False)
    """The cluster's secret, followed by its fallbacks."""
    ca_file: str = ""
    cert_file: str = ""
    """The operator's certificate, or "" if the proxies derive their certificates."""
    key_file: str = ""

    @property
    def tokens(self) -> list[str]:
        """The tokens that identify a peer. The first token is the one that this machine sends."""
        return list(map(_token, self.secrets))


@dataclass(frozen=True, kw_only=True)
class Proxy(SitePaths):
    """The values from which the configuration of each machine's proxy is generated."""

    name: str
    hosts: dict[str, str]
    """The host of each node, with brackets around an IPv6 address."""
    port: int
    request_timeout_s: int
    domains: list[str] = field(default_factory=list)
    acme_url: str = DEFAULTS.acme_url
    balancer: list[str] | None = None
    """The networks of the load balancer, or None if the settings don't mention a load balancer."""
    cdn: list[str] = field(default_factory=list)
    forwarding: Forwarding | None = None
    max_upload_mb: int = DEFAULTS.max_upload_mb
    access_log: bool = DEFAULTS.access_log
    ssl_header: tuple[str, str] | None = None
    """The name and the value of the HTTP header in `SECURE_PROXY_SSL_HEADER`."""
    allowed_host: str = "localhost"
    static_url: str = "/static/"
    static_directories: list[str] = field(default_factory=list)
    hold_s: int = DEFAULTS.hold_s
    loopback_address: str = "127.0.0.1"
    http_port: int = 80
    https_port: int = 443
    runtime_root: str = SitePaths.runtime_root
    state_root: str = SitePaths.state_root

    @property
    def trusted_networks(self) -> list[str]:
        """The networks that may report a visitor's address on the HTTPS port."""
        return [*self.cdn, *(self.balancer or ())]

    def peers_of(self, node: str) -> list[str]:
        """Return the hosts of all other nodes."""
        return [host for other, host in self.hosts.items() if other != node]


def read_proxy(
    *, name: str, port: int, secret: str, request_timeout_s: int, static_directories: Sequence[Path]
) -> Proxy:
    """Return the proxy of the current project. `static_directories` replaces `STATIC_ROOT`."""
    raft_settings = LenientSettings()
    deploy = validated_deploy_settings()
    forwarding = _forwarding(raft_settings, deploy.proxy_port, secret)
    node_ports = {urlsplit(url).port for _, url in raft_settings.addresses()}
    if forwarding and deploy.proxy_port in {port, *node_ports}:
        raise OperationAborted(
            f"The proxies cannot use port {deploy.proxy_port}, because the site already uses it. "
            "Set RAFTDJANGO['DEPLOY']['PROXY_PORT'] to a free port."
        )
    return Proxy(
        name=name,
        hosts={str(node): _host(url) for node, url in raft_settings.nodes.items()},
        port=port,
        request_timeout_s=request_timeout_s,
        domains=list(dict.fromkeys(deploy.domains)),
        acme_url=deploy.acme_url,
        balancer=None if deploy.balancer is None else _networks(deploy.balancer),
        cdn=_networks(deploy.cdn),
        forwarding=forwarding,
        max_upload_mb=deploy.max_upload_mb,
        access_log=deploy.access_log,
        hold_s=deploy.hold_s,
        ssl_header=_ssl_header(),
        allowed_host=_allowed_host(),
        static_url=unquote(urlsplit(settings.STATIC_URL or "").path),
        static_directories=_static_directories(static_directories),
    )


def _host(url: object) -> str:
    match = re.fullmatch(r"https?://([\w.-]+|\[[0-9A-Fa-f:.]+\]):[0-9]+/?", str(url), re.ASCII)
    if match is None:
        raise OperationAborted(
            f"The proxy cannot use the address {url!r} in RAFTDJANGO['NODES']. Use a URL such as "
            "'https://10.0.0.1:7001'."
        )
    return match[1]


def _networks(addresses: Sequence[str]) -> list[str]:
    return [str(ipaddress.ip_network(address, strict=False)) for address in addresses]


def _forwarding(raft_settings: LenientSettings, port: int, secret: str) -> Forwarding | None:
    """Return None if there are no peers, or if the site's nodes have `http://` addresses."""
    urls = raft_settings.nodes.values()
    if len(urls) < 2 or not all(str(url).startswith("https:") for url in urls):
        return None
    files = {
        key: _literal(str(Path(path).absolute()), f"RAFTDJANGO[{key!r}]")
        for key in ("CA_FILE", "CERT_FILE", "KEY_FILE")
        if (path := raft_settings.raw.get(key))
    }
    # A cluster on loopback addresses may have no secret.
    secrets = [secret, *raft_settings.valid.get("SECRET_FALLBACKS", ())] if secret else []
    if not secrets:
        return None
    forwarding = Forwarding(port=port, secrets=secrets, ca_file=files.get("CA_FILE", ""))
    cert_file = files.get("CERT_FILE", "")
    if not is_own_file(cert_file):
        return forwarding
    return replace(forwarding, cert_file=cert_file, key_file=files.get("KEY_FILE", cert_file))


def _token(secret: str) -> str:
    return hmac.new(secret.encode(), b"raftdjango proxy", "sha256").hexdigest()


def _ssl_header() -> tuple[str, str] | None:
    key, value = settings.SECURE_PROXY_SSL_HEADER or ("", "")
    if not key.startswith("HTTP_"):
        return None
    name = key.removeprefix("HTTP_").replace("_", "-").title()
    # Cloudflare's header has a JSON object as its value.
    return _literal(name, "SECURE_PROXY_SSL_HEADER"), re.sub(r"[{}]", r"\\\g<0>", value)


def _allowed_host() -> str:
    hosts = [host.removeprefix(".") for host in settings.ALLOWED_HOSTS]
    return next((host for host in hosts if re.fullmatch(r"[\w.:\[\]-]+", host)), "localhost")


def _static_directories(directories: Sequence[Path]) -> list[str]:
    if not settings.STATIC_ROOT or not settings.STATIC_URL:
        return []
    paths = directories or [Path(settings.STATIC_ROOT)]
    return [_literal(str(path.absolute()), "the static files' directory") for path in paths]


def _literal(text: str, subject: str) -> str:
    if not set(text).isdisjoint(SPECIAL_CHARACTERS):
        raise OperationAborted(
            f"Caddy cannot use {text!r} as {subject}, because it would read the name as a "
            f"pattern. Choose a name without these characters: {' '.join(SPECIAL_CHARACTERS)}"
        )
    return text
