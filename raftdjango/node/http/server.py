"""The raftnode's HTTP server: a listener on the node's own loop, and a task for each connection.

Views run in threads, as Django's do, and ask the loop for what lives there.  A peer that asks for a stream gets
the connection itself, and HTTP ends on it.  No middleware of the project takes part.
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
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote_to_bytes

import h11
from django.core.handlers.wsgi import WSGIRequest
from django.db import close_old_connections
from django.http import HttpResponse
from django.urls import Resolver404, get_resolver
from rest_framework.response import Response

from raftdjango.node.errors import StartRefused
from raftdjango.node.http.address import addresses, is_loopback
from raftdjango.node.http.served import REQUEST_KEY, Switching
from raftdjango.node.http.wire import BODY_BYTES_MAX, TooLong, next_event, read_body

if TYPE_CHECKING:
    from asyncio import StreamReader, StreamWriter
    from collections.abc import Callable

    from raftdjango.node.http.served import ServedNode

logger = logging.getLogger("raftdjango.node")

URLCONF = "raftdjango.api.urls"
ON_LOOP_S = 5.0
ACCEPT_AGAIN_S = 0.5
"""After a failure, most likely for want of file descriptors."""
STOP_S = 1.0
"""For requests under way."""
HEAD_BYTES_MAX = 64 * 1024
CONNECTIONS_MAX = 512
IDLE_S = 75.0
"""Until the next request."""
BODY_S = 30.0
"""A body must be there by then."""
DRAIN_S = 30.0
"""A client takes an answer by then."""
LINGER_S = 2.0
"""How long to listen to a client that has been refused: were the socket closed while it is still
sending, it might never read why."""
THREADS = 8
PASSWORD_THREADS = 2


class HttpServer:
    """Serves one node's endpoints.  Made and used on the loop."""

    def __init__(self, node: ServedNode) -> None:
        self.node = node
        self.address: tuple[str, int] = ("", 0)
        self.connections: dict[asyncio.Task[None], bool] = {}
        """Whether a request is under way."""
        self._resolver = get_resolver(URLCONF)
        # Importing the views takes longer than a heartbeat may; not in the first request.
        self._resolver.check()
        self._pool = ThreadPoolExecutor(THREADS, "raft-views")
        # To check a password takes long, and peers and health checks must not wait for that.
        self._password_pool = ThreadPoolExecutor(PASSWORD_THREADS, "raft-passwords")
        self._loop: asyncio.AbstractEventLoop | None = None
        self._listener: socket.socket | None = None
        self._is_stopping = False

    async def start(self) -> None:
        """Bind and serve; raises `StartRefused` where that cannot be."""
        settings = self.node.settings
        self._loop = asyncio.get_running_loop()
        self._listener = bind(*settings.listen_address, secret=settings.secret)
        self._listener.listen(CONNECTIONS_MAX)
        self.address = self._listener.getsockname()[:2]
        self._listen()

    def _listen(self) -> None:
        if self._loop is not None and self._listener is not None and not self._is_stopping:
            self._loop.add_reader(self._listener, self._accept)

    async def stop(self) -> None:
        """Finish the requests under way, briefly, and close."""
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

    def on_loop(self, call: Callable[[], Any]) -> Any:
        """The result of `call`, made on the loop; for views."""
        assert self._loop is not None

        async def call_on_loop() -> Any:
            return call()

        return asyncio.run_coroutine_threadsafe(call_on_loop(), self._loop).result(ON_LOOP_S)

    # -- connections ---------------------------------------------------------------------------

    def _accept(self) -> None:
        """As `asyncio.start_server` does, which leaks what it accepts while it is being closed."""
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
        connection.setblocking(False)  # noqa: FBT003
        task = self._loop.create_task(self._serve(connection))
        self.connections[task] = False
        task.add_done_callback(partial(self._on_connection_done, connection))
        if len(self.connections) > 2 * CONNECTIONS_MAX:
            task.cancel()

    def _on_connection_done(self, connection: socket.socket, task: asyncio.Task[None]) -> None:
        del self.connections[task]
        if task.cancelled():
            connection.close()  # Perhaps the task had not even begun.
        elif (error := task.exception()) is not None and not isinstance(error, OSError):
            logger.error("A connection failed.", exc_info=error)

    async def _serve(self, connection: socket.socket) -> None:
        reader, writer = await asyncio.open_connection(sock=connection)
        try:
            if not await self._serve_requests(reader, writer):
                writer.close()
        except BaseException:
            writer.transport.abort()
            raise

    async def _serve_requests(self, reader: StreamReader, writer: StreamWriter) -> bool:
        """Answer one request after the other; True: another protocol has the connection now."""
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
                response = await self._respond(head, body)
            except (h11.RemoteProtocolError, TooLong, TimeoutError) as error:
                if head is None and isinstance(error, TimeoutError):
                    return False
                response = _response_for(error)
            writer.write(_encode(http, response, head))
            if isinstance(response, Switching):
                response.begin(writer)  # At once, or the reader might get what is not for it.
                return True
            async with asyncio.timeout(DRAIN_S):
                await writer.drain()
            if http.their_state is not h11.DONE or http.our_state is not h11.DONE:
                await _linger(reader, writer)
                return False
            http.start_next_cycle()
        return False

    # -- views ---------------------------------------------------------------------------------

    async def _respond(self, head: h11.Request, body: bytes) -> HttpResponse:
        if len(self.connections) > CONNECTIONS_MAX:
            detail = f"This node serves {CONNECTIONS_MAX} connections; try later."
            return refusal(HTTPStatus.SERVICE_UNAVAILABLE, "busy", detail)
        path, _, query = head.target.partition(b"?")
        environ = {
            "REQUEST_METHOD": head.method.decode("ascii"),
            "PATH_INFO": unquote_to_bytes(path).decode("latin-1"),
            "QUERY_STRING": query.decode("latin-1"),
            "wsgi.input": BytesIO(),  # The view is given the body.
            REQUEST_KEY: self,
        }
        for name, value in head.headers:
            key = name.decode("latin-1").upper().replace("-", "_")
            if b"_" not in name:  # It would pass for a hyphen.
                environ[key if key == "CONTENT_TYPE" else f"HTTP_{key}"] = value.decode("latin-1")
        environ["CONTENT_LENGTH"] = str(len(body))
        has_password = str(environ.get("HTTP_AUTHORIZATION", "")).startswith("Basic")
        pool = self._password_pool if has_password else self._pool
        assert self._loop is not None
        return await self._loop.run_in_executor(pool, self._view, environ, body)

    def _view(self, environ: dict[str, Any], body: bytes) -> HttpResponse:
        """Call the view; in a thread."""
        close_old_connections()
        try:
            request = WSGIRequest(environ)
            request._body = body  # The project's bound for uploads is not ours.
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
    """One that no view has made."""
    body = json.dumps({"code": code, "detail": detail, "leader": None})
    return HttpResponse(body, status=status, content_type="application/json")


