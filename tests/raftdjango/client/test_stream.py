"""The worker's end of the worker socket, against a fake node that splits its answers anywhere."""

from __future__ import annotations

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from unittest import mock

import pytest

from raftdjango.client.stream import TIMEOUT_STEP_S, ConnectionLost, Stream
from raftdjango.wire import application_pb2

NODE_TIMEOUT_S = 20.0


def frame(sequence: int, text: str = "") -> bytes:
    answer = application_pb2.Response(sequence=sequence)
    answer.status.json = text
    data = answer.SerializeToString()
    return len(data).to_bytes(4, "big") + data


class Node:
    """Accepts one worker and answers each request by what `answers` says for its sequence."""

    def __init__(self, path: Path) -> None:
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(str(path))
        self.listener.listen()
        self.answers: Callable[[int], list[bytes]] = lambda sequence: [frame(sequence)]
        self.thread = threading.Thread(target=self.run)
        self.thread.start()

    def run(self) -> None:
        worker, _ = self.listener.accept()
        with worker, suppress(ConnectionError):  # A worker whose time is up does not wait.
            while header := worker.recv(4, socket.MSG_WAITALL):
                data = worker.recv(int.from_bytes(header, "big"), socket.MSG_WAITALL)
                for piece in self.answers(application_pb2.Request.FromString(data).sequence):
                    worker.sendall(piece)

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


def test_answers_in_pieces(node: Node, stream: Stream) -> None:
    text = "x" * 100_000
    whole = frame(1, text)
    for cut in (1, 3, 4, 5, 50, len(whole) - 1):
        node.answers = lambda n, cut=cut: [frame(n, text)[:cut], frame(n, text)[cut:]]  # type: ignore[misc]
        assert ask(stream) == text


def test_answers_byte_by_byte(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [bytes([byte]) for byte in frame(n, "slow")]
    assert [ask(stream), ask(stream)] == ["slow", "slow"]


def test_answers_to_earlier_requests_are_passed_over(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [frame(n + 90, "late") + frame(n, "mine")]
    assert ask(stream) == "mine"
    node.answers = lambda n: [frame(n + 90, "late") + frame(n, "mine")[:7], frame(n, "mine")[7:]]
    assert ask(stream) == "mine"
    node.answers = lambda n: [frame(n + 90, "late"), frame(n, "mine")]
    assert ask(stream) == "mine"


def test_no_answer_is_known_at_the_deadline(node: Node, stream: Stream) -> None:
    node.answers = lambda n: []
    with pytest.raises(ConnectionLost, match="did not respond in time"):
        ask(stream, 0.01)


def test_half_an_answer_is_none(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [frame(n, "half")[:-1]]
    with pytest.raises(ConnectionLost, match="did not respond in time"):
        ask(stream, 0.01)


def test_what_is_no_answer(node: Node, stream: Stream) -> None:
    node.answers = lambda n: [b"\0\0\0\3\xff\xff\xff"]
    with pytest.raises(ConnectionLost, match="could not be decoded"):
        ask(stream)


def test_each_call_waits_as_long_as_it_may(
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
def test_a_signal_handlers_timeout_is_not_the_sockets(stream: Stream, call: str) -> None:
    broken = mock.Mock(**{f"{call}.side_effect": TimeoutError("the task took too long")})
    with mock.patch.object(stream, "_socket", broken), pytest.raises(TimeoutError, match="task"):
        ask(stream)
