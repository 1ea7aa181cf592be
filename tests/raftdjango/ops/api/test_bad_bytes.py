"""The endpoints reject malformed requests and keep serving."""

from __future__ import annotations

import contextlib
import json
import random
import socket
from typing import Any

import pytest
import requests

from raftdjango.formats.wire.peer_pb2 import Batch, Fragment
from raftdjango.node.link.batches import encode_batch
from raftdjango.node.link.http.wire import BODY_BYTES_MAX
from tests.support.peers.callers import (
    HEARTBEAT,
    PATH,
    PROTOBUF,
    Caller,
    rejection,
    still_serves,
    with_node,
)
from tests.support.peers.nodes import Node
from tests.support.waiting import TIMEOUT_S

pytestmark = pytest.mark.extended


class TestBadBytes:
    def test_malformed_protobuf_returns_400(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            bodies = [
                b"\xff",
                b"\x00" * 100,
                Batch(raft=[b"\xff\xff"]).SerializeToString(),
                Batch(raft=[b""]).SerializeToString(),
                encode_batch([HEARTBEAT])[:-1],
                Batch(fragment=Fragment(digest=b"x", size=5, data=b"12345")).SerializeToString(),
                Batch(fragment=Fragment(digest=b"x", size=1 << 40, data=b"1")).SerializeToString(),
                Batch(
                    fragment=Fragment(digest=b"x" * 16, offset=9, size=5, data=b"1")
                ).SerializeToString(),
                Batch(fragment=Fragment(digest=b"x" * 16, size=3, data=b"123")).SerializeToString(),
            ]
            for body in bodies:
                assert rejection(n1.post(body)) == (400, "malformed"), body
            assert not n2.group.arrived
            still_serves(n2, n1)

        with_node(scenario)

    def test_batch_with_one_malformed_message_is_rejected_entirely(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            good = Batch.FromString(encode_batch([HEARTBEAT])).raft[0]
            assert rejection(n1.post(Batch(raft=[good, b"\xff"]).SerializeToString()))[0] == 400
            assert not n2.group.arrived

        with_node(scenario)

    def test_oversized_body_returns_413_with_or_without_content_length(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            body = bytes(BODY_BYTES_MAX + 1)
            assert rejection(n1.post(body)) == (413, "too_large")
            chunks = (bytes(1024 * 1024) for _ in range(6))
            headers = {"Content-Type": PROTOBUF, "Authorization": "Raft 1"}
            try:
                response = requests.post(
                    n2.url + PATH, data=chunks, headers=headers, timeout=TIMEOUT_S
                )
            except requests.ConnectionError:
                pass  # The server may close the connection while the test is still sending.
            else:
                assert rejection(response) == (413, "too_large")
            still_serves(n2, n1)

        with_node(scenario)

    def test_non_http_data_returns_400(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            noise = [
                b"hello\r\n\r\n",
                b"\x00" * 4096,
            ]
            for bytes_sent in noise:
                with socket.create_connection(n2.server.address, TIMEOUT_S) as sock:
                    sock.sendall(bytes_sent)
                    head, _, body = sock.makefile("rb").read().partition(b"\r\n\r\n")
                assert head.startswith(b"HTTP/1.1 400 ")
                assert json.loads(body)["code"] == "malformed"
            still_serves(n2, n1)

        with_node(scenario)

    def test_invalid_content_length_returns_400(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            for length in (b"-1", b"1e3", b"9" * 40, b"\xb2"):
                with socket.create_connection(n2.server.address, TIMEOUT_S) as sock:
                    sock.sendall(
                        b"POST %s HTTP/1.1\r\nHost: x\r\nContent-Length: %s\r\n\r\n"
                        % (PATH.encode(), length)
                    )
                    assert b" 400 " in sock.makefile("rb").readline()
            still_serves(n2, n1)

        with_node(scenario)

    def test_oversized_content_length_is_rejected_before_the_body(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            with socket.create_connection(n2.server.address, TIMEOUT_S) as sock:
                head = f"POST {PATH} HTTP/1.1\r\nHost: x\r\nContent-Length: {BODY_BYTES_MAX + 1}\r\n\r\n"
                sock.sendall(head.encode())
                assert b" 413 " in sock.makefile("rb").readline()
            still_serves(n2, n1)

        with_node(scenario)

    def test_oversized_headers_return_431(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            for line in (b"X-A: " + b"a" * 200_000, b"X-B: b\r\n" * 30_000):
                with socket.create_connection(n2.server.address, TIMEOUT_S) as sock:
                    sock.sendall(b"GET /raft/v1/health/live HTTP/1.1\r\n")
                    with contextlib.suppress(ConnectionError):
                        sock.sendall(line)
                        assert b" 431 " in sock.makefile("rb").readline()
            still_serves(n2, n1)

        with_node(scenario)

    def test_incomplete_request_times_out(self, monkeypatch: Any) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            with monkeypatch.context() as patch:
                patch.setattr("raftdjango.node.link.http.server.IDLE_TIMEOUT_S", 0.05)
                # The server resets the connection if the bytes arrive after it has closed its
                # socket.
                with (
                    socket.create_connection(n2.server.address, TIMEOUT_S) as sock,
                    contextlib.suppress(ConnectionResetError),
                ):
                    sock.sendall(b"GET /raft")
                    assert sock.recv(100) == b""
            still_serves(n2, n1)

        with_node(scenario)

    def test_mutated_bodies_and_signatures_cause_no_server_error(self) -> None:
        def scenario(n2: Node, n1: Caller) -> None:
            dice = random.Random(7)
            good = encode_batch([HEARTBEAT] * 3)
            for _ in range(150):
                body = bytearray(good)
                for _ in range(dice.randrange(1, 6)):
                    body[dice.randrange(len(body))] = dice.randrange(256)
                response = n1.post(bytes(body))
                assert response.status_code in (200, 400), response.text
            for _ in range(150):
                signed = n1.sign(good)
                header = bytearray(signed.encode())
                header[dice.randrange(5, len(header))] = dice.choice(b"09af -%~")
                given = header.decode().strip()
                if given == signed:
                    continue
                response = n1.post(good, Authorization=given)
                assert response.status_code in (401, 409), (given, response.text)
            still_serves(n2, n1)

        with_node(scenario)
