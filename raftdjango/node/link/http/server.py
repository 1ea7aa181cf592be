"""The raftnode's HTTP server. It listens on the node's event loop, with one task per connection.

Views run in threads, as Django's do, and use `on_loop` for what the event loop owns. When a peer
asks for a stream, the server hands the connection over and no longer speaks HTTP on it. The
project's middleware is not used. With a certificate, the server serves requests over TLS only.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import json
import logging
import socket
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http import HTTPStatus
from io import BytesIO
from typing import TYPE_CHECKING, Any, TypeVar
from urllib.parse import unquote_to_bytes

import h11
from django.core.handlers.wsgi import WSGIRequest
from django.db import close_old_connections
from django.http import HttpResponse
from django.urls import Resolver404, get_resolver
from rest_framework.response import Response

from raftdjango.node.errors import StartupError
from raftdjango.node.link.http.address import addresses, is_loopback
from raftdjango.node.link.http.failed_logins import FailedLogins
from raftdjango.node.link.http.tls import HANDSHAKE, ServerCertificate
from raftdjango.node.link.http.wire import BODY_BYTES_MAX, TooLong, next_event, read_body
from raftdjango.node.link.sockets import streams_of
from raftdjango.node.resources import OPEN_FILES_RESERVED_FROM_HTTP, is_reserved

if TYPE_CHECKING:
    from asyncio import StreamReader, StreamWriter
    from collections.abc import Callable, Coroutine

    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

URLCONF = "raftdjango.api.urls"
REQUEST_KEY = "raftdjango.server"
"""The key in `request.META` under which the views find the `HttpServer`, and by it the node."""
LIVE_PATH = b"/raft/v1/health/live"
ON_LOOP_S = 30.0
"""How long a view waits for the event loop, or for the answer to a call."""
ACCEPT_AGAIN_S = 0.5
"""The pause after `accept` has failed, most likely because no file descriptor was free."""
STOP_S = 1.0
"""How long a stop waits for the requests in progress."""
HEAD_BYTES_MAX = 64 * 1024
CONNECTIONS_MAX = 512
IDLE_S = 75.0
"""How long an open connection may wait for its next request."""
HANDSHAKE_S = 10.0
"""How long a client may take for the TLS handshake."""
BODY_S = 30.0
"""How long a client may take to send the body of a request."""
DRAIN_S = 30.0
"""How long a client may take to read a response."""
LINGER_S = 2.0
"""How long the server keeps reading from a client that it has refused. If it closed the socket
while the client is still sending, the client might never read the refusal.
"""
THREADS = 8
PASSWORD_THREADS = 2


class Switching(Response):
    """A "101 Switching Protocols" response, after which the connection carries another protocol."""

    def __init__(self, protocol: str, begin: Callable[[StreamWriter], None]) -> None:
        """The server calls `begin` on the event loop to hand the connection over."""
        headers = {"Connection": "Upgrade", "Upgrade": protocol}
        super().__init__(b"", status=101, headers=headers)
        self.begin = begin


class HttpServer:
    """Serves the endpoints of one node. Create and use it on the event loop."""

    def __init__(self, settings: Settings, node: object) -> None:
        self.settings = settings
        self.node = node
        """The node of a higher layer, which only the views use."""
        self.address: tuple[str, int] = ("", 0)
        self.connections: dict[asyncio.Task[None], bool] = {}
        """The task of each open connection, and whether it is handling a request."""
        self.certificate: ServerCertificate | None = None
        self.wrong_logins = FailedLogins()
        self._resolver = get_resolver(URLCONF)
        # Import the views now. In the first request, that would delay a heartbeat too long.
        self._resolver.check()
        self._pool = ThreadPoolExecutor(THREADS, "raft-views")
        # Checking a password is slow, and peers and health checks must not wait for it.
        self._password_pool = ThreadPoolExecutor(PASSWORD_THREADS, "raft-passwords")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._listener: socket.socket | None = None
        self._is_stopping = False

    async def start(self) -> None:
        """Bind the port and begin to serve, or raise `StartupError`."""
        settings = self.settings
        self._loop = asyncio.get_running_loop()
        if settings.serves_tls:
            self.certificate = ServerCertificate(settings)
            self.certificate.log()
        elif settings.cert_file:
            logger.warning("CERT_FILE is not used, since %s is no https address.", settings.url)
        self._listener = bind(*settings.listen_address, secret=settings.secret)
        self._listener.listen(CONNECTIONS_MAX)
        self.address = self._listener.getsockname()[:2]
        self._listen()

    def _listen(self) -> None:
        if self._loop is not None and self._listener is not None and not self._is_stopping:
            self._loop.add_reader(self._listener, self._accept)

    async def stop(self) -> None:
        """Give the requests in progress a moment to finish, and close all connections."""
        self._is_stopping = True
        if self._loop is not None and self._listener is not None:
            self._loop.remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        for connection, is_busy in self.connections.items():
            if not is_busy:
                connection.cancel()
        if self.connections:
            _, late = await asyncio.wait(self.connections, timeout=STOP_S)
            for connection in late:
                connection.cancel()
        for pool in (self._pool, self._password_pool):
            pool.shutdown(wait=False, cancel_futures=True)

    def on_loop(self, call: Callable[[], T]) -> T:
        """Run `call` on the event loop and return its result. This is for request threads."""

        async def call_on_loop() -> T:
            return call()

        return self.run_on_loop(call_on_loop())

    def run_on_loop(self, work: Coroutine[Any, Any, T]) -> T:
        """Do the same with a coroutine."""
        assert self._loop is not None
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(ON_LOOP_S)

    # -- connections ---------------------------------------------------------------------------

    def _accept(self) -> None:
        """Accept one connection.

        `asyncio.start_server` is not used, because it leaks connections that arrive while it
        closes.
        """
        assert self._listener is not None
        assert self._loop is not None
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("No connection could be accepted: %s", error)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(ACCEPT_AGAIN_S, self._listen)
            return
        if is_reserved(connection.fileno(), OPEN_FILES_RESERVED_FROM_HTTP):
            connection.close()  # The log and the database need the remaining descriptors.
            return
        connection.setblocking(False)  # noqa: FBT003
        task = self._loop.create_task(self._serve(connection))
        self.connections[task] = False
        task.add_done_callback(partial(self._on_connection_done, connection))
        if len(self.connections) > 2 * CONNECTIONS_MAX:
            task.cancel()

    def _on_connection_done(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        del self.connections[task]
        if task.cancelled():
            connection.close()  # The task may not even have started.
        elif (error := task.exception()) is not None and not isinstance(error, OSError):
            logger.error("A connection failed.", exc_info=error)

    async def _serve(self, connection: socket.socket) -> None:
        reader, writer = await self._open(connection)
        try:
            if not await self._serve_requests(reader, writer):
                writer.close()
        except BaseException:
            writer.transport.abort()
            raise

    async def _open(self, connection: socket.socket) -> tuple[StreamReader, StreamWriter]:
        """Make the TLS handshake if the client begins one. Others get their refusal in HTTP."""
        if self.certificate is None or await _first_byte(connection) != HANDSHAKE:
            return await streams_of(connection)
        return await streams_of(
            connection,
            ssl=self.certificate.context(),
            ssl_handshake_timeout=HANDSHAKE_S,
            ssl_shutdown_timeout=LINGER_S,
        )

    async def _serve_requests(self, reader: StreamReader, writer: StreamWriter) -> bool:
        """Answer a connection's requests. Return True if another protocol has taken it over."""
        task = asyncio.current_task()
        assert task is not None
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        while not self._is_stopping:
            self.connections[task] = False
            head = None
            try:
                async with asyncio.timeout(IDLE_S):
                    head = await next_event(http, reader, writer)
                if not isinstance(head, h11.Request):
                    return False
                self.connections[task] = True
                async with asyncio.timeout(BODY_S):
                    body = await read_body(http, reader, writer, head)
                response = await self._respond(head, body, writer)
            except (h11.RemoteProtocolError, TooLong, TimeoutError) as error:
                if head is None and isinstance(error, TimeoutError):
                    return False
                response = _response_for(error)
            writer.write(_encode(http, response, head))
            if isinstance(response, Switching):
                # Hand over at once, or `reader` might consume the first bytes of the new protocol.
                response.begin(writer)
                return True
            async with asyncio.timeout(DRAIN_S):
                await writer.drain()
            if http.their_state is not h11.DONE or http.our_state is not h11.DONE:
                await _linger(reader, writer)
                return False
            http.start_next_cycle()
        return False

    # -- views ---------------------------------------------------------------------------------

    async def _respond(self, head: h11.Request, body: bytes, writer: StreamWriter) -> HttpResponse:
        if self.certificate is not None and writer.get_extra_info("sslcontext") is None:
            detail = f"This node speaks TLS only. Call it at {self.settings.url}."
            return refusal(HTTPStatus.BAD_REQUEST, "tls_required", detail)
        if len(self.connections) > CONNECTIONS_MAX:
            detail = f"This node serves {CONNECTIONS_MAX} connections; try later."
            return refusal(HTTPStatus.SERVICE_UNAVAILABLE, "busy", detail)
        path, _, query = head.target.partition(b"?")
        if head.method == b"OPTIONS" and path == b"/":
            path = LIVE_PATH  # This is HAProxy's health check, unless it is given a path.
        environ = {
            "REQUEST_METHOD": head.method.decode("ascii"),
            "PATH_INFO": unquote_to_bytes(path).decode("latin-1"),
            "QUERY_STRING": query.decode("latin-1"),
            "REMOTE_ADDR": (writer.get_extra_info("peername") or ("",))[0],
            "wsgi.input": BytesIO(),  # `_view` sets the body directly.
            REQUEST_KEY: self,
        }
        for name, value in head.headers:
            key = name.decode("latin-1").upper().replace("-", "_")
            if b"_" not in name:  # In the environ, an underscore could not be told from a hyphen.
                environ[key if key == "CONTENT_TYPE" else f"HTTP_{key}"] = value.decode("latin-1")
        environ["CONTENT_LENGTH"] = str(len(body))
        has_password = str(environ.get("HTTP_AUTHORIZATION", "")).lower().startswith("basic")
        pool = self._password_pool if has_password else self._pool
        assert self._loop is not None
        return await self._loop.run_in_executor(pool, self._view, environ, body)

    def _view(self, environ: dict[str, Any], body: bytes) -> HttpResponse:
        """Call the view for a request. This runs in a request thread."""
        close_old_connections()
        try:
            request = WSGIRequest(environ)
            request._body = body  # This bypasses the project's limit on the size of uploads.
            match = self._resolver.resolve(request.path)
            response: HttpResponse = match.func(request, **match.kwargs)
            return response.render() if isinstance(response, Response) else response
        except Resolver404:
            return refusal(404, "not_found", "There is nothing at this address.")
        except Exception as error:
            logger.error("A request failed.", exc_info=error)
            return refusal(500, "error", "The request failed on this node. Its log says why.")
        finally:
            close_old_connections()


