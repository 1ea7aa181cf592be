"""A TCP relay on loopback that records all the bytes that cross it."""

from __future__ import annotations

import socket
import threading
from contextlib import suppress

REMOTE_HOST = "127.1"
"""The resolver reads this as 127.0.0.1, but raftdjango takes it for another machine's name."""
PLAIN_RESPONSE = b"HTTP/1.1 400 Bad Request\r\n\r\n"


class Relay:
    """Forwards connections from `port` to `target_port`. Close it after use."""

    def __init__(self, target_port: int, port: int = 0) -> None:
        self.blocks_tls = False
        """Whether a TLS handshake is answered in plain text, as a node of release 0.9 does."""
        self._target_port = target_port
        self._recordings: list[bytearray] = []
        self._sockets: list[socket.socket] = []
        self._listener = socket.create_server(("127.0.0.1", port))
        self.url = f"http://{REMOTE_HOST}:{self._listener.getsockname()[1]}"
        self._thread = threading.Thread(target=self._accept, daemon=True)
        self._thread.start()

    def take(self) -> bytes:
        """Return the bytes that have crossed since the last call."""
        taken = b""
        for recording in self._recordings[:]:
            data = bytes(recording)
            del recording[: len(data)]
            taken += data
        return taken

    def close(self) -> None:
        _shut_down(self._listener)
        self._thread.join()
        for connection in (self._listener, *self._sockets):
            _shut_down(connection)
            connection.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.socket()
                self._sockets += [client, server]
                threading.Thread(target=self._serve, args=(client, server), daemon=True).start()

    def _serve(self, client: socket.socket, server: socket.socket) -> None:
        with client, server, suppress(OSError):
            if self.blocks_tls and client.recv(1, socket.MSG_PEEK) == b"\x16":
                client.sendall(PLAIN_RESPONSE)
                while client.recv(65536):
                    pass
                return
            server.connect(("127.0.0.1", self._target_port))
            back = threading.Thread(target=self._copy, args=(server, client), daemon=True)
            back.start()
            self._copy(client, server)
            back.join()

    def _copy(self, source: socket.socket, target: socket.socket) -> None:
        self._recordings.append(recording := bytearray())
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(65536):
                recording += data
                target.sendall(data)
        _shut_down(source)
        _shut_down(target)


def _shut_down(connection: socket.socket) -> None:
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
