"""Give a streamed download a `Content-Length` header, so that a truncated file is noticed.

Caddy 2.6, which Debian ships, ends an interrupted response of unknown length as if it were
complete. A visitor would save half of an export without any error. The web server therefore
collects an attachment in a temporary file before it responds. If the generator fails, the visitor
gets status 500. If the transfer fails, the visitor's client sees that bytes are missing.

A download that exceeds the limits below is sent without a length, because waiting any longer could
fill the disk or exceed a load balancer's timeout. So is a download that does not fit on the disk.

Nothing is buffered if the request has passed only through current versions of Caddy, which report
an interruption. Those proxies send `X-Raftdjango-Streaming: yes`.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any

from raftdjango.utils.files.temporary import RawTemporaryFile, upload_directory

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Iterator
    from wsgiref.types import StartResponse

    Headers = list[tuple[str, str]]
    Message = dict[str, Any]

logger = logging.getLogger(__name__)

BUFFER_MAX_BYTES = 100_000_000
BUFFER_MAX_S = 30.0
CHUNK_BYTES = 64 * 1024
MEMORY_BYTES = 256 * 1024


def _needs_length(method: str, status: str, headers: Headers) -> bool:
    values = {name.lower(): value for name, value in headers}
    return (
        values.get("content-disposition", "").lower().startswith("attachment")
        and values.keys().isdisjoint({"content-length", "transfer-encoding"})
        and status.startswith("200")
        and method != "HEAD"
    )


class _Buffer:
    """Holds the headers and the beginning of the body, until the length is known."""

    def __init__(self, path: str, headers: Headers) -> None:
        self._path = path
        self._headers = headers
        self._deadline = time.monotonic() + BUFFER_MAX_S
        self._size = 0
        self._file: RawTemporaryFile | None = None
        self._tail = bytearray()
        """The data after the end of the file, which stays in memory if it cannot be written."""
        self._write_error: str | None = None

    def write(self, data: bytes) -> None:
        self._size += len(data)
        self._tail += data
        if len(self._tail) <= MEMORY_BYTES or self._write_error:
            return
        try:
            self._file = self._file or RawTemporaryFile(upload_directory())
            while self._tail:
                written = self._file.write(self._tail)
                del self._tail[:written]
        except OSError as error:
            self._write_error = str(error)

    def is_full(self) -> bool:
        return (
            self._write_error is not None
            or self._size > BUFFER_MAX_BYTES
            or time.monotonic() > self._deadline
        )

    def final_headers(self, *, is_complete: bool) -> Headers:
        if is_complete:
            return [*self._headers, ("content-length", str(self._size))]
        if self._write_error:
            logger.warning(
                "The download at %r could not be stored in a temporary file, so it has no length "
                "and the visitor may not notice an interruption. %s",
                self._path,
                self._write_error,
            )
        else:
            logger.warning(
                "The download at %r is too large or too slow to be measured before it is sent, so "
                "the visitor may not notice an interruption. Set Content-Length on the response.",
                self._path,
            )
        return self._headers

    def drain(self) -> Iterator[bytes]:
        if self._file:
            self._file.seek(0)
            while chunk := self._file.read(CHUNK_BYTES):
                yield chunk
        for start in range(0, len(self._tail), CHUNK_BYTES):
            yield bytes(self._tail[start : start + CHUNK_BYTES])

    def close(self) -> None:
        if self._file:
            self._file.close()


class _Download:
    def __init__(self, method: str, path: str, streaming_header: str) -> None:
        self._may_stream = streaming_header == "yes"
        self._method = method
        self._path = path
        self._buffer: _Buffer | None = None

    def _must_buffer(self, status: str, headers: Headers) -> bool:
        return not self._may_stream and _needs_length(self._method, status, headers)

    def close(self) -> None:
        """Discard anything that has not been sent."""
        if self._buffer:
            self._buffer.close()
            self._buffer = None


class WSGIDownload(_Download):
    """Passes a WSGI response on, and buffers it if it is a download of unknown length."""

    def __init__(
        self, method: str, path: str, start_response: StartResponse, streaming_header: str = ""
    ) -> None:
        super().__init__(method, path, streaming_header)
        self._start_response = start_response

    @property
    def is_buffering(self) -> bool:
        """Whether the response must pass through `body()`."""
        return self._buffer is not None

    def start_response(
        self, status: str, headers: Headers, exc_info: Any = None
    ) -> Callable[[bytes], object]:
        """Take the place of the server's `start_response()`."""
        self.close()  # A second call replaces the response with an error page.
        if exc_info or not self._must_buffer(status, headers):
            return self._start_response(status, headers, exc_info)
        self._buffer = _Buffer(self._path, headers)
        return self._buffer.write

    def body(self, response: Iterable[bytes]) -> Iterator[bytes]:
        """Yield the body that the server should send."""
        for data in response:
            if self._buffer is None:
                yield data
                continue
            self._buffer.write(data)
            if self._buffer.is_full():
                yield from self._flush(self._buffer, is_complete=False)
        if self._buffer:
            yield from self._flush(self._buffer, is_complete=True)

    def _flush(self, buffer: _Buffer, *, is_complete: bool) -> Iterator[bytes]:
        self._start_response("200 OK", buffer.final_headers(is_complete=is_complete))
        yield from buffer.drain()
        self.close()


class ASGIDownload(_Download):
    """Passes an ASGI response on, and buffers it if it is a download of unknown length."""

    def __init__(
        self,
        method: str,
        path: str,
        send: Callable[[Message], Awaitable[None]],
        streaming_header: str = "",
    ) -> None:
        super().__init__(method, path, streaming_header)
        self._send = send

    async def send(self, message: Message) -> None:
        """Take the place of the server's `send()`."""
        if message["type"] == "http.response.start":
            await self._start(message)
        elif self._buffer is None:
            await self._send(message)
        else:
            self._buffer.write(message.get("body", b""))
            is_complete = not message.get("more_body")
            if is_complete or self._buffer.is_full():
                await self._flush(self._buffer, is_complete=is_complete)
            else:
                await asyncio.sleep(0)  # A generator that never waits must not block the others.

    async def _start(self, message: Message) -> None:
        encoded = list(message.get("headers", ()))
        headers = [(name.decode("latin-1"), value.decode("latin-1")) for name, value in encoded]
        if self._must_buffer(str(message["status"]), headers):
            self._buffer = _Buffer(self._path, headers)
        else:
            await self._send({**message, "headers": encoded})

    async def _flush(self, buffer: _Buffer, *, is_complete: bool) -> None:
        headers = buffer.final_headers(is_complete=is_complete)
        encoded = [(name.encode("latin-1"), value.encode("latin-1")) for name, value in headers]
        await self._send({"type": "http.response.start", "status": 200, "headers": encoded})
        for chunk in buffer.drain():
            await self._send({"type": "http.response.body", "body": chunk, "more_body": True})
        self.close()
        if is_complete:
            await self._send({"type": "http.response.body"})
