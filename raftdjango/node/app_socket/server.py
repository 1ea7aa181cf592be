"""The application socket's server, which exchanges framed protobuf messages with its clients.

This module handles connections, framing and flow control, and `sessions.py` handles the requests.
Access is controlled by file permissions: a user who can write the database file can also connect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from functools import partial
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import DecodeError

from raftdjango.formats.wire import application_pb2
from raftdjango.node.app_socket.frames import parse_frame, parse_large_frame
from raftdjango.node.limits import (
    APP_CONNECTIONS_MAX,
    APP_FRAME_OVERHEAD,
    APP_INPUT_BYTES_MAX,
)
from raftdjango.node.link.sockets import disable_write_buffering
from raftdjango.node.resources import is_descriptor_reserved
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.socket_paths import socket_address

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.app_socket.frames import ParsedRequest

logger = logging.getLogger("raftdjango.node")

BACKLOG = 512
ACCEPT_RETRY_DELAY_S = 0.5
"""Delay before retrying a failed `accept`. The usual cause is a lack of file descriptors."""
HEADER_BYTES = 4
UNRESERVED_FRAME_BYTES_MAX = 256 * 1024
"""Frames up to this size are read without reserving memory.

The socket buffers already limit the memory that such frames can use.
"""
INLINE_FRAME_BYTES_MAX = 32 * 1024
"""Frames above this size are parsed in a thread, because they may contain thousands of rows."""
OUT_OF_FILES = (
    "The raftnode has reached its limit of open files. Raise the hard limit (LimitNOFILE under "
    "systemd) or run fewer application processes."
)


class Session(Protocol):
    """Handles the requests of one connection."""

    def handle_request(self, parsed: ParsedRequest) -> None:
        """Handle a request and send the response through the session's connection."""

    def on_closed(self, *, keeps_rows: bool = False) -> None:
        """Clean up after the connection has closed. The client's proposals are not canceled.

        `keeps_rows` is true unless the application process itself has closed the connection. Its
        transactions may then still be running, and rely on their row locks.
        """


class AppSocketServer:
    """Listens on a group's socket, and limits the number and memory use of its connections."""

    def __init__(
        self, path: Path, *, command_bytes_max: int, session: Callable[[Connection], Session]
    ) -> None:
        self._path = path
        self._create_session = session
        self._listener: socket.socket | None = None
        self._opening_tasks: set[asyncio.Task[object]] = set()
        self.is_stopped = True
        self._connections: set[Connection] = set()
        self._total_reserved_bytes = 0
        self._paused_connections: list[Connection] = []
        self.frame_bytes_max = command_bytes_max + APP_FRAME_OVERHEAD

    def __len__(self) -> int:
        return len(self._connections)

    def start(self) -> None:
        """Listen on the socket.

        The caller holds the data directory's lock, so any existing socket file must be stale.
        """
        self.is_stopped = False
        unsynced.remove(self._path)
        with contextlib.ExitStack() as on_error:
            listener = on_error.enter_context(socket.socket(socket.AF_UNIX))
            with socket_address(self._path) as address:
                listener.bind(address)
            self._path.chmod(0o600)
            listener.listen(BACKLOG)
            listener.setblocking(False)  # noqa: FBT003
            on_error.pop_all()
        self._listener = listener
        self._listen()

    def _listen(self) -> None:
        if self._listener is not None:
            asyncio.get_running_loop().add_reader(self._listener, self._accept, self._listener)

    def _accept(self, listener: socket.socket) -> None:
        """Accept one connection per iteration of the event loop.

        The built-in asyncio server accepts a whole burst of connections before any of them can be
        rejected, which would use up file descriptors that the node itself needs.
        """
        loop = asyncio.get_running_loop()
        try:
            accepted, _ = listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("Could not accept a connection from an application process: %s", error)
            loop.remove_reader(listener)
            loop.call_later(ACCEPT_RETRY_DELAY_S, self._listen)
            return
        task = loop.create_task(loop.connect_accepted_socket(lambda: Connection(self), accepted))
        self._opening_tasks.add(task)
        task.add_done_callback(partial(self._on_opened, accepted))

    def _on_opened(self, accepted: socket.socket, task: asyncio.Task[object]) -> None:
        self._opening_tasks.discard(task)
        if task.cancelled() or task.exception() is not None:
            accepted.close()

    def stop(self) -> None:
        """Stop listening and close all connections. Clients will reconnect and retry."""
        self.is_stopped = True
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
            unsynced.remove(self._path)
        for connection in list(self._connections):
            connection.close()

    def open_session(self, connection: Connection) -> Session | None:
        """Return a session for a new connection, or None if there are too many connections."""
        if len(self._connections) >= APP_CONNECTIONS_MAX:
            return None
        self._connections.add(connection)
        return self._create_session(connection)

    def forget(self, connection: Connection) -> None:
        """Stop tracking a connection that has closed."""
        self._connections.discard(connection)
        with contextlib.suppress(ValueError):
            self._paused_connections.remove(connection)

    def reserve(self, connection: Connection, size: int) -> bool:
        """Reserve memory for a large frame, and return whether that succeeded.

        If the reservation fails, the connection must pause until `retry_reservation` is called.
        """
        if self._total_reserved_bytes and self._total_reserved_bytes + size > APP_INPUT_BYTES_MAX:
            self._paused_connections.append(connection)
            return False
        self._total_reserved_bytes += size
        return True

    def free(self, size: int) -> None:
        """Release a memory reservation and let the paused connections retry."""
        self._total_reserved_bytes -= size
        paused, self._paused_connections = self._paused_connections, []
        for connection in paused:
            connection.retry_reservation()


