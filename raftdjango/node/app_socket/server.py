"""The server of the worker socket, which exchanges framed protobuf messages with workers.

This module handles connections, frames and flow control. `sessions.py` handles the requests. File
permissions protect the socket: a user who may write the database file may also connect.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
from functools import partial
from typing import TYPE_CHECKING, Protocol

from google.protobuf.message import DecodeError

from raftdjango.node.app_socket.frames import parse_frame, parse_large_frame
from raftdjango.node.limits import (
    APP_CONNECTIONS_MAX,
    APP_FRAME_OVERHEAD,
    APP_INPUT_BYTES_MAX,
)
from raftdjango.node.link.sockets import sending_at_once
from raftdjango.node.resources import is_reserved
from raftdjango.wire import application_pb2

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.app_socket.frames import ParsedRequest

logger = logging.getLogger("raftdjango.node")

BACKLOG = 512
ACCEPT_AGAIN_S = 0.5
"""The pause after `accept` has failed, most likely because no file descriptor was free."""
HEADER_BYTES = 4
SMALL_FRAME_BYTES = 256 * 1024
"""Frames up to this size need no reservation of memory, because the socket buffers limit them."""
LARGE_FRAME_BYTES = 32 * 1024
"""Larger frames are parsed in a thread, because they may have thousands of rows to validate."""
OUT_OF_FILES = (
    "the raftnode has reached its limit of open files; raise the hard limit (LimitNOFILE under "
    "systemd), or run fewer workers"
)


class Session(Protocol):
    """The handler of one connection's requests."""

    def request(self, parsed: ParsedRequest) -> None:
        """Handle a request, and answer it through the session's connection."""

    def closed(self) -> None:
        """Handle the end of the connection. Proposals that the worker has made continue."""


class AppSocketServer:
    """The listening socket of one group. It limits the connections and their unfinished frames."""

    def __init__(
        self, path: Path, *, command_bytes_max: int, session: Callable[[Connection], Session]
    ) -> None:
        self._path = path
        self._session = session
        self._listener: socket.socket | None = None
        self._opening: set[asyncio.Task[object]] = set()
        self.is_stopped = True
        self._connections: set[Connection] = set()
        self._input_bytes = 0
        self._paused: list[Connection] = []
        self.frame_bytes_max = command_bytes_max + APP_FRAME_OVERHEAD

    def __len__(self) -> int:
        return len(self._connections)

    def start(self) -> None:
        """Listen on the socket.

        An existing socket file is stale, because the caller holds the data directory's lock.
        """
        self.is_stopped = False
        self._path.unlink(missing_ok=True)
        with contextlib.ExitStack() as on_error:
            listener = on_error.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(str(self._path))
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
        """Accept one connection in each turn of the event loop.

        The event loop's own server would accept a whole burst before it refuses the first, and so
        take the descriptors that the node needs itself.
        """
        loop = asyncio.get_running_loop()
        try:
            accepted, _ = listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("No worker's connection could be accepted: %s", error)
            loop.remove_reader(listener)
            loop.call_later(ACCEPT_AGAIN_S, self._listen)
            return
        task = loop.create_task(loop.connect_accepted_socket(lambda: Connection(self), accepted))
        self._opening.add(task)
        task.add_done_callback(partial(self._on_opened, accepted))

    def _on_opened(self, accepted: socket.socket, task: asyncio.Task[object]) -> None:
        self._opening.discard(task)
        if task.cancelled() or task.exception() is not None:
            accepted.close()

    def stop(self) -> None:
        """Close every connection. The clients will repeat their requests to the next raftnode."""
        self.is_stopped = True
        if self._listener is not None:
            asyncio.get_running_loop().remove_reader(self._listener)
            self._listener.close()
            self._listener = None
            self._path.unlink(missing_ok=True)
        for connection in list(self._connections):
            connection.close()

    def open_session(self, connection: Connection) -> Session | None:
        """Return a session for a new connection, or None if there are too many connections."""
        if len(self._connections) >= APP_CONNECTIONS_MAX:
            return None
        self._connections.add(connection)
        return self._session(connection)

    def forget(self, connection: Connection) -> None:
        """Forget a connection that has closed."""
        self._connections.discard(connection)
        with contextlib.suppress(ValueError):
            self._paused.remove(connection)

    def reserve(self, connection: Connection, size: int) -> bool:
        """Reserve memory for a large frame, and return whether that succeeded.

        If not, the connection must pause until its `retry_reservation` is called.
        """
        if self._input_bytes and self._input_bytes + size > APP_INPUT_BYTES_MAX:
            self._paused.append(connection)
            return False
        self._input_bytes += size
        return True

    def free(self, size: int) -> None:
        """Release a reservation, and let the paused connections try again."""
        self._input_bytes -= size
        paused, self._paused = self._paused, []
        for connection in paused:
            connection.retry_reservation()


class Answering:
    """The end of a worker's connection through which its session answers."""

    def answer(self, answer: application_pb2.Response) -> None:
        """Send an answer, or drop it if the worker is gone."""
        raise NotImplementedError

    def close(self) -> None:
        """End the session and the connection."""
        raise NotImplementedError

    def refuse(self, sequence: int, reason: int, message: str) -> None:
        """Answer with a refusal."""
        answer = application_pb2.Response(sequence=sequence)
        answer.error.reason = reason  # type: ignore[assignment]
        answer.error.message = message
        self.answer(answer)

    def malformed(self, sequence: int, message: str) -> None:
        """Refuse a malformed request, and close the connection, which is no longer trusted."""
        self.refuse(sequence, application_pb2.ErrorResponse.MALFORMED, message)
        self.close()