def refusal(status: int, code: str, detail: str) -> HttpResponse:
    """Return an error response in the views' format, for an error outside of any view."""
    body = json.dumps({"code": code, "detail": detail, "leader": None})
    return HttpResponse(body, status=status, content_type="application/json")


def _response_for(error: Exception) -> HttpResponse:
    """Return the error response to a request that could not be read."""
    if isinstance(error, TooLong):
        detail = f"A request's body may have {BODY_BYTES_MAX} bytes."
        return refusal(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "too_large", detail)
    if isinstance(error, h11.RemoteProtocolError):
        detail = f"This is no HTTP request: {error}."
        return refusal(error.error_status_hint, "malformed", detail)
    detail = f"The body was not there after {BODY_S:.0f} s."
    return refusal(HTTPStatus.REQUEST_TIMEOUT, "timeout", detail)


def _encode(http: h11.Connection, response: HttpResponse, head: h11.Request | None) -> bytes:
    headers = list(response.items())
    if isinstance(response, Switching):
        return http.send(h11.InformationalResponse(status_code=101, headers=headers)) or b""
    headers.append(("Content-Length", str(len(response.content))))
    if http.their_state is not h11.DONE:
        headers.append(("Connection", "close"))
    events = [
        h11.Response(status_code=response.status_code, headers=headers),
        *([] if head is not None and head.method == b"HEAD" else [h11.Data(data=response.content)]),
        h11.EndOfMessage(),
    ]
    encoded = b"".join([http.send(event) or b"" for event in events])
    # Request and response refer to each other, so only the garbage collector frees them, and it
    # runs rarely in a raftnode. Free the body now, since it may be a large piece of a file.
    response.content = b""
    if isinstance(response, Response):
        response.data = None
    return encoded