class Responder:
    """The interface through which a session sends responses to its client."""

    def respond(self, response: application_pb2.Response) -> None:
        """Send a response, or discard it if the client has disconnected."""
        raise NotImplementedError

    def close(self) -> None:
        """Close the session and the connection."""
        raise NotImplementedError

    def send_error(self, sequence: int, reason: int, message: str) -> None:
        """Send an error response to the request with the given sequence number."""
        response = application_pb2.Response(sequence=sequence)
        response.error.reason = reason  # type: ignore[assignment]
        response.error.message = message
        self.respond(response)

    def reject_malformed(self, sequence: int, message: str) -> None:
        """Reject a malformed request and disconnect the client, which can no longer be trusted."""
        self.send_error(sequence, application_pb2.ErrorResponse.MALFORMED, message)
        self.close()


class Connection(Responder, asyncio.Protocol):
    """Parses requests and serializes responses for one connection from an application process."""

    def __init__(self, server: AppSocketServer) -> None:
        self._server = server
        self._transport: asyncio.Transport | None = None
        self._session: Session | None = None
        self._buffer = bytearray()
        self._reserved_bytes = 0
        self._is_parsing = False
        self._awaits_reservation = False
        self._is_send_buffer_full = False
        self._is_reading_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = disable_write_buffering(transport)
        if self._server.is_stopped:
            # The connection was accepted just before the server stopped. If it stayed open, the
            # client would keep sending requests to a stopped group.
            self.close()
            return
        if is_descriptor_reserved(transport.get_extra_info("socket").fileno()):
            self.send_error(0, application_pb2.ErrorResponse.BUSY, OUT_OF_FILES)
            self.close()
            return
        self._session = self._server.open_session(self)
        if self._session is None:
            self.send_error(
                0,
                application_pb2.ErrorResponse.BUSY,
                "Too many application processes are connected to this node.",
            )
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._server.forget(self)
        self._release_reservation()
        if self._session is not None:
            self._session.on_closed()
            self._session = None

    def data_received(self, data: bytes) -> None:
        size = len(data) - HEADER_BYTES
        # Bypass the buffer in the common case where the data is exactly one small frame.
        if (
            not self._buffer
            and not self._is_blocked
            and 0 < size <= INLINE_FRAME_BYTES_MAX
            and int.from_bytes(data[:HEADER_BYTES], "big") == size
        ):
            self._handle_frame(data[HEADER_BYTES:])
            return
        self._buffer += data
        self._process_buffer()

    def pause_writing(self) -> None:
        """Stop reading requests because the client is not reading its responses."""
        self._is_send_buffer_full = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Resume reading requests now that the client has read its responses."""
        self._is_send_buffer_full = False
        self._process_buffer()

    def retry_reservation(self) -> None:
        """Retry reserving memory for a large frame after another reservation was released."""
        self._awaits_reservation = False
        self._process_buffer()

    def respond(self, response: application_pb2.Response) -> None:
        """Send a response, or discard it if the client has disconnected."""
        if self._transport is not None:
            data = response.SerializeToString()
            self._transport.write(len(data).to_bytes(HEADER_BYTES, "big") + data)

    def close(self) -> None:
        """Close the connection after the buffered responses have been sent."""
        if self._session is not None:
            self._session.on_closed(keeps_rows=True)
            self._session = None
        if self._transport is not None:
            self._transport.close()

    @property
    def _is_blocked(self) -> bool:
        """Whether further requests have to wait."""
        return self._is_parsing or self._awaits_reservation or self._is_send_buffer_full

    def _update_reading(self) -> None:
        """Pause or resume reading from the socket. Pausing applies backpressure to the client."""
        transport = self._transport
        if transport is not None and not transport.is_closing():
            if self._is_blocked and not self._is_reading_paused:
                self._is_reading_paused = True
                transport.pause_reading()
            elif not self._is_blocked and self._is_reading_paused:
                self._is_reading_paused = False
                transport.resume_reading()

    def _process_buffer(self) -> None:
        """Handle every complete frame in the buffer, then pause or resume reading."""
        self._handle_frames()
        self._update_reading()

    def _handle_frames(self) -> None:
        buffer = self._buffer
        while self._session is not None and not self._is_blocked and len(buffer) >= HEADER_BYTES:
            size = int.from_bytes(buffer[:HEADER_BYTES], "big")
            if size > self._server.frame_bytes_max:
                self.reject_malformed(
                    0,
                    f"The frame is {size} bytes, which exceeds this node's limit of "
                    f"{self._server.frame_bytes_max} bytes.",
                )
                return
            if size > UNRESERVED_FRAME_BYTES_MAX and not self._reserve(size):
                return
            end = HEADER_BYTES + size
            if len(buffer) < end:
                return
            if size > INLINE_FRAME_BYTES_MAX:
                self._buffer = buffer[end:]
                self._parse_in_thread(buffer, end)
                return
            frame = bytes(buffer[HEADER_BYTES:end])
            del buffer[:end]
            self._handle_frame(frame)
            self._release_reservation()

    def _handle_frame(self, frame: bytes) -> None:
        try:
            parsed = parse_frame(frame)
        except DecodeError:
            self._reject_invalid_frame()
            return
        if self._session is not None:
            self._session.handle_request(parsed)

    def _parse_in_thread(self, buffer: bytearray, end: int) -> None:
        """Parse the first frame of `buffer` in a thread. Later frames are handled afterward."""
        self._is_parsing = True
        loop = asyncio.get_running_loop()
        future = loop.run_in_executor(None, parse_large_frame, buffer, HEADER_BYTES, end)
        future.add_done_callback(self._on_parsed)

    def _on_parsed(self, future: asyncio.Future[ParsedRequest]) -> None:
        self._is_parsing = False
        if future.cancelled():
            return
        if self._session is None or self._transport is None:
            future.exception()  # Retrieve any exception so that asyncio does not log it.
            return
        try:
            self._session.handle_request(future.result())
        except DecodeError:
            self._reject_invalid_frame()
        except Exception as error:
            # Close the connection after any error, such as a MemoryError. Otherwise, the client
            # would wait for a response that is never sent.
            logger.error("Could not process a request from an application process.", exc_info=error)
            self.close()
        else:
            self._release_reservation()
            self._process_buffer()

    def _reject_invalid_frame(self) -> None:
        self.reject_malformed(0, "The frame is not a valid application socket request.")

    def _reserve(self, size: int) -> bool:
        """Reserve memory for an incoming frame. Return False if the frame has to wait."""
        if self._reserved_bytes:
            return True
        if self._server.reserve(self, size):
            self._reserved_bytes = size
            return True
        self._awaits_reservation = True
        return False

    def _release_reservation(self) -> None:
        if self._reserved_bytes:
            size = self._reserved_bytes
            self._reserved_bytes = 0
            self._server.free(size)
