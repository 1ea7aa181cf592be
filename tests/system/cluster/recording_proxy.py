"""A proxy in front of a node that records the requests to it."""

from __future__ import annotations

import re
import socket
import socketserver
import threading
from contextlib import suppress

STATUS = re.compile(rb"HTTP/1\.1 (\d{3}) ")


class Recorder(socketserver.ThreadingTCPServer):
    """A proxy that listens at a node's URL, and forwards everything to the node's real port."""

    daemon_threads = True
    allow_reuse_address = True

    def __init__(self, port: int, target: tuple[str, int]) -> None:
        super().__init__(("127.0.0.1", port), _Connection)
        self.target = target
        self.answered: list[bytearray] = []
        """The bytes that were sent on each connection on which the node has begun to respond."""
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()


class _Connection(socketserver.BaseRequestHandler):
    server: Recorder

    def handle(self) -> None:
        try:
            node = socket.create_connection(self.server.target, 10)
        except OSError:
            return  # The node is down, so close the connection without a response.
        node.settimeout(None)
        self._heard = bytearray()
        with node:
            back = threading.Thread(target=self._answers, args=(node,), daemon=True)
            back.start()
            with suppress(OSError):
                while data := self.request.recv(1 << 16):
                    self._heard += data
                    node.sendall(data)
            with suppress(OSError):
                node.shutdown(socket.SHUT_RDWR)
            back.join()

    def _answers(self, node: socket.socket) -> None:
        data = b""
        with suppress(OSError):
            while more := node.recv(1 << 16):
                if not data:
                    self.server.answered.append(self._heard)
                data = more
                self.request.sendall(data)
        with suppress(OSError):
            self.request.shutdown(socket.SHUT_RDWR)


def send_again(request: bytes, address: tuple[str, int]) -> int:
    """Send a recorded request again, and return the HTTP status of the response."""
    with socket.create_connection(address, 10) as connection:
        with suppress(ConnectionError):  # The node may close the connection early.
            connection.sendall(request)
        answer = b""
        while not (status := STATUS.match(answer)):
            data = connection.recv(1 << 16)
            assert data, f"no answer to {request[:200]!r}"
            answer += data
    return int(status[1])
