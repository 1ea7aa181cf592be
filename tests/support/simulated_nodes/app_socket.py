"""Simulates the application socket between an application process and its raftnode."""

from __future__ import annotations

from functools import partial

from raftdjango.backends.node_client.stream import ConnectionLost
from raftdjango.formats.wire import application_pb2
from raftdjango.node.app_socket.frames import parse_frame
from tests.support.simulated_nodes.clockwork import PROCESS, Event, the_loop


class SimulatedAppSocket:
    """Replaces `AppSocketServer`, and holds a group's sessions."""

    def __init__(self, path, *, command_bytes_max, session) -> None:
        self._path = path
        self._session = session
        self.is_stopped = True
        self.connections: set[SimulatedStream] = set()

    def __len__(self) -> int:
        return len(self.connections)

    def start(self) -> None:
        self.is_stopped = False
        self._process = PROCESS.get()
        self._path.touch()
        the_loop().channels[self._path] = self

    def stop(self) -> None:
        self.is_stopped = True
        self._path.unlink(missing_ok=True)
        if the_loop().channels.get(self._path) is self:
            del the_loop().channels[self._path]
        for connection in list(self.connections):
            connection.close()

    @property
    def is_served(self) -> bool:
        return self._process.alive

    def open_session(self, stream: SimulatedStream):
        self.connections.add(stream)
        return self._session(stream)

    def call(self, function, *arguments) -> None:
        """Schedule a call in the raftnode's process, as if data had arrived."""
        self._process.after(the_loop().rng.expovariate(20_000), function, *arguments)


class SimulatedStream:
    """Replaces the client's `Stream`, and also acts as the session's `Connection`."""

    belongs_to_this_process = True

    def __init__(self, path, deadline: float) -> None:
        channel = the_loop().channels.get(path)
        if channel is None or not channel.is_served:
            raise ConnectionLost("no raftnode") from FileNotFoundError(str(path))
        self._channel = channel
        self._sequence = 0
        self._answers: dict[int, application_pb2.Response] = {}
        self._news = Event()
        self._closed = False
        self._session = channel._process.run(channel.open_session, self)

    @property
    def is_open(self) -> bool:
        return not self._closed and self._channel.is_served

    # -- the application process's end

    def round_trip(self, request, deadline: float):
        return self.pipeline([request], deadline)[0]

    def pipeline(self, requests, deadline: float):
        for request in requests:
            self._sequence += 1
            request.sequence = self._sequence
            self._channel.call(self._take, request.SerializeToString())
        return [self._response_to(request.sequence, deadline) for request in requests]

    def next_response(self, deadline: float):
        return self._response_to(self._sequence, deadline)

    def _response_to(self, sequence: int, deadline: float):
        while (answer := self._answers.pop(sequence, None)) is None:
            left = deadline - the_loop().time()
            if not self.is_open:
                raise ConnectionLost("The raftnode closed the connection.")
            if left <= 0:
                raise ConnectionLost("The raftnode did not respond in time.")
            self._news = Event()
            # Poll, because a killed raftnode does not notify its clients.
            self._news.wait(min(left, 0.01))
        return answer

    def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._channel.connections.discard(self)
            # Both ends call this method. Only the client's end releases row locks.
            is_raftnode = PROCESS.get(None) is self._channel._process
            self._channel.call(partial(self._session.on_closed, keeps_rows=is_raftnode))

    # -- the session's end

    def _take(self, frame: bytes) -> None:
        if not self._closed:
            self._session.handle_request(parse_frame(frame))

    def respond(self, answer) -> None:
        # Copy the response, so that the node's later changes to it have no effect.
        self._answers[answer.sequence] = application_pb2.Response.FromString(
            answer.SerializeToString()
        )
        self._news.set()

    def send_error(self, sequence: int, reason, message: str) -> None:
        answer = application_pb2.Response(sequence=sequence)
        answer.error.reason = reason
        answer.error.message = message
        self.respond(answer)

    def reject_malformed(self, sequence: int, message: str) -> None:
        self.send_error(sequence, application_pb2.ErrorResponse.MALFORMED, message)
