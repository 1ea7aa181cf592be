"""A probe validates a certificate with a real TLS handshake."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest.mock import Mock

import pytest

from raftdjango.node.problems import ProblemKind
from raftdjango.ops.health import proxies
from raftdjango.ops.health.proxies import Target, probe
from tests.raftdjango.ops.health.certificates import DOMAIN, self_signed
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.extended


@pytest.fixture
def server(monkeypatch):
    """A socket that stands in for port 443. It is bound but not yet listening."""
    with socket.socket() as server:
        server.bind(("127.0.0.1", 0))
        server.settimeout(TIMEOUT_S)
        monkeypatch.setattr(proxies, "HTTPS_PORT", server.getsockname()[1])
        monkeypatch.setattr(proxies, "TIMEOUT_S", TIMEOUT_S)
        yield server


@pytest.fixture
def probe_certificate(server, tmp_path, monkeypatch):
    def run(pem, *, is_trusted=True, domains=(DOMAIN,), is_new_process=True):
        if is_new_process:
            proxies._tls_context.cache_clear()
        path = tmp_path / "certificate.pem"
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        if pem:
            path.write_bytes(pem)
            context.load_cert_chain(path)
        if is_trusted:
            monkeypatch.setenv("SSL_CERT_FILE", str(path))
        server.listen()
        with ThreadPoolExecutor() as executor:
            findings = executor.submit(probe, Target("n2", "127.0.0.1", domains))
            for _ in domains:
                with server.accept()[0] as connection, suppress(OSError):
                    context.wrap_socket(connection, server_side=True).close()
        return findings.result()

    return run


@pytest.mark.parametrize("days", [90, 45, 6])
def test_renewal_is_overdue_only_after_caddy_has_had_time(probe_certificate, days):
    assert probe_certificate(self_signed(days, days_left=days * 0.3)) == []
    (finding,) = probe_certificate(self_signed(days, days_left=days * 0.2))
    assert finding.kind is ProblemKind.OVERDUE_RENEWAL


@pytest.mark.parametrize(
    ("pem", "options", "text"),
    [
        (self_signed(days_left=-1), {}, "has expired"),
        (self_signed(), {"is_trusted": False}, "signed certificate"),
        (self_signed(), {"domains": [DOMAIN, "other.test"]}, "other.test on n2 is invalid"),
        (None, {}, "n2 presents no certificate for shop.test"),
    ],
    ids=["expired", "untrusted", "second-domain", "missing"],
)
def test_certificate_that_a_browser_would_reject(probe_certificate, pem, options, text):
    (finding,) = probe_certificate(pem, **options)
    assert finding.kind is ProblemKind.INVALID_CERTIFICATE
    assert text in finding.text


def test_hanging_proxy_is_reported_once_for_all_domains(server, monkeypatch):
    monkeypatch.setattr(proxies, "TIMEOUT_S", 0.01)
    server.listen()
    (finding,) = probe(Target("n2", "127.0.0.1", [DOMAIN, "other.test"]))
    assert finding.kind is ProblemKind.UNRESPONSIVE_PROXY


def test_port_of_the_load_balancer(server):
    target = Target("n1", "127.0.0.1", [], local_port=server.getsockname()[1])
    assert [finding.kind for finding in probe(target)] == [ProblemKind.UNRESPONSIVE_PROXY]
    server.listen()
    assert probe(target) == []


def test_authorities_are_loaded_again_only_after_a_failure(probe_certificate, monkeypatch):
    load = Mock(wraps=ssl.create_default_context)
    monkeypatch.setattr(ssl, "create_default_context", load)
    pem = self_signed()
    assert probe_certificate(pem, is_trusted=False)
    for _ in range(3):
        assert probe_certificate(pem, is_new_process=False) == []
    assert load.call_count == 2
