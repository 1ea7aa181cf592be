"""Connect to a machine's proxy as a visitor would, and inspect its certificates."""

from __future__ import annotations

import socket
import ssl
from datetime import UTC, datetime
from enum import StrEnum
from functools import cache
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.node.status.audit_trail.files import wall_time

if TYPE_CHECKING:
    from collections.abc import Sequence

HTTPS_PORT = 443
TIMEOUT_S = 10.0
OVERDUE_FRACTION = 1 / 4
"""A renewal is overdue when less than this fraction of the certificate's lifetime is left. Caddy
starts to renew at one third. Lifetimes range from days to months, so no fixed time would fit."""


class State(StrEnum):
    """A proxy's state, best first. The values are stored in the audit trail and must not change."""

    OK = "ok"
    RENEWAL_OVERDUE = "renewal-overdue"
    INVALID_CERTIFICATE = "invalid-certificate"
    UNREACHABLE = "unreachable"

    @property
    def severity(self) -> int:
        return list(State).index(self)


class Finding(NamedTuple):
    """One problem of a proxy."""

    state: State
    text: str


class Target(NamedTuple):
    """The machine whose proxy is probed, and what that proxy should serve."""

    node: str
    host: str
    domains: Sequence[str]
    local_port: int | None = None
    """The load balancer's port, if the target is this machine. A firewall may close that port to
    the other machines."""


def probe(target: Target) -> list[Finding]:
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


def _unreachable(node: str, host: str, port: int, error: OSError) -> Finding:
    return Finding(
        State.UNREACHABLE,
        f"{node} is running, but its proxy does not respond on port {port} of {host} ({error}).",
    )


def _check_certificate(target: Target, domain: str, context: ssl.SSLContext) -> Finding | None:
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
        return Finding(State.INVALID_CERTIFICATE, text)
    except ssl.SSLError as error:
        text = f"{target.node} presents no certificate for {domain} ({error.reason})."
        return Finding(State.INVALID_CERTIFICATE, text)

    start = ssl.cert_time_to_seconds(str(certificate["notBefore"]))
    end = ssl.cert_time_to_seconds(str(certificate["notAfter"]))
    if end - wall_time() >= (end - start) * OVERDUE_FRACTION:
        return None
    return Finding(
        State.RENEWAL_OVERDUE,
        f"The certificate for {domain} on {target.node} should have been renewed by now. It "
        f"expires at {datetime.fromtimestamp(end, UTC):%Y-%m-%d %H:%M} UTC.",
    )
