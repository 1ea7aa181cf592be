"""HTTP/1.1 over asyncio streams, based on h11 and shared by the server and the client."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import h11

if TYPE_CHECKING:
    from asyncio import StreamReader, StreamWriter

READ_BYTES = 256 * 1024
BODY_BYTES_MAX = 4 * 1024 * 1024
"""Maximum size of a request or response body. Peers split larger messages into fragments."""

CONNECTION_CLOSED = "The server closed the connection."


class BodyTooLarge(Exception):
    """The body is larger than `BODY_BYTES_MAX`."""


class HttpReply(NamedTuple):
    """A response received by the client. The header names are in lowercase."""

    status: int
    headers: dict[str, str]
    body: bytes
    rest: bytes
    """The bytes that followed the response. After an upgrade they belong to the new protocol."""


async def next_event(http: h11.Connection, reader: StreamReader, writer: StreamWriter) -> Any:
    """Read and return the next h11 event. Raise `h11.RemoteProtocolError` for invalid HTTP."""
    while (event := http.next_event()) is h11.NEED_DATA:
        if http.they_are_waiting_for_100_continue:
            writer.write(http.send(h11.InformationalResponse(status_code=100, headers=[])) or b"")
        http.receive_data(await reader.read(READ_BYTES))
    return event


async def read_body(
    http: h11.Connection,
    reader: StreamReader,
    writer: StreamWriter,
    head: h11.Request | h11.Response,
) -> bytes:
    """Read the body that follows `head`. Raise `BodyTooLarge` if it exceeds the size limit."""
    body = bytearray()
    content_length = int(dict(head.headers).get(b"content-length", 0))
    while content_length <= BODY_BYTES_MAX and len(body) <= BODY_BYTES_MAX:
        event = await next_event(http, reader, writer)
        if not isinstance(event, h11.Data):
            return bytes(body)
        body += event.data
    raise BodyTooLarge


async def exchange(
    reader: StreamReader, writer: StreamWriter, head: h11.Request, body: bytes
) -> HttpReply:
    """Send a request and return the response. Raise `ConnectionError` on failure."""
    http = h11.Connection(h11.CLIENT)
    chunks = [http.send(head), http.send(h11.Data(data=body)), http.send(h11.EndOfMessage())]
    writer.write(b"".join([chunk or b"" for chunk in chunks]))
    try:
        event = await next_event(http, reader, writer)
        while isinstance(event, h11.InformationalResponse) and event.status_code != 101:
            event = await next_event(http, reader, writer)
        if not isinstance(event, h11.InformationalResponse | h11.Response):
            raise ConnectionError(CONNECTION_CLOSED)
        content = b""
        if isinstance(event, h11.Response):
            content = await read_body(http, reader, writer, event)
    except (h11.RemoteProtocolError, BodyTooLarge) as error:
        if reader.at_eof():
            raise ConnectionError(CONNECTION_CLOSED) from error
        raise ConnectionError(f"The server sent an invalid HTTP response: {error}") from error
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
    return HttpReply(event.status_code, headers, content, http.trailing_data[0])
