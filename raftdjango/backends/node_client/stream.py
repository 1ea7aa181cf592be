"""A blocking connection to the application socket that exchanges length-prefixed frames.

Every failure raises `ConnectionLost`. `SocketClient` decides how a failure affects a proposal.
"""

from __future__ import annotations

import os
import select
import socket
import time
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.formats.wire import application_pb2
from raftdjango.utils.files.socket_paths import socket_address
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

HEADER_BYTES = 4
RESPONSE_BYTES_MAX = 512 * 1024 * 1024
RECEIVE_BYTES = 16 * 1024
TIMEOUT_STEP_S = 0.1
"""Socket timeouts are rounded up to a multiple of this value to avoid a system call per request."""


class ConnectionLost(Exception):
    """The raftnode cannot be reached, has closed the connection, or did not respond in time."""


class Stream:
    """A connected socket that belongs to one process."""

    def __init__(self, path: Path, deadline: float) -> None:
        """Connect to the socket at `path`, or raise `ConnectionLost`."""
        if not IS_UNIX:
            raise ConnectionLost(UNIX_REQUIRED)
        self._pid = os.getpid()
        self._sequence = 0
        self._buffer = bytearray()
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self._timeout_steps = 0
        try:
            self._set_timeout(deadline)
            with socket_address(path) as address:
                self._socket.connect(address)
        except OSError as error:
            self._socket.close()
            raise _connection_error(error) from error
        # Prefer `poll`, because Python's `select` fails for file descriptors of 1024 and above.
        # `poll` is unavailable under eventlet.
        self._poll = select.poll() if hasattr(select, "poll") else None
        if self._poll is not None:
            self._poll.register(self._socket, select.POLLIN)

    @property
    def belongs_to_this_process(self) -> bool:
        """Whether this process opened the connection. A forked child must not reuse it."""
        return self._pid == os.getpid()

    @property
    def is_open(self) -> bool:
        """Whether the connection to the raftnode still appears to be open.

        The client checks this before it sends a proposal. Otherwise, the first proposal after a
        raftnode restart would have to be treated as possibly accepted.
        """
        while self._is_readable():
            # Only a request whose sender has lost interest can still get a response.
            if not self._discard_response():
                return False
        return True

    def _is_readable(self) -> bool:
        if self._poll is None:
            return bool(select.select([self._socket], [], [], 0)[0])
        return bool(self._poll.poll(0))

    def _discard_response(self) -> bool:
        """Return False after EOF or a final error message."""
        try:
            return self._receive(time.monotonic()).sequence != 0
        except ConnectionLost:
            return False

    def close(self) -> None:
        """Close this process's end of the connection."""
        self._socket.close()

    def round_trip(
        self, request: application_pb2.Request, deadline: float
    ) -> application_pb2.Response:
        """Send one request and wait for its response."""
        return self._send(self._frame(request), deadline) or self.next_response(deadline)

    def send(self, request: application_pb2.Request, deadline: float) -> None:
        """Send one request. The caller may wait for its response, or may ignore the response."""
        if final_response := self._send(self._frame(request), deadline):
            raise ConnectionLost(final_response.error.message)

    def pipeline(
        self, requests: Sequence[application_pb2.Request], deadline: float
    ) -> list[application_pb2.Response]:
        """Send several requests at once, and return their responses in the same order.

        The requests must not cause interim responses.
        """
        final_response = self._send(b"".join(map(self._frame, requests)), deadline)
        responses: dict[int, application_pb2.Response] = {}
        for request in requests:
            while request.sequence not in responses:
                response = final_response or self._receive(deadline)
                if final_response or not response.sequence:
                    raise ConnectionLost(response.error.message)
                responses[response.sequence] = response
        return [responses[request.sequence] for request in requests]

    def _frame(self, request: application_pb2.Request) -> bytes:
        self._sequence += 1
        request.sequence = self._sequence
        data = request.SerializeToString()
        return len(data).to_bytes(HEADER_BYTES, "big") + data

    def _send(self, data: bytes, deadline: float) -> application_pb2.Response | None:
        """Send frames. If the node has closed the connection, return its last response."""
        try:
            self._set_timeout(deadline)
            self._socket.sendall(data)
        except TimeoutError as error:
            _reraise_if_from_signal(error)
            raise ConnectionLost("Timed out sending the request to the raftnode.") from error
        except OSError as error:
            # The node may have sent a more informative error before it closed the connection.
            return self._final_response(error)
        return None

    def next_response(self, deadline: float) -> application_pb2.Response:
        """Wait for the next response to the most recent request."""
        while True:
            response = self._receive(deadline)
            if response.sequence in (self._sequence, 0):
                return response

    def _final_response(self, error: OSError) -> application_pb2.Response:
        try:
            return self.next_response(time.monotonic() + 1.0)
        except ConnectionLost:
            raise _connection_error(error) from error

    def _receive(self, deadline: float) -> application_pb2.Response:
        buffer = self._buffer
        if not buffer:
            data = self._read(RECEIVE_BYTES, deadline)
            if int.from_bytes(data[:HEADER_BYTES], "big") == len(data) - HEADER_BYTES:
                # Fast path: the data is exactly one complete response.
                return _parse_response(data[HEADER_BYTES:])
            buffer += data
        size = -1
        while True:
            if size < 0 and len(buffer) >= HEADER_BYTES:
                size = int.from_bytes(buffer[:HEADER_BYTES], "big")
                if size > RESPONSE_BYTES_MAX:
                    raise ConnectionLost(f"The raftnode's response is too large ({size} bytes).")
            if 0 <= size <= len(buffer) - HEADER_BYTES:
                frame = bytes(buffer[HEADER_BYTES : HEADER_BYTES + size])
                del buffer[: HEADER_BYTES + size]
                return _parse_response(frame)
            buffer += self._read(max(RECEIVE_BYTES, min(size, 1024 * 1024)), deadline)

    def _read(self, count: int, deadline: float) -> bytes:
        try:
            self._set_timeout(deadline)
            data = self._socket.recv(count)
        except TimeoutError as error:
            _reraise_if_from_signal(error)
            raise ConnectionLost("The raftnode did not respond in time.") from error
        except OSError as error:
            raise _connection_error(error) from error
        if not data:
            raise ConnectionLost("The raftnode closed the connection.")
        return data

    def _set_timeout(self, deadline: float) -> None:
        """Set the socket timeout to the time until the deadline, rounded up to `TIMEOUT_STEP_S`."""
        # A timeout of zero would make the socket non-blocking.
        steps = max(int((deadline - time.monotonic()) / TIMEOUT_STEP_S) + 1, 1)
        if steps != self._timeout_steps:
            self._timeout_steps = steps
            self._socket.settimeout(steps * TIMEOUT_STEP_S)


def _connection_error(error: OSError) -> ConnectionLost:
    return ConnectionLost(f"The connection to the raftnode failed: {error}.")


def _reraise_if_from_signal(error: TimeoutError) -> None:
    """Re-raise the error if it was raised by a signal handler rather than by the socket.

    A handler that enforces a time limit may also raise `TimeoutError`, with a different message.
    """
    if error.args != ("timed out",):
        raise error


def _parse_response(frame: bytes) -> application_pb2.Response:
    try:
        return application_pb2.Response.FromString(frame)
    except DecodeError as error:
        raise ConnectionLost("The raftnode's response could not be decoded.") from error
