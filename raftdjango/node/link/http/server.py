"""The raftnode's HTTP server, which runs on the node's event loop with one task per connection.

Views run in threads, as they do in Django, and use `on_loop` to access state that belongs to the
event loop. The project's middleware is not used. When a peer requests a stream, the server hands
the connection over and stops using HTTP on it. One port serves both TLS and plain HTTP, and
`plain.py` decides which unencrypted requests are answered.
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
from urllib.parse import unquote_to_bytes, urlsplit

import h11
from django.core.handlers.wsgi import WSGIRequest
from django.db import close_old_connections
from django.http import HttpResponse
from django.urls import Resolver404, get_resolver
from rest_framework.response import Response

from raftdjango.backends.node_client.peer_trust import is_loopback, stays_plain
from raftdjango.formats.data_dir import plain_peers
from raftdjango.node.errors import StartupError
from raftdjango.node.link.http.address import addresses
from raftdjango.node.link.http.failed_logins import FailedLogins
from raftdjango.node.link.http.plain import Admission, admission, describe_rejection
from raftdjango.node.link.http.staff_logins import PENDING_MAX, StaffLogins
from raftdjango.node.link.http.tls import (
    TLS_HANDSHAKE_BYTE,
    ServerCertificate,
    derived_server_context,
    has_own_certificate,
)
from raftdjango.node.link.http.wire import BODY_BYTES_MAX, BodyTooLarge, next_event, read_body
from raftdjango.node.link.sockets import wrap_in_streams
from raftdjango.node.link.timeouts import TIMEOUT_S_MAX
from raftdjango.node.resources import OPEN_FILES_RESERVED_FROM_HTTP, is_descriptor_reserved

if TYPE_CHECKING:
    import ssl
    from asyncio import StreamReader, StreamWriter
    from collections.abc import Callable, Coroutine

    from raftdjango.conf import Settings

logger = logging.getLogger("raftdjango.node")

T = TypeVar("T")

URLCONF = "raftdjango.ops.api.urls"
REQUEST_KEY = "raftdjango.server"
"""The `request.META` key that gives views access to the `HttpServer` and its node."""
LIVE_PATH = b"/raft/v1/health/live"
ON_LOOP_TIMEOUT_S = 30.0
"""Timeout for a view that is waiting for the event loop or for the result of a call."""
ACCEPT_RETRY_DELAY_S = 0.5
"""Delay before retrying a failed `accept`. The usual cause is a lack of file descriptors."""
STOP_TIMEOUT_S = 1.0
"""How long to wait for requests in progress when the server stops."""
HEAD_BYTES_MAX = 64 * 1024
CONNECTIONS_MAX = 512
IDLE_TIMEOUT_S = 75.0
"""Timeout for an idle connection that is waiting for its next request."""
HANDSHAKE_TIMEOUT_S = TIMEOUT_S_MAX
"""Timeout for the TLS handshake. The server must wait at least as long as a slow peer does."""
BODY_TIMEOUT_S = 30.0
"""How long a client may take to send the body of a request."""
DRAIN_TIMEOUT_S = 30.0
"""How long a client may take to read a response."""
LINGER_TIMEOUT_S = 2.0
"""How long the server keeps reading from a client after rejecting its request.

If the server closed the socket while the client was still sending, the client might never receive
the error response.
"""
PLAIN_STREAM_CHECK_S = 1.0
"""Interval between checks of whether a peer's unencrypted stream is still admitted."""
VIEW_THREADS = 8
PASSWORD_THREADS = PENDING_MAX + 2
"""The additional threads serve remembered logins while other logins wait to be checked."""


class UpgradeResponse(Response):
    """A "101 Switching Protocols" response, after which the connection carries another protocol."""

    def __init__(self, protocol: str, begin: Callable[[StreamWriter], None]) -> None:
        """Create the response.

        The server hands the connection over to the new protocol by calling `begin` on the event
        loop.
        """
        headers = {"Connection": "Upgrade", "Upgrade": protocol}
        super().__init__(b"", status=101, headers=headers)
        self.begin = begin


