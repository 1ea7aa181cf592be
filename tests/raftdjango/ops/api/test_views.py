"""Tests of the endpoints over real sockets, with signed messages and real addresses."""

from __future__ import annotations

import asyncio
import errno
import gc
import socket
import tracemalloc
from typing import Any

import pytest
import requests

from raftdjango.backends.node_client.consistency_scopes import active_scope
from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope
from raftdjango.node.errors import StartupError
from raftdjango.node.link.batches import encode_batch
from raftdjango.node.link.calls import Upload
from raftdjango.node.link.http.server import HttpServer, bind
from raftdjango.node.link.signing import PeerIdentity
from raftdjango.node.link.transport import messages_path
from raftdjango.ops.api.authentication import StaffAuthentication
from tests.support.peers.callers import (
    HEARTBEAT,
    PATH,
    PROTOBUF,
    Caller,
    rejection,
    still_serves,
    with_node,
)
from tests.support.peers.nodes import GROUP, Node, make_node, running
from tests.support.waiting import TIMEOUT_S, await_until

COPY_PATH = f"/raft/v1/{GROUP}/copy"


class TestMessages:
    def test_batch_is_accepted_and_the_response_is_signed(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            response = n1.post(encode_batch([HEARTBEAT]))
            assert response.status_code == 200
            assert n2.group.arrived == [("n1", HEARTBEAT)]
            answer = n1.signer.verify_response(
                200,
                PATH,
                response.headers["Authentication-Info"],
                response.content,
                request=n1.sent,
            )
            assert answer.sender == n2.roster.identity

        with_node(scenario)

    def test_unsigned_request_returns_401(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = encode_batch([HEARTBEAT])
            headers = {"Content-Type": PROTOBUF}
            response = requests.post(n2.url + PATH, data=body, headers=headers, timeout=TIMEOUT_S)
            assert rejection(response) == (401, "unsigned")
            assert response.headers["WWW-Authenticate"] == "Raft"
            assert rejection(n1.post(body, Authorization="Basic YTpi")) == (401, "unsigned")
            assert not n2.group.arrived
            still_serves(n2, n1)

        with_node(scenario)

    def test_replayed_or_stale_request_returns_409(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = encode_batch([HEARTBEAT])
            header = n1.sign(body)
            assert n1.post(body, Authorization=header).status_code == 200
            assert rejection(n1.post(body, Authorization=header)) == (409, "replayed")
            stale = n1.sign(body, boot=b"an earlier life.")
            response = n1.post(body, Authorization=stale)
            assert rejection(response) == (409, "stale_boot")
            # `post()` retried with a new signature and overwrote `sent`. Send another stale request
            # to get a response that can be verified.
            response = requests.post(
                n2.url + PATH,
                data=body,
                headers={"Content-Type": PROTOBUF, "Authorization": n1.sign(body, boot=b"")},
                timeout=TIMEOUT_S,
            )
            answer = n1.signer.verify_response(
                409,
                PATH,
                response.headers["Authentication-Info"],
                response.content,
                request=n1.sent,
            )
            assert answer.boot == n2.transport.signer.boot
            assert len(n2.group.arrived) == 1

        with_node(scenario)

    def test_snapshot_endpoint_requires_a_valid_signature(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = Batch(call=CallEnvelope()).SerializeToString()
            path = COPY_PATH
            for signature, code in [("", "unsigned"), (n1.sign(body), "bad_signature")]:
                headers = {"Content-Type": PROTOBUF, "Authorization": signature}
                response = requests.post(
                    n2.url + path, data=body, headers=headers, timeout=TIMEOUT_S
                )
                assert rejection(response) == (401, code)

        with_node(scenario)

    def test_file_chunks_do_not_stay_in_memory(self) -> None:
        """A raftnode rarely collects garbage, so no reference cycle may hold the chunks."""
        size = 1 << 20
        path = COPY_PATH

        async def answer(call: Upload, caller: PeerIdentity) -> CallEnvelope:
            return CallEnvelope(data=bytes(size))

        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.handlers[Upload] = answer

            def exchange() -> None:
                body = Batch(call=CallEnvelope(until_ms=1, data=bytes(size))).SerializeToString()
                headers = {"Content-Type": PROTOBUF, "Authorization": n1.sign(body, path)}
                response = requests.post(
                    n2.url + path, data=body, headers=headers, timeout=TIMEOUT_S
                )
                assert response.status_code == 200
                assert len(response.content) > size

            exchange()
            gc.disable()
            tracemalloc.start()
            try:
                for _ in range(10):
                    exchange()
                assert tracemalloc.get_traced_memory()[0] < 6 * size
            finally:
                tracemalloc.stop()
                gc.enable()

        with_node(scenario)

    def test_tampered_body_returns_401(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = encode_batch([HEARTBEAT])
            header = n1.sign(body)
            assert rejection(n1.post(body + body, Authorization=header)) == (401, "bad_signature")
            still_serves(n2, n1)

        with_node(scenario)

    def test_unknown_group_returns_404(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = encode_batch([HEARTBEAT])
            path = messages_path("elsewhere")
            headers = {"Content-Type": PROTOBUF, "Authorization": n1.sign(body, path)}
            response = requests.post(n2.url + path, data=body, headers=headers, timeout=TIMEOUT_S)
            assert rejection(response) == (404, "unknown_group")
            assert "groups: default" in response.json()["detail"]

        with_node(scenario)

    def test_wrong_content_type_or_method_is_rejected(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            response = n1.post(b"{}", **{"Content-Type": "application/json"})
            assert rejection(response) == (415, "unsupported_media_type")
            response = requests.get(
                n2.url + PATH, headers={"Authorization": "Raft 1"}, timeout=TIMEOUT_S
            )
            assert rejection(response) == (405, "method_not_allowed")
            response = requests.post(n2.url + "/raft/v1/health/live", timeout=TIMEOUT_S)
            assert rejection(response) == (405, "method_not_allowed")
            assert response.headers["Allow"] == "GET, HEAD, OPTIONS"
            still_serves(n2, n1)

        with_node(scenario)

    def test_peer_with_different_nodes_gets_a_signed_error(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = encode_batch([HEARTBEAT], bootstrap_nodes=(("n1", "u1"), ("n2", "u2")))
            n1.identity = PeerIdentity("n1", nodes_digest=b"other", incarnation=b"i" * 16)
            response = n1.post(body)
            assert rejection(response) == (403, "different_nodes")
            assert "{n1: u1, n2: u2}" in response.json()["detail"]
            assert "Authentication-Info" in response.headers
            assert not n2.group.arrived

        with_node(scenario)

    def test_error_response_names_the_leader(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            n2.group.leader = "n3@0102"
            assert n1.post(b"\xff" * 9).json()["leader"] == "n3"

        with_node(scenario)


class TestBinding:
    def test_startup_fails_if_the_port_is_in_use(self) -> None:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            port = taken.getsockname()[1]
            node = make_node("n1", listen=f"127.0.0.1:{port}")
            with pytest.raises(StartupError, match=f"127.0.0.1:{port}: the port is in use"):
                asyncio.run(HttpServer(node.settings, node).start())

    def test_non_loopback_address_requires_a_secret(self) -> None:
        with pytest.raises(StartupError, match="SECRET"):
            bind("0.0.0.0", 0, secret="")
        for host in ("127.0.0.1", "localhost"):
            bind(host, 0, secret="").close()
        bind("0.0.0.0", 0, secret="x").close()

    def test_binding_a_non_local_address_fails(self) -> None:
        with pytest.raises(StartupError, match="LISTEN"):
            bind("192.0.2.1", 7001, secret="x")

    def test_privileged_port_error_names_the_port_range(self, monkeypatch: Any) -> None:
        def reject(self: socket.socket, address: Any) -> None:
            raise PermissionError(errno.EACCES, "Permission denied")

        monkeypatch.setattr(socket.socket, "bind", reject)
        with pytest.raises(StartupError, match="1023"):
            bind("127.0.0.1", 1, secret="x")


def test_two_nodes_on_real_sockets_need_no_project_middleware(settings: Any) -> None:
    settings.MIDDLEWARE = ["tests.no.such.middleware"]
    settings.ROOT_URLCONF = "tests.no.such.urls"
    settings.REST_FRAMEWORK = {"DEFAULT_RENDERER_CLASSES": [], "UNAUTHENTICATED_USER": None}

    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n1.transport.send("n2", HEARTBEAT)
            await await_until(lambda: n2.group.items, "the items")

    asyncio.run(main())


def test_the_endpoints_read_locally(settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise the metrics could not show why the cluster has no majority."""
    settings.RAFTDJANGO = {"DEFAULT_CONSISTENCY": "linearizable"}
    levels = []
    monkeypatch.setattr(
        StaffAuthentication, "authenticate", lambda *_: levels.append(active_scope("default"))
    )
    with_node(lambda n2, n1: requests.get(n2.url + "/raft/v1/metrics", timeout=TIMEOUT_S))
    assert active_scope("default")
    assert levels == [None]
