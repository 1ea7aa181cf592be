"""A proxy on loopback that counts the requests and bytes on their way to an S3 server."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import unquote


class Request(NamedTuple):
    kind: str
    """The HTTP method, or "LIST"."""
    target: str
    uploaded: int
    downloaded: int


class Meter(ThreadingHTTPServer):
    def __init__(self, s3_port: int) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.s3_port = s3_port
        self._requests: list[Request] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def record(self, request: Request) -> None:
        self._requests.append(request)

    @contextmanager
    def recording(self, into: list[Request]) -> Iterator[None]:
        """Append the requests that are answered during the block to `into`."""
        start = len(self._requests)
        yield
        into.extend(self._requests[start:])


class _Handler(BaseHTTPRequestHandler):
    server: Meter
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def forward(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        with closing(HTTPConnection("127.0.0.1", self.server.s3_port)) as connection:
            # The signature covers the headers, including `Host`, so they must not change.
            connection.request(self.command, self.path, body, dict(self.headers))
            response = connection.getresponse()
            content = response.read()
        kind = "LIST" if "prefix=" in self.path else self.command
        self.server.record(Request(kind, unquote(self.path), len(body), len(content)))
        self.send_response_only(response.status)
        for name, value in response.getheaders():
            if name.lower() == "transfer-encoding":
                self.send_header("Content-Length", str(len(content)))
            else:
                self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_DELETE = do_GET = do_HEAD = do_POST = do_PUT = forward  # noqa: N815
