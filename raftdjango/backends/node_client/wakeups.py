"""A non-blocking connection on which the raftnode reports changed tables.

See `node/wakeups.py` for the protocol. Unlike `SocketClient`, this connection never starts a
raftnode and never retries. Every failure raises `ConnectionLost`, and the caller polls instead.
"""

from __future__ import annotations

import socket
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango import __version__
from raftdjango.backends.node_client.socket import PROTOCOL_VERSION
from raftdjango.backends.node_client.stream import HEADER_BYTES, RECEIVE_BYTES, ConnectionLost
from raftdjango.formats.wire.application_pb2 import Hello, Request, Response, WaitForChanges
from raftdjango.utils.files.socket_paths import socket_address
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from pathlib import Path


class WakeupConnection:
    """Call `wait_for()` to name the tables, and `receive()` whenever the socket is readable."""

    def __init__(self, socket_path: Path, group: str, database: Path) -> None:
        if not IS_UNIX:
            raise ConnectionLost(UNIX_REQUIRED)
        self.is_pushing = False
        """Whether the raftnode has answered a request, and is therefore tracking changes."""
        self._is_greeted = False
        self._pending_tables: frozenset[str] | None = None
        self._sequence = 0
        self._buffer = bytearray()
        hello = Hello(
            version=PROTOCOL_VERSION, group=group, database=str(database), release=__version__
        )
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            self._socket.setblocking(False)  # noqa: FBT003
            with socket_address(socket_path) as address:
                self._socket.connect(address)
            self._send(Request(hello=hello))
        except (OSError, ConnectionLost) as error:
            self._socket.close()
            raise ConnectionLost(f"Could not connect to the raftnode: {error}") from error

    def fileno(self) -> int:
        """Return the socket's file descriptor."""
        return self._socket.fileno()

    def close(self) -> None:
        """Close this process's end of the connection."""
        self._socket.close()

    def wait_for(self, tables: frozenset[str]) -> None:
        """Request the next changes to these tables, unless that request is already pending."""
        if self._is_greeted and tables != self._pending_tables:
            self._send(Request(wait_for_changes=WaitForChanges(tables=sorted(tables))))
            self._pending_tables = tables

    def receive(self) -> set[str]:
        """Read the available responses, and return the tables that may have changed."""
        changed_tables: set[str] = set()
        try:
            data = self._socket.recv(RECEIVE_BYTES)
            if not data:
                raise ConnectionLost("The raftnode closed the connection.")
            self._buffer += data
            while (frame := self._next_frame()) is not None:
                changed_tables.update(self._handle(Response.FromString(frame)))
        except BlockingIOError:
            pass
        except (OSError, DecodeError) as error:
            raise ConnectionLost(f"Could not read from the raftnode: {error}") from error
        return changed_tables

    def _next_frame(self) -> bytes | None:
        end = HEADER_BYTES + int.from_bytes(self._buffer[:HEADER_BYTES], "big")
        if len(self._buffer) < end:
            return None
        frame = bytes(self._buffer[HEADER_BYTES:end])
        del self._buffer[:end]
        return frame

    def _handle(self, response: Response) -> list[str]:
        if response.HasField("tables_changed"):
            # A response to a request that has since been replaced also reports real changes.
            if response.sequence == self._sequence:
                self._pending_tables = None
            self.is_pushing = True
            return list(response.tables_changed.tables)
        if not response.HasField("welcome"):
            raise ConnectionLost("The raftnode rejected the request.")
        self._is_greeted = True
        return []

    def _send(self, request: Request) -> None:
        self._sequence += 1
        request.sequence = self._sequence
        data = request.SerializeToString()
        frame = len(data).to_bytes(HEADER_BYTES, "big") + data
        try:
            sent_bytes = self._socket.send(frame)
        except OSError as error:
            raise ConnectionLost(f"Could not write to the raftnode: {error}") from error
        if sent_bytes < len(frame):
            raise ConnectionLost("The raftnode is not reading its requests.")
