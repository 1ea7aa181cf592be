"""The HTTP server by itself: the order of responses, its limits, timeouts and connections."""

from __future__ import annotations

import asyncio
import json
import socket
import threading
from typing import Any

import pytest
import uvloop

from raftdjango.node.link.batches import encode_batch
from raftdjango.node.link.http import server as http_server
from raftdjango.node.link.http.wire import BODY_BYTES_MAX
from raftdjango.node.link.sockets import wrap_in_streams
from tests.support.peers.callers import HEARTBEAT
from tests.support.peers.connections import GONE, LIVE, READY, Client, signed, with_node
from tests.support.peers.nodes import Node
from tests.support.waiting import TIMEOUT_S, await_until

pytestmark = pytest.mark.extended


class TestRequests:
    def test_pipelined_requests_are_answered_in_order(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            client.writer.write((READY + LIVE + GONE) * 3 + LIVE[:30])
            statuses = [(await client.answer())[0] for _ in range(9)]
            assert statuses == [503, 200, 404] * 3
            assert (await client.ask(LIVE[30:]))[0] == 200

        with_node(scenario)

    def test_chunked_body_with_trailer_is_accepted(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = encode_batch([HEARTBEAT])
            head = signed(node, body, **{"Content-Length": "", "Transfer-Encoding": "chunked"})
            chunks = b"".join(b"1\r\n%c\r\n" % byte for byte in body)
            data = head + chunks + b"0\r\nContent-Type: text/plain\r\n\r\n"
            assert (await client.ask(data))[0] == 200
            assert node.group.items == [HEARTBEAT]

        with_node(scenario)

    def test_head_has_no_body(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            client.writer.write(b"HEAD" + LIVE[3:])
            status, headers = await client.head()
            assert status == 200
            assert int(headers["content-length"]) > 0
            assert json.loads((await client.ask(LIVE))[2]) == {"status": "ok"}

        with_node(scenario)

    def test_expect_100_continue_is_supported(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = encode_batch([HEARTBEAT])
            client.writer.write(signed(node, body, Expect="100-continue"))
            assert (await client.head())[0] == 100
            assert (await client.ask(body))[0] == 200

        with_node(scenario)

    def test_underscore_in_header_name_is_not_read_as_hyphen(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = encode_batch([HEARTBEAT])
            given = signed(node, body, Content_Type="text/plain", Content_Length="x")
            assert (await client.ask(given + body))[0] == 200

        with_node(scenario)

    def test_last_response_has_connection_close_header(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            closing = LIVE.replace(b"Host: x", b"Host: x\r\nConnection: close")
            assert (await client.ask(LIVE + closing))[0] == 200
            assert (await client.answer())[1]["connection"] == "close"
            assert await client.ended()
            client = await Client.to(node)
            client.writer.write(READY + b"nonsense\r\n\r\n" + LIVE)
            assert (await client.answer())[0] == 503
            status, headers, body = await client.answer()
            assert (status, headers["connection"]) == (400, "close")
            assert json.loads(body)["code"] == "malformed"
            assert await client.ended()

        with_node(scenario)


class TestLimits:
    def test_request_after_body_of_maximum_size_is_answered(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = bytes(BODY_BYTES_MAX)
            client.writer.write(signed(node, body) + body + LIVE)
            assert (await client.answer())[0] == 400
            assert (await client.answer())[0] == 200

        with_node(scenario)

    def test_client_can_finish_sending_oversized_body_and_read_413(self) -> None:
        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = bytes(BODY_BYTES_MAX + 1)
            client.writer.write(signed(node, b"", **{"Content-Length": str(len(body))}) + body)
            await client.writer.drain()
            assert (await client.answer())[0] == 413
            assert await client.ended()

        with_node(scenario)

    def test_connection_over_the_limit_gets_503(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(http_server, "CONNECTIONS_MAX", 2)

        async def scenario(node: Node) -> None:
            clients = [await Client.to(node) for _ in range(2)]
            for client in clients:
                assert (await client.ask(LIVE))[0] == 200
            status, _, body = await (await Client.to(node)).ask(LIVE)
            assert (status, json.loads(body)["code"]) == (503, "busy")
            clients[0].writer.close()
            await await_until(lambda: len(node.server.connections) < 3, "a connection to close")
            assert (await clients[1].ask(LIVE))[0] == 200

        with_node(scenario)


class TestTimeouts:
    @pytest.mark.parametrize("begun", [b"", b"GET /"])
    def test_connection_is_closed_if_next_request_times_out(
        self, begun: bytes, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        def status() -> dict[str, bool]:
            # The first request has arrived, so the short timeout applies only to the second.
            monkeypatch.setattr(http_server, "IDLE_TIMEOUT_S", 0.05)
            return {"ready": True}

        async def scenario(node: Node) -> None:
            node.group.status = status
            client = await Client.to(node)
            assert (await client.ask(READY + begun))[0] == 200
            assert await client.ended()

        with_node(scenario)

    def test_incomplete_body_gets_408(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(http_server, "BODY_TIMEOUT_S", 0.05)

        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            body = encode_batch([HEARTBEAT])
            status, _, said = await client.ask(signed(node, body) + body[:-1])
            assert (status, json.loads(said)["code"]) == (408, "timeout")
            assert not node.group.items

        with_node(scenario)

    def test_client_that_does_not_read_is_disconnected(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(http_server, "DRAIN_TIMEOUT_S", 0.05)

        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            client.writer.transport.pause_reading()
            node.group.reported_status = {"ready": True, "disk_low": "x" * 20_000_000}
            await await_until(lambda: node.server.connections, "the connection")
            client.writer.write(READY)
            await await_until(lambda: not node.server.connections, "a connection to close")

        with_node(scenario)


class TestShutdown:
    def test_stop_finishes_active_requests_and_closes_idle_connections(
        self, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        monkeypatch.setattr(http_server, "STOP_TIMEOUT_S", TIMEOUT_S)
        entered = threading.Event()
        resume = threading.Event()
        view = http_server.HttpServer._call_view

        def slow(self: Any, *arguments: Any) -> Any:
            entered.set()
            resume.wait(TIMEOUT_S)
            return view(self, *arguments)

        async def scenario(node: Node) -> None:
            idle = await Client.to(node)
            busy = await Client.to(node)
            assert (await idle.ask(GONE))[0] == 404
            monkeypatch.setattr(http_server.HttpServer, "_call_view", slow)
            busy.writer.write(GONE)
            await asyncio.to_thread(entered.wait, TIMEOUT_S)
            stopping = asyncio.ensure_future(node.server.stop())
            assert await idle.ended()
            resume.set()
            assert (await busy.answer())[0] == 404
            assert await busy.ended()
            await stopping
            assert not node.server.connections
            with pytest.raises(ConnectionError):
                await Client.to(node)

        with_node(scenario)

    def test_a_stop_does_not_wait_for_ever(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(http_server, "STOP_TIMEOUT_S", 0.05)

        async def scenario(node: Node) -> None:
            client = await Client.to(node)
            client.writer.write(signed(node, b"", **{"Content-Length": "9"}) + b"x")
            await await_until(lambda: any(node.server.connections.values()), "a busy connection")
            await node.server.stop()
            assert await client.ended()

        with_node(scenario)


def test_server_works_on_uvloop() -> None:
    async def scenario(node: Node) -> None:
        client = await Client.to(node)
        body = encode_batch([HEARTBEAT])
        assert (await client.ask(signed(node, body) + body))[0] == 200
        assert (await client.ask(READY))[0] == 503
        assert (await client.ask(b"nonsense\r\n\r\n"))[0] == 400
        assert await client.ended()

    with_node(scenario, loop_factory=uvloop.new_event_loop)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_connection_that_is_cancelled_while_it_opens_is_closed_once(run) -> None:
    async def scenario(connection: socket.socket) -> None:
        opening = asyncio.create_task(wrap_in_streams(connection))
        await asyncio.sleep(0)
        opening.cancel()
        with pytest.raises(asyncio.CancelledError):
            await opening
        with socket.socket() as successor:  # This socket gets the lowest free descriptor.
            connection.close()
            await asyncio.sleep(0)
            assert successor.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE) == socket.SOCK_STREAM

    with socket.create_server(("127.0.0.1", 0)) as listener:
        connection = socket.create_connection(listener.getsockname())
        connection.setblocking(False)
        with listener.accept()[0] as other_end:
            run(scenario(connection))
            assert other_end.recv(1) == b""
