"""The client's end of the application socket, against a fake node that fragments responses."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.backends.node_client.stream import TIMEOUT_STEP_S, ConnectionLost, Stream
from raftdjango.formats.wire import application_pb2

NODE_TIMEOUT_S = 20.0


def frame(sequence: int, text: str = "") -> bytes:
    answer = application_pb2.Response(sequence=sequence)
    answer.status.json = text
    data = answer.SerializeToString()
    return len(data).to_bytes(4, "big") + data


class Node:
    """A fake node that accepts one client and sends `answers(sequence)` for each request."""

    def __init__(self, path: Path) -> None:
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(str(path))
        self.listener.listen()
        self.answers: Callable[[int], list[bytes]] = lambda sequence: [frame(sequence)]
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def run(self) -> None:
        client, _ = self.listener.accept()
        with client, suppress(ConnectionError):  # A client disconnects when it times out.
            while header := client.recv(4, socket.MSG_WAITALL):
                data = client.recv(int.from_bytes(header, "big"), socket.MSG_WAITALL)
                for fragment in self.answers(application_pb2.Request.FromString(data).sequence):
                    client.sendall(fragment)

    def close(self) -> None:
        self.thread.join(NODE_TIMEOUT_S)
        self.listener.close()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    node = Node(tmp_path / "socket")
    yield node
    node.close()


@pytest.fixture
def stream(node: Node, tmp_path: Path) -> Iterator[Stream]:
    stream = Stream(tmp_path / "socket", time.monotonic() + NODE_TIMEOUT_S)
    yield stream
    stream.close()


def ask(stream: Stream, wait_s: float = NODE_TIMEOUT_S) -> str:
    answer = stream.round_trip(application_pb2.Request(), time.monotonic() + wait_s)
    return answer.status.json


def test_response_split_into_two_fragments_is_reassembled(node: Node, stream: Stream) -> None:
    text = "x" * 100_000
    whole = frame(1, text)
    for cut in (1, 3, 4, 5, 50, len(whole) - 1):
        node.answers = lambda n, cut=cut: [frame(n, text)[:cut], frame(n, text)[cut:]]  # type: ignore[misc]
        assert ask(stream) == text


def test_response_sent_byte_by_byte_is_reassembled(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [bytes([byte]) for byte in frame(n, "slow")]
    assert [ask(stream), ask(stream)] == ["slow", "slow"]


def test_responses_to_other_requests_are_skipped(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [frame(n + 90, "late") + frame(n, "mine")]
    assert ask(stream) == "mine"
    node.answers = lambda n: [frame(n + 90, "late") + frame(n, "mine")[:7], frame(n, "mine")[7:]]
    assert ask(stream) == "mine"
    node.answers = lambda n: [frame(n + 90, "late"), frame(n, "mine")]
    assert ask(stream) == "mine"


def test_missing_response_times_out(node: Node, stream: Stream) -> None:
    node.answers = lambda n: []
    with pytest.raises(ConnectionLost, match="did not respond in time"):
        ask(stream, 0.01)


def test_incomplete_response_times_out(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [frame(n, "half")[:-1]]
    with pytest.raises(ConnectionLost, match="did not respond in time"):
        ask(stream, 0.01)


def test_undecodable_response_raises_connection_lost(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [b"\0\0\0\3\xff\xff\xff"]
    with pytest.raises(ConnectionLost, match="could not be decoded"):
        ask(stream)


def test_socket_timeout_follows_the_deadline_of_each_call(
    node: Node, stream: Stream, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits: list[float | None] = []
    own = stream._socket
    read = stream._read

    def noting(count: int, deadline: float) -> bytes:
        data = read(count, deadline)
        waits.append(own.gettimeout())
        return data

    monkeypatch.setattr(stream, "_read", noting)
    for wait_s in (900.0, 300.0, 18_000.0, 300.0):
        ask(stream, wait_s)
        timeout = waits.pop()
        assert timeout is not None
        assert timeout <= wait_s + TIMEOUT_STEP_S
        assert timeout > wait_s / 2
    assert not waits


@pytest.mark.parametrize("call", ["sendall", "recv"])
def test_timeout_error_of_a_signal_handler_propagates(stream: Stream, call: str) -> None:
    broken = mock.Mock(**{f"{call}.side_effect": TimeoutError("the task took too long")})
    with mock.patch.object(stream, "_socket", broken), pytest.raises(TimeoutError, match="task"):
        ask(stream)


def test_pipeline_fails_if_the_node_rejects_the_connection(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [frame(0), frame(n)]
    with pytest.raises(ConnectionLost):
        stream.pipeline([application_pb2.Request()], time.monotonic() + NODE_TIMEOUT_S)


def test_the_response_to_an_ignored_request_does_not_explain_a_closed_connection(tmp_path):
    deadline = time.monotonic() + NODE_TIMEOUT_S
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tmp_path / "socket"))
        listener.listen()
        with closing(Stream(tmp_path / "socket", deadline)) as stream:
            stream.send(application_pb2.Request(), deadline)
            with listener.accept()[0] as node:
                node.recv(100)
                node.sendall(frame(1))
            with pytest.raises(ConnectionLost):
                stream.round_trip(application_pb2.Request(), deadline)
