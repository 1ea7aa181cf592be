"""Nodes with `http://` addresses encrypt with certificates that they derive from the secret."""

from __future__ import annotations

import asyncio
import hashlib
import ssl
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import replace
from datetime import UTC, datetime
from pathlib import Path

import pytest
import requests
import uvloop
from cryptography import x509

from raftdjango.backends.node_client.peer_trust import client_context
from raftdjango.conf import Settings
from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.wire.authority import authority_certificates, node_key_pair
from raftdjango.node.link import signing
from raftdjango.node.link.client import CallFailed, Peer, PostClient
from raftdjango.node.link.http import server
from raftdjango.node.link.http.plain import Admission, admission
from raftdjango.node.link.http.tls import derived_server_context
from raftdjango.node.link.interface import Forward
from raftdjango.node.link.signing import PeerIdentity, Signer
from raftdjango.node.link.transport import messages_path
from tests.support.harness.relay import REMOTE_HOST, Relay
from tests.support.peers.nodes import GROUP, SECRET, make_node, nowhere
from tests.support.waiting import TIMEOUT_S, await_until

pytestmark = pytest.mark.extended

ROW = Forward(b"id", b"a session key")
REMOTE = dict.fromkeys(("n1", "n2"), f"http://{REMOTE_HOST}:7001")


@asynccontextmanager
async def relayed(directory: Path, *, blocks_tls=False, first=None, second=None):
    """Yield n1, n2, and the relay through which n1 connects. n2 cannot connect to n1."""
    n1 = make_node("n1", nodes=REMOTE, data_dir=directory, **(first or {}))
    n2 = make_node("n2", nodes=REMOTE, data_dir=directory, **(second or {}))
    await n1.listen()
    await n2.listen()
    with closing(Relay(n2.server.address[1])) as relay:
        relay.blocks_tls = blocks_tls
        try:
            urls = {"n1": nowhere(), "n2": relay.url}
            for node in (n2, n1):
                await node.join(urls)
            yield n1, n2, relay
        finally:
            await n1.stop()
            await n2.stop()


async def await_streams(node):
    link = node.transport._link_by_name["n2"]
    await await_until(lambda: link.entries.outgoing and link.control.outgoing, "the streams")


async def await_fault(node, text):
    await await_until(lambda: text in node.transport.faults().get("n2", ""), text)


def rotating(secret, *fallbacks):
    return {"secret": secret, "secret_fallbacks": fallbacks}


@pytest.mark.parametrize(
    ("first", "second"),
    [
        (rotating("old"), rotating("old", "new")),
        (rotating("old", "new"), rotating("new", "old")),
        (rotating("new", "old"), rotating("old", "new")),
        (rotating("new"), rotating("new", "old")),
    ],
)
def test_nodes_encrypt_in_every_step_of_a_rotation(tmp_path, first, second):
    async def main():
        async with relayed(tmp_path, first=first, second=second) as (n1, n2, relay):
            await await_streams(n1)
            n1.transport.send("n2", ROW)
            await await_until(lambda: n2.group.items == [ROW], "the row")
            assert b"session" not in relay.take()

    uvloop.run(main())


def test_a_revoked_secret_is_reported_and_causes_no_fallback(tmp_path):
    async def main():
        async with relayed(tmp_path, second=rotating("revoked")) as (n1, _, relay):
            await await_fault(n1, "Set the same RAFTDJANGO['SECRET']")
            assert b"POST" not in relay.take()

    uvloop.run(main())


@pytest.mark.parametrize("is_upgrading", [True, False])
def test_nodes_exchange_no_data_if_the_path_blocks_tls(tmp_path, is_upgrading):
    if not is_upgrading:
        assert plain_peers.reject_if_due(tmp_path)

    async def main():
        async with relayed(tmp_path, blocks_tls=True) as (n1, n2, relay):
            n1.transport.send("n2", ROW)
            await await_fault(n1, "accepts only TLS" if is_upgrading else "serves plain HTTP")
            peer = Peer("n2", [relay.url], messages_path(GROUP), settings=n1.settings)
            peer.boot = n2.transport.signer.boot
            client = PostClient(TIMEOUT_S, peer, n1.transport.signer)
            with pytest.raises(CallFailed if is_upgrading else requests.ConnectionError):
                await asyncio.to_thread(client.post, b"a session key", n1.transport.identity)
            client.stop()
            traffic = relay.take()
            assert b"session" not in traffic
            assert bool(traffic) == is_upgrading

    uvloop.run(main())


def test_a_plain_stream_is_closed_when_the_upgrade_is_complete(tmp_path, monkeypatch):
    monkeypatch.setattr(server, "PLAIN_STREAM_CHECK_S", 0.01)
    monkeypatch.setattr(signing, "__version__", "0.9.0")

    async def main():
        async with relayed(tmp_path, blocks_tls=True) as (n1, _, _):
            await await_streams(n1)
            assert plain_peers.reject_if_due(tmp_path)
            await await_fault(n1, "admit-plain")
            plain_peers.readmit(tmp_path)
            await await_streams(n1)

    uvloop.run(main())


