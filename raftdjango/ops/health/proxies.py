"""Connect to a machine's proxy as a visitor would, and inspect its certificates."""

from __future__ import annotations

import socket
import ssl
from dataclasses import replace
from datetime import UTC, datetime
from functools import cache
from typing import TYPE_CHECKING, NamedTuple
from urllib.parse import urlsplit

from raftdjango.conf import get_settings
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.services import Findings, is_locked_by_deploy
from raftdjango.settings.deploy import deploy_settings
from raftdjango.utils.advice import instruction
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.ops.health.site_view import SiteView

HTTPS_PORT = 443
TIMEOUT_S = 10.0
OVERDUE_FRACTION = 1 / 4
"""A renewal is overdue when less than this fraction of the certificate's lifetime is left. Caddy
starts to renew at one third. Lifetimes range from days to months, so no fixed time would fit."""


class Target(NamedTuple):
    """The machine whose proxy is probed, and what that proxy should serve."""

    node: str
    host: str
    domains: Sequence[str]
    local_port: int | None = None
    """The load balancer's port, if the target is this machine. A firewall may close that port to
    the other machines."""


def probed_machines() -> list[str]:
    """Return the machines whose proxies this machine probes."""
    settings = get_settings()
    deploy = deploy_settings()
    if deploy.container:  # It has no proxy, and `check_container()` covers its web server.
        return []
    if deploy.domains or "DOMAINS" in deploy.errors:
        return list(settings.nodes)
    is_probed = "BALANCER" in deploy.given_keys and settings.node_id in settings.nodes
    return [settings.node_id] if is_probed else []


def check_proxy(site: SiteView, node: str) -> Findings:
    """Return the problems of the proxy of one of the `probed_machines()`."""
    # The first deploy starts the alert service before the proxies have their certificates.
    if is_locked_by_deploy():
        return None
    deploy = deploy_settings()
    if deploy.errors:  # The defaults could point at something other than the proxy.
        raise OperationAborted(next(iter(deploy.errors.values())))
    host = urlsplit(get_settings().nodes[node]).hostname or ""
    if deploy.domains:
        return probe(Target(node, host, deploy.domains))
    return probe(Target(node, host, [], local_port=deploy.port))


def probe(target: Target) -> list[Problem]:
    """Return the problems of a machine's proxy."""
    if target.local_port:
        try:
            socket.create_connection(("127.0.0.1", target.local_port), TIMEOUT_S).close()
        except OSError as error:
            return [_unreachable(target.node, "127.0.0.1", target.local_port, error)]
    if not target.domains:
        return []
    context = _tls_context()
    try:
        findings = [_check_certificate(target, domain, context) for domain in target.domains]
    except OSError as error:
        return [_unreachable(target.node, target.host, HTTPS_PORT, error)]
    return [finding for finding in findings if finding]


@cache
def _tls_context() -> ssl.SSLContext:
    """Load the system's certificate authorities, which costs far more than a probe does."""
    return ssl.create_default_context()


def _describe(kind: ProblemKind, node: str, detail: str) -> Problem:
    logs = instruction("logs", "--service", "proxy", node=node)
    restart = instruction("restart", node=node)
    if kind is ProblemKind.UNRESPONSIVE_PROXY:
        advice = (
            f"First {restart}. If the proxy does not start, {logs} to see the reason. If the "
            "proxy is running, check that no firewall blocks the port between the machines."
        )
    else:
        advice = (
            f"To see why no certificate was issued, {logs}. Check that the domain's DNS records "
            "list only the site's working machines, and that port 80 is open to the internet and "
            f"between the machines. To request the certificate again immediately, {restart}."
        )
    return replace(Problem.create(kind, detail, machine=node), next_step=advice)


def _unreachable(node: str, host: str, port: int, error: OSError) -> Problem:
    return _describe(
        ProblemKind.UNRESPONSIVE_PROXY,
        node,
        f"{node} is running, but its proxy does not respond on port {port} of {host} ({error}).",
    )


def _check_certificate(target: Target, domain: str, context: ssl.SSLContext) -> Problem | None:
    try:
        with (
            socket.create_connection((target.host, HTTPS_PORT), TIMEOUT_S) as connection,
            context.wrap_socket(connection, server_hostname=domain) as tls,
        ):
            certificate = tls.getpeercert() or {}
    except ssl.SSLCertVerificationError as error:
        # The system may have a new certificate authority. An alert takes at least two probes.
        _tls_context.cache_clear()
        text = f"The certificate for {domain} on {target.node} is invalid ({error.verify_message})."
        return _describe(ProblemKind.INVALID_CERTIFICATE, target.node, text)
    except ssl.SSLError as error:
        text = f"{target.node} presents no certificate for {domain} ({error.reason})."
        return _describe(ProblemKind.INVALID_CERTIFICATE, target.node, text)

    start = ssl.cert_time_to_seconds(str(certificate["notBefore"]))
    end = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
    if end - wall_time() >= (end - start) * OVERDUE_FRACTION:
        return None
    return _describe(
        ProblemKind.OVERDUE_RENEWAL,
        target.node,
        f"The certificate for {domain} on {target.node} should have been renewed by now. It "
        f"expires at {datetime.fromtimestamp(end, UTC):%Y-%m-%d %H:%M} UTC.",
    )