def _response_for(error: Exception) -> HttpResponse:
    """Of a request that could not be read."""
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
    # A request and its response refer to each other, and stay until memory is collected, which a raftnode does
    # rarely: a piece of a file must not.
    response.content = b""
    if isinstance(response, Response):
        response.data = None
    return encoded


async def _linger(reader: StreamReader, writer: StreamWriter) -> None:
    if writer.can_write_eof():
        writer.write_eof()
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(LINGER_S):
            while await reader.read(HEAD_BYTES_MAX):
                pass


# -- binding -----------------------------------------------------------------------------------


def bind(host: str, port: int, *, secret: str) -> socket.socket:
    """A bound socket; raises `StartRefused` with what to do."""
    if not secret and not is_loopback(host):
        raise StartRefused(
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
            why = "the port is in use. Is another raftnode running? If not, change this node's URL or LISTEN"
        elif error.errno == errno.EADDRNOTAVAIL:
            why = "this machine has no such address. Set RAFTDJANGO['LISTEN'] to one that it has"
        elif error.errno == errno.EACCES:
            why = "that port needs more rights. Choose one above 1023"
        else:
            why = f"{error.strerror or error}. Correct this node's URL in NODES, or set LISTEN"
        raise StartRefused(f"Cannot listen on {host}:{port}: {why}.") from error
    listener.setblocking(False)  # noqa: FBT003
    return listener