class HttpServer:
    """Serves the endpoints of one node. Create and use it on the event loop."""

    def __init__(self, settings: Settings, node: object) -> None:
        self.settings = settings
        self.node = node
        """The node that the views operate on. The server itself does not use it."""
        self.address: tuple[str, int] = ("", 0)
        self.connections: dict[asyncio.Task[None], bool] = {}
        """The task of each open connection, and whether it is handling a request."""
        self.certificate: ServerCertificate | None = None
        """The operator's certificate. A derived certificate never needs attention."""
        self.admits_plain_peers: Callable[[], bool] = partial(
            plain_peers.are_admitted, settings.data_dir
        )
        self.failed_logins = FailedLogins()
        self.staff_logins = StaffLogins()
        self._resolver = get_resolver(URLCONF)
        # Import the views now, because doing so during the first request would delay heartbeats.
        self._resolver.check()
        self._pool = ThreadPoolExecutor(VIEW_THREADS, "raft-views")
        # Use a separate pool so that slow password checks don't block other requests.
        self._password_pool = ThreadPoolExecutor(PASSWORD_THREADS, "raft-passwords")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._listener: socket.socket | None = None
        self._is_stopping = False

    async def start(self) -> None:
        """Bind the port and start serving. Raise `StartupError` on failure."""
        settings = self.settings
        self._loop = asyncio.get_running_loop()
        if has_own_certificate(settings):
            self.certificate = ServerCertificate(settings)
            self.certificate.log()
        elif not stays_plain(settings):
            self._tls_context()  # Importing `cryptography` later would delay heartbeats.
        if settings.cert_file and not settings.serves_tls:
            logger.warning("Ignoring CERT_FILE because %s is not an https URL.", settings.url)
        self._listener = bind(*settings.listen_address, secret=settings.secret)
        self._listener.listen(CONNECTIONS_MAX)
        self.address = self._listener.getsockname()[:2]
        self._listen()

    def _listen(self) -> None:
        if self._loop is not None and self._listener is not None and not self._is_stopping:
            self._loop.add_reader(self._listener, self._accept)

    async def stop(self) -> None:
        """Wait briefly for requests in progress to finish, and then close all connections."""
        self._is_stopping = True
        if self._loop is not None and self._listener is not None:
            self._loop.remove_reader(self._listener)
            self._listener.close()
            self._listener = None
        for connection, is_busy in self.connections.items():
            if not is_busy:
                connection.cancel()
        if self.connections:
            _, unfinished = await asyncio.wait(self.connections, timeout=STOP_TIMEOUT_S)
            for connection in unfinished:
                connection.cancel()
        self.staff_logins.stop()
        for pool in (self._pool, self._password_pool):
            pool.shutdown(wait=False, cancel_futures=True)

    def on_loop(self, call: Callable[[], T]) -> T:
        """Run a function on the event loop from a request thread, and return its result."""

        async def call_on_loop() -> T:
            return call()

        return self.run_on_loop(call_on_loop())

    def run_on_loop(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop from a request thread, and return its result."""
        assert self._loop is not None
        return asyncio.run_coroutine_threadsafe(work, self._loop).result(ON_LOOP_TIMEOUT_S)

    # -- Connections ---------------------------------------------------------------------------

    def _accept(self) -> None:
        """Accept one connection.

        The server does not use asyncio's start_server(), which leaks connections that arrive while
        it is closing.
        """
        assert self._listener is not None
        assert self._loop is not None
        try:
            connection, _ = self._listener.accept()
        except BlockingIOError:
            return
        except OSError as error:
            logger.warning("Failed to accept a connection: %s", error)
            self._loop.remove_reader(self._listener)
            self._loop.call_later(ACCEPT_RETRY_DELAY_S, self._listen)
            return
        if is_descriptor_reserved(connection.fileno(), OPEN_FILES_RESERVED_FROM_HTTP):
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
            logger.error("Unexpected error while handling an HTTP connection.", exc_info=error)

    async def _serve(self, connection: socket.socket) -> None:
        reader, writer = await self._open(connection)
        try:
            if not await self._serve_requests(reader, writer):
                writer.close()
        except BaseException:
            writer.transport.abort()
            raise

    async def _open(self, connection: socket.socket) -> tuple[StreamReader, StreamWriter]:
        """Perform the TLS handshake if the client starts one."""
        can_encrypt = self.certificate is not None or self.settings.secret
        if not can_encrypt or await _first_byte(connection) != TLS_HANDSHAKE_BYTE:
            return await wrap_in_streams(connection)
        return await wrap_in_streams(
            connection,
            ssl=self._tls_context(),
            ssl_handshake_timeout=HANDSHAKE_TIMEOUT_S,
            ssl_shutdown_timeout=LINGER_TIMEOUT_S,
        )

    def _tls_context(self) -> ssl.SSLContext:
        if self.certificate is not None:
            return self.certificate.context()
        host = urlsplit(self.settings.url).hostname or ""
        return derived_server_context(self.settings.secret, host)

    def _close_unless_admitted(self, writer: StreamWriter) -> None:
        """Close a peer's unencrypted stream as soon as such peers are rejected."""
        assert self._loop is not None
        if not self.admits_plain_peers():
            writer.transport.abort()
        elif not writer.transport.is_closing():
            self._loop.call_later(PLAIN_STREAM_CHECK_S, self._close_unless_admitted, writer)

    async def _serve_requests(self, reader: StreamReader, writer: StreamWriter) -> bool:
        """Serve requests, and return whether the connection was upgraded to a stream."""
        task = asyncio.current_task()
        assert task is not None
        http = h11.Connection(h11.SERVER, max_incomplete_event_size=HEAD_BYTES_MAX)
        while not self._is_stopping:
            self.connections[task] = False
            head = None
            try:
                async with asyncio.timeout(IDLE_TIMEOUT_S):
                    head = await next_event(http, reader, writer)
                if not isinstance(head, h11.Request):
                    return False
                self.connections[task] = True
                async with asyncio.timeout(BODY_TIMEOUT_S):
                    body = await read_body(http, reader, writer, head)
                response = await self._respond(head, body, writer)
            except (h11.RemoteProtocolError, BodyTooLarge, TimeoutError) as error:
                if head is None and isinstance(error, TimeoutError):
                    return False
                response = _read_error_response(error)
            writer.write(_encode_response(http, response, head))
            if isinstance(response, UpgradeResponse):
                # Hand over immediately, or `reader` might consume the new protocol's first bytes.
                response.begin(writer)
                return True
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                await writer.drain()
            if http.their_state is not h11.DONE or http.our_state is not h11.DONE:
                await _linger(reader, writer)
                return False
            http.start_next_cycle()
        return False

    # -- Views ---------------------------------------------------------------------------------

    async def _respond(self, head: h11.Request, body: bytes, writer: StreamWriter) -> HttpResponse:
        environ = self._build_environ(head, body, writer)
        kind = self._admission(environ, writer)
        is_temporary = kind is Admission.WHILE_UPGRADING
        if kind is Admission.NEVER or (is_temporary and not self.admits_plain_peers()):
            detail = describe_rejection(self.settings, kind)
            return error_response(HTTPStatus.BAD_REQUEST, "tls_required", detail)
        if len(self.connections) > CONNECTIONS_MAX:
            detail = f"This node is at its limit of {CONNECTIONS_MAX} connections. Try again later."
            return error_response(HTTPStatus.SERVICE_UNAVAILABLE, "busy", detail)
        has_password = str(environ.get("HTTP_AUTHORIZATION", "")).lower().startswith("basic")
        pool = self._password_pool if has_password else self._pool
        assert self._loop is not None
        response = await self._loop.run_in_executor(pool, self._call_view, environ, body)
        if is_temporary and isinstance(response, UpgradeResponse):
            self._loop.call_soon(self._close_unless_admitted, writer)
        return response

    def _admission(self, environ: dict[str, Any], writer: StreamWriter) -> Admission:
        if writer.get_extra_info("sslcontext") is not None:
            return Admission.ALWAYS
        local_address = writer.get_extra_info("sockname")
        return admission(
            self.settings,
            environ["PATH_INFO"],
            environ.get("HTTP_AUTHORIZATION", ""),
            local_host=local_address[0] if local_address else "",
        )

    def _build_environ(
        self, head: h11.Request, body: bytes, writer: StreamWriter
    ) -> dict[str, Any]:
        """Return the WSGI environment for a request."""
        path, _, query = head.target.partition(b"?")
        if head.method == b"OPTIONS" and path == b"/":
            path = LIVE_PATH  # HAProxy uses "OPTIONS /" as its default health check.
        peer_address = writer.get_extra_info("peername")
        environ: dict[str, Any] = {
            "REQUEST_METHOD": head.method.decode("ascii"),
            "PATH_INFO": unquote_to_bytes(path).decode("latin-1"),
            "QUERY_STRING": query.decode("latin-1"),
            "REMOTE_ADDR": peer_address[0] if peer_address else "",
            "wsgi.input": BytesIO(),  # `_call_view` sets the body directly.
            REQUEST_KEY: self,
        }
        for name, value in head.headers:
            key = name.decode("latin-1").upper().replace("-", "_")
            # Drop headers whose names contain underscores, which are ambiguous in WSGI.
            if b"_" not in name:
                environ[key if key == "CONTENT_TYPE" else f"HTTP_{key}"] = value.decode("latin-1")
        environ["CONTENT_LENGTH"] = str(len(body))
        return environ

    def _call_view(self, environ: dict[str, Any], body: bytes) -> HttpResponse:
        """Call the view for a request. This runs in a request thread."""
        close_old_connections()
        try:
            request = WSGIRequest(environ)
            request._body = body  # Bypass the project's upload size limit.
            match = self._resolver.resolve(request.path)
            response: HttpResponse = match.func(request, **match.kwargs)
            return response.render() if isinstance(response, Response) else response
        except Resolver404:
            return error_response(404, "not_found", "The requested URL was not found on this node.")
        except Exception as error:
            logger.error("Unexpected error while handling an HTTP request.", exc_info=error)
            return error_response(
                500,
                "error",
                "The request failed because of an internal error. See the node's log for details.",
            )
        finally:
            close_old_connections()


def error_response(status: int, code: str, detail: str) -> HttpResponse:
    """Return a response for an error that occurs outside a view, in the format that views use."""
    body = json.dumps({"code": code, "detail": detail, "leader": None})
    return HttpResponse(body, status=status, content_type="application/json")


def _read_error_response(error: Exception) -> HttpResponse:
    """Return the error response to a request that could not be read."""
    if isinstance(error, BodyTooLarge):
        detail = f"The request body exceeds the limit of {BODY_BYTES_MAX} bytes."
        return error_response(HTTPStatus.REQUEST_ENTITY_TOO_LARGE, "too_large", detail)
    if isinstance(error, h11.RemoteProtocolError):
        detail = f"Invalid HTTP request: {error}."
        return error_response(error.error_status_hint, "malformed", detail)
    detail = f"Timed out after {BODY_TIMEOUT_S:.0f} s while waiting for the request body."
    return error_response(HTTPStatus.REQUEST_TIMEOUT, "timeout", detail)


def _encode_response(
    http: h11.Connection, response: HttpResponse, head: h11.Request | None
) -> bytes:
    headers = list(response.items())
    if isinstance(response, UpgradeResponse):
        return http.send(h11.InformationalResponse(status_code=101, headers=headers)) or b""
    headers.append(("Content-Length", str(len(response.content))))
    # A peer repeats a stream request on the same connection after it has learned the boot id.
    if http.their_state not in (h11.DONE, h11.MIGHT_SWITCH_PROTOCOL):  # type: ignore[attr-defined]
        headers.append(("Connection", "close"))
    events: list[h11.Response | h11.Data | h11.EndOfMessage] = [
        h11.Response(status_code=response.status_code, headers=headers)
    ]
    if head is None or head.method != b"HEAD":
        events.append(h11.Data(data=response.content))
    events.append(h11.EndOfMessage())
    encoded = b"".join([http.send(event) or b"" for event in events])
    # The request and the response form a reference cycle, and the garbage collector rarely runs in
    # a raftnode. Free the body now, because it may be a large chunk of a file.
    response.content = b""
    if isinstance(response, Response):
        response.data = None
    return encoded


async def _first_byte(connection: socket.socket) -> bytes:
    """Return the client's first byte without consuming it, or b"" if the client sends nothing."""
    loop = asyncio.get_running_loop()
    is_readable = asyncio.Event()
    loop.add_reader(connection, is_readable.set)
    try:
        async with asyncio.timeout(HANDSHAKE_TIMEOUT_S):
            await is_readable.wait()
        return connection.recv(1, socket.MSG_PEEK)
    except OSError:
        return b""
    finally:
        loop.remove_reader(connection)


async def _linger(reader: StreamReader, writer: StreamWriter) -> None:
    """Discard input for up to `LINGER_TIMEOUT_S` so that the client can read the response."""
    if writer.can_write_eof():
        writer.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LINGER_TIMEOUT_S):
            while await reader.read(HEAD_BYTES_MAX):
                pass


