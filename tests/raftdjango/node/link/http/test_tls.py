"""A node serves TLS with the configured files, and reports each certificate fault."""

from __future__ import annotations

import asyncio
import shutil
import socket
import ssl
import subprocess
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import requests
import uvloop
from cryptography.hazmat.primitives import serialization

from raftdjango.backends.node_client.peer_trust import client_context
from raftdjango.conf import Settings
from raftdjango.node.errors import StartupError
from raftdjango.node.link.client import describe_failure, new_session
from raftdjango.node.link.http import server, tls
from raftdjango.node.link.interface import Forward
from tests.raftdjango.node.link.http.certificates import issue
from tests.support.harness import free_ports
from tests.support.peers.callers import HEARTBEAT, rejection
from tests.support.peers.nodes import Node, make_node
from tests.support.waiting import TIMEOUT_S, await_until

pytestmark = pytest.mark.extended

TOKEN = "what monitoring sends"


def tls_node(name: str, **settings: Any) -> Node:
    return make_node(name, nodes={name: "https://127.0.0.1:7001"}, **settings)


def https(node: Node) -> str:
    return node.url.replace("http:", "https:")


@asynccontextmanager
async def calling(n1: Node, n2: Node, url: Callable[[Node], str] = https):
    """Run two nodes, of which only n1 connects to the other."""
    await n1.listen()
    await n2.listen()
    try:
        urls = {"n1": f"http://127.0.0.1:{free_ports(1)[0]}", "n2": url(n2)}
        await n2.join(urls)
        await n1.join(urls)
        yield
    finally:
        await n1.stop()
        await n2.stop()