@pytest.mark.parametrize(("elapsed_s", "is_due"), [(3599, False), (3601, True), (-3601, True)])
def test_a_readmission_lasts_an_hour(tmp_path, monkeypatch, elapsed_s, is_due):
    monkeypatch.setattr(plain_peers, "wall_time", lambda: 10**9)
    plain_peers.readmit(tmp_path)
    monkeypatch.setattr(plain_peers, "wall_time", lambda: 10**9 + elapsed_s)
    assert plain_peers.reject_if_due(tmp_path) == is_due
    assert plain_peers.are_admitted(tmp_path) != is_due


def signed_by(release, monkeypatch):
    monkeypatch.setattr(signing, "__version__", release)
    signer = Signer(GROUP, "n2", SECRET)
    return signer.sign_request("POST", "/", b"", sender=PeerIdentity("n2"), receiver="", boot=b"")[
        0
    ]


@pytest.mark.parametrize(
    ("url", "local_host", "client", "expected"),
    [
        ("http://10.0.0.1:7001", "10.0.0.1", "0.9.3", Admission.WHILE_UPGRADING),
        ("http://10.0.0.1:7001", "10.0.0.1", "0.10.0", Admission.NEVER),
        ("http://10.0.0.1:7001", "127.0.0.1", "0.10.0", Admission.NEVER),
        ("http://10.0.0.1:7001", "10.0.0.1", "Prometheus", Admission.ALWAYS),
        ("http://127.0.0.1:7001", "::ffff:127.0.0.1", "0.10.0", Admission.ALWAYS),
        ("http://127.0.0.1:7001", "10.0.0.1", "0.10.0", Admission.NEVER),
        ("https://10.0.0.1:7001", "10.0.0.1", "0.9.3", Admission.NEVER),
        ("https://10.0.0.1:7001", "10.0.0.1", "Prometheus", Admission.NEVER),
        ("https://10.0.0.1:7001", "127.0.0.1", "0.10.0", Admission.ALWAYS),  # From a TLS proxy.
    ],
)
def test_which_plain_requests_are_answered(monkeypatch, url, local_host, client, expected):
    settings = Settings(nodes={"n1": url}, secret=SECRET)
    header = "Bearer token" if client == "Prometheus" else signed_by(client, monkeypatch)
    assert admission(settings, "/raft/v1/metrics", header, local_host) is expected
    assert admission(settings, "/raft/v1/health/ready", "", local_host) is Admission.ALWAYS


def accepts(client: ssl.SSLContext, secret: str, host: str = "10.0.0.1") -> bool:
    """Return whether a client accepts the derived certificate of the node at a host."""
    client.verify_flags |= ssl.VERIFY_X509_STRICT
    up = ssl.MemoryBIO()
    down = ssl.MemoryBIO()
    ends = (
        client.wrap_bio(down, up, server_hostname=host),
        derived_server_context(secret, host).wrap_bio(up, down, server_side=True),
    )
    try:
        for end in ends * 2:
            with suppress(ssl.SSLWantReadError):
                end.do_handshake()
    except ssl.SSLCertVerificationError:
        return False
    return True


@pytest.mark.parametrize("host", ["10.0.0.1", "fd00::1", "mysite_n1.internal", "bücher.example"])
def test_any_client_can_verify_a_node_with_the_printed_authority(host):
    client = ssl.create_default_context(cadata=authority_certificates([SECRET]))
    assert accepts(client, SECRET, host)


def test_a_file_that_a_deploy_has_kept_does_not_revive_a_revoked_secret(tmp_path):
    ca_file = tmp_path / "ca.crt"
    ca_file.write_text(authority_certificates(["revoked"]))
    settings = Settings(secret=SECRET, ca_file=str(ca_file), data_dir=tmp_path)
    assert accepts(client_context(settings), SECRET)
    assert not accepts(client_context(settings), "revoked")


def test_the_files_that_a_deploy_has_kept_can_be_deleted_while_the_node_runs(tmp_path):
    ca_file = tmp_path / "ca.crt"
    ca_file.write_text(authority_certificates([SECRET]))
    settings = Settings(secret=SECRET, ca_file=str(ca_file), cert_file=str(tmp_path / "node.crt"))
    trusted = client_context(settings).get_ca_certs()
    ca_file.unlink()
    assert accepts(client_context(settings), SECRET)
    assert client_context(settings).get_ca_certs() == trusted


def test_public_authorities_are_trusted_only_if_the_nodes_could_have_their_certificates():
    settings = Settings(secret=SECRET)
    assert len(client_context(settings).get_ca_certs()) == 1
    assert len(client_context(replace(settings, listen="127.0.0.1:7101")).get_ca_certs()) > 1


def test_certificates_are_valid_whatever_the_clock_says():
    pem = authority_certificates([SECRET]) + node_key_pair(SECRET, "10.0.0.1").certificate
    for certificate in x509.load_pem_x509_certificates(pem.encode()):
        assert certificate.not_valid_before_utc == datetime.fromtimestamp(0, UTC)
        assert certificate.not_valid_after_utc.year == 9999


def test_the_authority_never_changes():
    """Nodes of other releases, and the copies that Prometheus has, depend on these bytes."""
    pem = authority_certificates(["correct horse"])
    assert hashlib.sha256(pem.encode()).hexdigest()[:16] == "9084e68c9bc70b12"