async def _first_byte(connection: socket.socket) -> bytes:
    """Return the first byte that the client sends, and leave it unread. Without one return b""."""
    loop, is_readable = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(connection, is_readable.set)
    try:
        async with asyncio.timeout(HANDSHAKE_S):
            await is_readable.wait()
        return connection.recv(1, socket.MSG_PEEK)
    except OSError:
        return b""
    finally:
        loop.remove_reader(connection)


async def _linger(reader: StreamReader, writer: StreamWriter) -> None:
    if writer.can_write_eof():
        writer.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LINGER_S):
            while await reader.read(HEAD_BYTES_MAX):
                pass


# -- binding -----------------------------------------------------------------------------------


def bind(host: str, port: int, *, secret: str) -> socket.socket:
    """Return a bound socket, or raise `StartupError` with advice.

    Without a `secret`, only a loopback address is allowed.
    """
    if not secret and not is_loopback(host):
        raise StartupError(
            f"Without RAFTDJANGO['SECRET'] a raftnode binds only to loopback, and {host!r} is not. "
            "Set the same SECRET on every node, or use 127.0.0.1 addresses."
        )
    try:
        family, kind, protocol, _, address = addresses(host, port)[0]
        listener = socket.socket(family, kind, protocol)
        try:
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            listener.bind(address)
        except OSError:
            listener.close()
            raise
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            reason = (
                "the port is in use. Is another raftnode running? If not, change this node's URL "
                "or LISTEN"
            )
        elif error.errno == errno.EADDRNOTAVAIL:
            reason = (
                "this machine has no such address. If it is another node's, set "
                "RAFTDJANGO_NODE_ID to this machine's own id. Otherwise correct NODES, or set "
                "RAFTDJANGO['LISTEN'] to an address that it has"
            )
        elif error.errno == errno.EACCES:
            reason = "that port needs more rights. Choose one above 1023"
        else:
            reason = f"{error.strerror or error}. Correct this node's URL in NODES, or set LISTEN"
        raise StartupError(f"Cannot listen on {host}:{port}: {reason}.") from error
    listener.setblocking(False)  # noqa: FBT003
    return listener