# -- Binding -----------------------------------------------------------------------------------


def bind(host: str, port: int, *, secret: str) -> socket.socket:
    """Return a bound socket, or raise `StartupError` with advice on how to fix the problem.

    If `secret` is empty, only loopback addresses are allowed.
    """
    if not secret and not is_loopback(host):
        raise StartupError(
            f"Cannot listen on {host!r}: without RAFTDJANGO['SECRET'], a raftnode binds only to "
            "loopback addresses. Set the same SECRET on every node, or use 127.0.0.1 in NODES."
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
        raise StartupError(_describe_bind_error(f"{host}:{port}", error)) from error
    listener.setblocking(False)  # noqa: FBT003
    return listener


def _describe_bind_error(address: str, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"Cannot listen on {address}: the port is in use. Check whether another raftnode is "
            "running. If not, change this node's URL in NODES or its LISTEN setting."
        )
    if error.errno == errno.EADDRNOTAVAIL:
        return (
            f"Cannot listen on {address}: this machine has no such address. If the address belongs "
            "to another node, set RAFTDJANGO_NODE_ID to this machine's own id. Otherwise, correct "
            "NODES or set RAFTDJANGO['LISTEN'] to one of this machine's addresses."
        )
    if error.errno == errno.EACCES:
        return (
            f"Cannot listen on {address}: the port requires elevated privileges. Choose a port "
            "above 1023."
        )
    return (
        f"Cannot listen on {address}: {error.strerror or error}. Correct this node's URL in NODES, "
        "or set LISTEN."
    )