class Connection(Answering, asyncio.Protocol):
    """One worker's connection. It turns bytes into requests, and answers into bytes."""

    def __init__(self, socket: AppSocketServer) -> None:
        self._socket = socket
        self._transport: asyncio.Transport | None = None
        self._session: Session | None = None
        self._buffer = bytearray()
        self._reserved = 0
        self._parsing = False
        self._awaits_reservation = False
        self._answers_pile_up = False
        self._reading_paused = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = sending_at_once(transport)
        if self._socket.is_stopped:
            # The connection was accepted just before the stop. If it stayed open, the worker would
            # keep sending requests to a stopped group.
            self.close()
            return
        if is_reserved(transport.get_extra_info("socket").fileno()):
            self.refuse(0, application_pb2.ErrorResponse.BUSY, OUT_OF_FILES)
            self.close()
            return
        self._session = self._socket.open_session(self)
        if self._session is None:
            self.refuse(
                0, application_pb2.ErrorResponse.BUSY, "too many workers are connected to this node"
            )
            self.close()

    def connection_lost(self, exc: Exception | None) -> None:
        self._transport = None
        self._socket.forget(self)
        self._release()
        if self._session is not None:
            self._session.closed()
            self._session = None

    def data_received(self, data: bytes) -> None:
        size = len(data) - HEADER_BYTES
        small = not self._buffer and not self._is_blocked and 0 < size <= LARGE_FRAME_BYTES
        if small and int.from_bytes(data[:HEADER_BYTES], "big") == size:
            self._handle_frame(data[HEADER_BYTES:])  # The usual case is exactly one whole frame.
            return
        self._buffer += data
        self._process_buffer()

    def pause_writing(self) -> None:
        """Stop reading requests, because the worker is not reading its answers."""
        self._answers_pile_up = True
        self._update_reading()

    def resume_writing(self) -> None:
        """Read requests again, because the worker has read its answers."""
        self._answers_pile_up = False
        self._process_buffer()

    def retry_reservation(self) -> None:
        """Try again to reserve memory for a large frame, because another frame is done."""
        self._awaits_reservation = False
        self._process_buffer()

    def answer(self, answer: application_pb2.Response) -> None:
        """Send an answer, or drop it if the worker is gone."""
        if self._transport is not None:
            data = answer.SerializeToString()
            self._transport.write(len(data).to_bytes(HEADER_BYTES, "big") + data)

    def close(self) -> None:
        """Close the connection after the pending answers are sent."""
        if self._session is not None:
            self._session.closed()
            self._session = None
        if self._transport is not None:
            self._transport.close()

    @property
    def _is_blocked(self) -> bool:
        """Whether further requests have to wait."""
        return self._parsing or self._awaits_reservation or self._answers_pile_up

    def _update_reading(self) -> None:
        """Pause or resume reading from the socket. Unread data waits on the worker's side."""
        transport = self._transport
        if transport is not None and not transport.is_closing():
            if self._is_blocked and not self._reading_paused:
                self._reading_paused = True
                transport.pause_reading()
            elif not self._is_blocked and self._reading_paused:
                self._reading_paused = False
                transport.resume_reading()

    def _process_buffer(self) -> None:
        """Handle every complete frame in the buffer, then pause or resume reading."""
        self._handle_frames()
        self._update_reading()

    def _handle_frames(self) -> None:
        buffer = self._buffer
        while self._session is not None and not self._is_blocked and len(buffer) >= HEADER_BYTES:
            size = int.from_bytes(buffer[:HEADER_BYTES], "big")
            if size > self._socket.frame_bytes_max:
                bound = self._socket.frame_bytes_max
                self.malformed(0, f"a frame of {size} bytes; this node takes {bound}")
                return
            if size > SMALL_FRAME_BYTES and not self._reserve(size):
                return
            end = HEADER_BYTES + size
            if len(buffer) < end:
                return
            if size > LARGE_FRAME_BYTES:
                self._buffer = buffer[end:]
                self._parse_in_thread(buffer, end)
                return
            frame = bytes(buffer[HEADER_BYTES:end])
            del buffer[:end]
            self._handle_frame(frame)
            self._release()

    def _handle_frame(self, frame: bytes) -> None:
        try:
            parsed = parse_frame(frame)
        except DecodeError:
            self._not_a_request()
            return
        if self._session is not None:
            self._session.request(parsed)

    def _parse_in_thread(self, buffer: bytearray, end: int) -> None:
        """Give `buffer` to a thread, which parses its first frame. Later frames wait meanwhile."""
        self._parsing = True
        loop = asyncio.get_running_loop()
        future = loop.run_in_executor(None, parse_large_frame, buffer, HEADER_BYTES, end)
        future.add_done_callback(self._on_parsed)

    def _on_parsed(self, future: asyncio.Future[ParsedRequest]) -> None:
        self._parsing = False
        if future.cancelled() or self._session is None or self._transport is None:
            future.cancelled() or future.exception()
            return
        try:
            self._session.request(future.result())
        except DecodeError:
            self._not_a_request()
        except Exception as error:
            # Close after any error, such as MemoryError, or the worker would wait in vain.
            logger.error("A request could not be taken.", exc_info=error)
            self.close()
        else:
            self._release()
            self._process_buffer()

    def _not_a_request(self) -> None:
        self.malformed(0, "a frame that is no request of the worker socket")

    def _reserve(self, size: int) -> bool:
        """Reserve memory for the frame that is arriving. Return False if the frame has to wait."""
        if self._reserved:
            return True
        if self._socket.reserve(self, size):
            self._reserved = size
            return True
        self._awaits_reservation = True
        return False

    def _release(self) -> None:
        if self._reserved:
            reserved, self._reserved = self._reserved, 0
            self._socket.free(reserved)