@pytest.fixture(params=[asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def run(request: pytest.FixtureRequest) -> Callable[[Coroutine[Any, Any, Any]], Any]:
    return request.param


@pytest.fixture(autouse=True)
def no_errors_are_logged(caplog: Any) -> Iterator[None]:
    yield
    assert not [record for record in caplog.get_records("call") if record.levelname == "ERROR"]


@pytest.fixture
def files(tmp_path: Path) -> dict[str, str]:
    return issue(tmp_path / "tls")


def test_small_and_large_items_travel_both_ways(run: Any, files: dict[str, str]) -> None:
    async def main() -> None:
        n1 = make_node("n1", ca_file=files["ca_file"])
        n2 = tls_node("n2", **files)
        async with calling(n1, n2):
            link = n1.transport._link_by_name["n2"]
            await await_until(lambda: link.entries.outgoing and link.control.outgoing, "streams")
            large = Forward(b"id", bytes(5_000_000))
            for sender, receiver in ((n1, n2), (n2, n1)):
                for item in (Forward(b"small"), large, Forward(b"last")):
                    sender.transport.send(receiver.settings.node_id, item)
                await await_until(lambda to=receiver: len(to.group.items) == 3, "the items")
                assert receiver.group.items == [Forward(b"small"), large, Forward(b"last")]
            # A stream that paused after each write would wait for the peer's next keepalive.
            n1.transport.send("n2", HEARTBEAT)
            n1.transport.flush()
            assert link.control.outgoing.is_writable
            assert not n1.group.disconnected
            assert n1.transport.faults() == {}

    run(main())


def named_fault(n1: Node, n2: Node, caplog: Any, url: Callable[[Node], str] = https) -> str:
    """Return the fault that n1 reports for n2, and check that it was logged exactly once."""

    async def main() -> str:
        async with calling(n1, n2, url):
            fault = await await_until(lambda: n1.transport.faults().get("n2"), "a fault")
            for _ in range(6):
                n1.group.lost.clear()
                n1.transport.send("n2", HEARTBEAT)
                await await_until(lambda: n1.group.lost, "another attempt")
            assert not n2.group.items
            return fault.removeprefix(f"Error connecting to {url(n2)}: ")

    fault = uvloop.run(main())
    assert (
        sum(message.startswith("Peer n2") and fault in message for message in caplog.messages) == 1
    )
    return fault


class TestFaults:
    def test_missing_ca_file_setting_is_reported(self, files: dict[str, str], caplog: Any) -> None:
        fault = named_fault(make_node("n1"), tls_node("n2", **files), caplog)
        assert "unable to get local issuer certificate" in fault
        assert "set RAFTDJANGO['CA_FILE']" in fault

    def test_ca_file_without_a_certificate_is_reported(
        self, files: dict[str, str], caplog: Any
    ) -> None:
        n1 = make_node("n1", ca_file=files["key_file"])
        assert "CA_FILE" in named_fault(n1, tls_node("n2", **files), caplog)

    @pytest.mark.parametrize(
        ("mistake", "said"),
        [
            ({"host": "other.example"}, "not valid for '127.0.0.1'). Use the URL that"),
            ({"days": -0.5}, "certificate has expired). Renew the"),
        ],
        ids=["wrong-name", "expired"],
    )
    def test_wrong_name_or_expired_certificate_is_reported(
        self, tmp_path: Path, mistake: Any, said: str, caplog: Any
    ) -> None:
        files = issue(tmp_path, **mistake)
        n1 = make_node("n1", ca_file=files["ca_file"])
        fault = named_fault(n1, tls_node("n2", **files), caplog)
        assert said in fault
        assert f"The TLS certificate of node n2 needs attention. {fault}" in caplog.messages

    def test_authority_without_key_usage_is_reported(self, tmp_path: Path, caplog: Any) -> None:
        key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -keyout ca.key"
        command = f"openssl req -x509 {key} -subj /CN=ours -out ca.crt"
        subprocess.run(command.split(), cwd=tmp_path, check=True, capture_output=True)
        files = issue(tmp_path)
        n1 = make_node("n1", ca_file=files["ca_file"])
        if sys.version_info < (3, 13):
            client_context(n1.settings).verify_flags |= ssl.VERIFY_X509_STRICT
        fault = named_fault(n1, tls_node("n2", **files), caplog)
        assert "does not include key usage extension). Create a new certificate authority" in fault

    def test_https_call_to_http_node_is_reported(self, files: dict[str, str], caplog: Any) -> None:
        n1 = make_node("n1", ca_file=files["ca_file"])
        assert "serves plain HTTP" in named_fault(n1, make_node("n2", secret="", **files), caplog)

    def test_http_call_to_https_node_is_reported(self, files: dict[str, str], caplog: Any) -> None:
        fault = named_fault(make_node("n1"), tls_node("n2", **files), caplog, lambda n2: n2.url)
        assert "accepts only TLS connections. Use https://" in fault

    @pytest.mark.parametrize("secret", ["another one", ""])
    def test_secret_mismatch_is_reported(self, secret: str, caplog: Any) -> None:
        n1 = make_node("n1")
        n2 = make_node("n2", secret=secret)
        assert "same RAFTDJANGO['SECRET']" in named_fault(n1, n2, caplog, lambda n2: n2.url)


def served(node: Node, scenario: Callable[[], object], run: Any = uvloop.run) -> None:
    """Run `scenario` in a thread while the node serves."""

    async def main() -> None:
        await node.listen()
        try:
            await asyncio.to_thread(scenario)
        finally:
            await node.stop()

    run(main())


def presented(node: Node) -> str:
    return ssl.get_server_certificate(node.server.address, timeout=TIMEOUT_S)


def test_a_blocking_request_names_the_fault_too(files: dict[str, str]) -> None:
    node = tls_node("n1", **files)

    def scenario() -> None:
        with new_session(Settings()) as session, pytest.raises(OSError, match="SSL") as rejected:
            session.get(https(node), timeout=TIMEOUT_S)
        assert "set RAFTDJANGO['CA_FILE']" in describe_failure(rejected.value)[1]

    served(node, scenario)


def test_a_renewed_certificate_is_used_and_half_a_renewal_is_not(
    files: dict[str, str], tmp_path: Path, caplog: Any
) -> None:
    node = tls_node("n1", monitoring_token=TOKEN, **files)
    certificate = Path(files["cert_file"])

    def days_left() -> int:
        with new_session(node.settings) as session:
            headers = {"Authorization": f"Bearer {TOKEN}"}
            text = session.get(
                f"{https(node)}/raft/v1/metrics", headers=headers, timeout=TIMEOUT_S
            ).text
        return round(int(text.split("\nraftdjango_certificate_seconds_left ")[1]) / 86400)

    def scenario() -> None:
        assert days_left() == 100
        issue(certificate.parent, days=3)
        renewed = certificate.read_text()
        assert presented(node) == renewed
        assert days_left() == 3
        assert "certificate expires at" in caplog.text

        other = issue(tmp_path / "other authority")
        shutil.copy(other["cert_file"], certificate)
        assert presented(node) == presented(node) == renewed
        assert caplog.text.count("The previous certificate remains in use") == 1
        shutil.copy(other["key_file"], files["key_file"])
        assert presented(node) == certificate.read_text() != renewed
        assert "CA_FILE" in node.server.certificate.validity().fault
        shutil.copy(other["ca_file"], files["ca_file"])
        assert days_left() == 100

    served(node, scenario)


def test_clients_that_do_not_finish_a_handshake_harm_nothing(
    run: Any, files: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "HANDSHAKE_TIMEOUT_S", 0.05)
    node = tls_node("n1", **files)
    left_open = []

    def scenario() -> None:
        socket.create_connection(node.server.address).close()
        for sent in (b"\x16", b"\x16 is no handshake"):
            with socket.create_connection(node.server.address, timeout=TIMEOUT_S) as client:
                client.sendall(sent)
                # The server may close the connection with data still unread.
                with suppress(ConnectionResetError):
                    while client.recv(100):
                        pass
        monkeypatch.setattr(server, "HANDSHAKE_TIMEOUT_S", TIMEOUT_S)
        for sent in (b"", b"\x16"):
            left_open.append(socket.create_connection(node.server.address))
            left_open[-1].sendall(sent)
        assert rejection(requests.get(node.url, timeout=TIMEOUT_S)) == (400, "tls_required")
        assert presented(node)

    served(node, scenario, run)
    for client in left_open:
        client.close()
    assert not node.server.connections


@pytest.fixture
def settings_of_node(files: dict[str, str]) -> Any:
    return tls_node("n1", **files).settings


class TestStart:
    def test_a_valid_certificate_is_not_verified_for_every_status(
        self, settings_of_node: Any, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        clock = SimpleNamespace(monotonic=lambda: 0.0)
        monkeypatch.setattr(tls, "time", clock)
        certificate = tls.ServerCertificate(settings_of_node)
        first = certificate.validity()
        assert certificate.validity() is first
        clock.monotonic = lambda: tls.VERIFICATION_INTERVAL_S
        assert certificate.validity() is not first
        Path(settings_of_node.ca_file).unlink()
        assert "CA_FILE" in certificate.validity().fault

    def test_the_key_may_be_in_the_certificates_file(self, settings_of_node: Any) -> None:
        with Path(settings_of_node.cert_file).open("a") as file:
            file.write(Path(settings_of_node.key_file).read_text())
        assert tls.ServerCertificate(replace(settings_of_node, key_file="")).validity().until

    @pytest.mark.parametrize(
        ("setting", "file", "said"),
        [
            ("cert_file", "gone", r"CERT_FILE'\] \(.*gone\): No such file"),
            ("key_file", "gone", r"KEY_FILE'\] \(.*gone\): No such file"),
            ("key_file", "ca.key", r"not a matching certificate and key.*KEY_VALUES_MISMATCH"),
            ("cert_file", "node.key", r"not a matching certificate and key"),
        ],
    )
    def test_unusable_certificate_or_key_prevents_startup(
        self, settings_of_node: Any, setting: str, file: str, said: str
    ) -> None:
        path = Path(settings_of_node.ca_file).with_name(file)
        with pytest.raises(StartupError, match=said):
            tls.ServerCertificate(replace(settings_of_node, **{setting: path}))

    def test_encrypted_key_prevents_startup(self, settings_of_node: Any) -> None:
        path = Path(settings_of_node.key_file)
        path.write_bytes(
            serialization.load_pem_private_key(path.read_bytes(), None).private_bytes(
                serialization.Encoding.PEM,
                serialization.PrivateFormat.PKCS8,
                serialization.BestAvailableEncryption(b"password"),
            )
        )
        with pytest.raises(StartupError, match="Store it without a password"):
            tls.ServerCertificate(settings_of_node)
