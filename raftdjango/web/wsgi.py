"""Call the project's WSGI application so that it never waits for a visitor.

The proxy does not buffer. This wrapper therefore receives the whole body before the view starts,
and the response is sent after the view has left the gate. Otherwise, a view that reads its body
inside a transaction would hold the write lock for as long as the upload takes.
"""

from __future__ import annotations

from contextlib import ExitStack, closing, suppress
from typing import IO, TYPE_CHECKING

from django.core.handlers.wsgi import get_path_info

from raftdjango.backends.sqlite3.modes import SAFE_METHODS
from raftdjango.middleware.admission.entering import admit
from raftdjango.middleware.admission.gate import Overloaded
from raftdjango.middleware.admission.rejections import rejection
from raftdjango.utils.files.body_budget import MEMORY_BYTES, BodyTooLarge, BudgetedBody
from raftdjango.utils.files.temporary import DiskFull
from raftdjango.web import full_disk
from raftdjango.web.downloads import CHUNK_BYTES, WSGIDownload
from raftdjango.web.visitors import Balancers, has_left, is_https, remote_address, server_address

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from wsgiref.types import StartResponse, WSGIApplication, WSGIEnvironment

    from raftdjango.middleware.admission.gate import RequestGate


class IncompleteRequest(Exception):
    """The visitor left or fell silent before the view could start."""


class ProxiedApplication:
    """Wraps a WSGI application that gunicorn serves behind the proxy."""

    def __init__(self, application: WSGIApplication, gate: RequestGate) -> None:
        self._application = application
        self._gate = gate
        self._balancers = Balancers()
        self._budget = full_disk.create_budget()

    def __call__(self, environ: WSGIEnvironment, start_response: StartResponse) -> Iterable[bytes]:
        """Receive the request, and call the application when the gate admits the request."""
        self._identify_visitor(environ)
        environ["wsgi.multithread"] = True
        download = WSGIDownload(
            environ["REQUEST_METHOD"],
            environ["PATH_INFO"],
            start_response,
            environ.get("HTTP_X_RAFTDJANGO_STREAMING", ""),
        )
        with ExitStack() as cleanup:
            cleanup.callback(download.close)
            try:
                if "CONTENT_LENGTH" in environ or "HTTP_TRANSFER_ENCODING" in environ:
                    length = environ.get("CONTENT_LENGTH", "")
                    file = BudgetedBody(self._budget, environ["REMOTE_ADDR"], length)
                    _receive_body(environ, cleanup.enter_context(closing(file)))
                response = self._call_application(environ, download.start_response)
            except IncompleteRequest:
                start_response("400 Bad Request", [("Content-Type", "text/plain")])
                return [b"The request was not received completely. Send it again.\n"]
            except BodyTooLarge as error:
                cleanup.close()
                _discard_body(environ)
                start_response("413 Content Too Large", [("Content-Type", "text/plain")])
                return [str(error).encode()]
            except DiskFull as error:
                full_disk.log_rejection(environ["PATH_INFO"], error)
                cleanup.close()
                _discard_body(environ)
                start_response("507 Insufficient Storage", [("Content-Type", "text/plain")])
                return [full_disk.BODY]
            except Overloaded:
                headers, body = rejection(environ.get("HTTP_ACCEPT", ""))
                start_response("503 Service Unavailable", list(headers.items()))
                return [body]
            if hasattr(response, "close"):
                cleanup.callback(response.close)
            # gunicorn uses sendfile() only if it recognizes its own file wrapper.
            if download.is_buffering or not isinstance(response, environ["wsgi.file_wrapper"]):
                return _ChunkedResponse(download.body(response), cleanup.pop_all())
            response.close = cleanup.pop_all().close
            return response  # type: ignore[no-any-return]

    def _identify_visitor(self, environ: WSGIEnvironment) -> None:
        remote = remote_address(
            environ.get("REMOTE_ADDR", ""), environ.get("HTTP_X_RAFTDJANGO_REMOTE", "")
        )
        environ["REMOTE_ADDR"] = self._balancers.visitor_address(
            remote, lambda name: environ.get(f"HTTP_{name.upper().replace('-', '_')}", "")
        )
        is_secure = is_https(environ.get("HTTP_X_FORWARDED_PROTO", ""))
        environ["wsgi.url_scheme"] = "https" if is_secure else "http"
        name, port = server_address(environ.get("HTTP_HOST", ""), is_secure=is_secure)
        environ["SERVER_NAME"] = name
        environ["SERVER_PORT"] = str(port)

    def _call_application(
        self, environ: WSGIEnvironment, start_response: StartResponse
    ) -> Iterable[bytes]:
        length = int(environ.get("CONTENT_LENGTH", 0))
        buffered_bytes = length if length <= MEMORY_BYTES else 0
        method = environ["REQUEST_METHOD"]
        with admit(self._gate, method, get_path_info(environ), buffered_bytes):
            if method in SAFE_METHODS and has_left(environ["gunicorn.socket"]):
                raise IncompleteRequest
            return self._application(environ, start_response)


class _ChunkedResponse:
    """Splits a response's body, because the socket's timeout applies to each write as a whole."""

    def __init__(self, response: Iterable[bytes], cleanup: ExitStack) -> None:
        self._response = response
        self.close = cleanup.close

    def __iter__(self) -> Iterator[bytes]:
        try:
            for data in self._response:
                # An empty chunk is passed on too, because it makes gunicorn send the headers.
                for start in range(0, len(data) or 1, CHUNK_BYTES):
                    yield data[start : start + CHUNK_BYTES]
        except OSError as error:
            # The worker would blame the visitor's connection for this error, and not log it.
            raise RuntimeError("The application failed to generate its response.") from error


def _receive_body(environ: WSGIEnvironment, file: IO[bytes]) -> None:
    """Copy the request's body to `file`, and make the application read it from there."""
    while chunk := _read_chunk(environ["wsgi.input"]):
        file.write(chunk)
    if file.tell() < int(environ.get("CONTENT_LENGTH") or 0):
        raise IncompleteRequest
    # Django would treat a body without a length as empty.
    environ["CONTENT_LENGTH"] = str(file.tell())
    environ.pop("HTTP_TRANSFER_ENCODING", None)
    environ["wsgi.input"] = file
    file.seek(0)


def _discard_body(environ: WSGIEnvironment) -> None:
    # If a connection is closed with unread data, the proxy gets a reset instead of the response.
    with suppress(IncompleteRequest):
        while _read_chunk(environ["wsgi.input"]):
            pass


def _read_chunk(body: IO[bytes]) -> bytes:
    try:
        return body.read(CHUNK_BYTES)
    except OSError as error:
        raise IncompleteRequest from error
