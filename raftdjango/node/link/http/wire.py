"""Sends and receives HTTP/1.1 over asyncio's streams, for server and client, using h11."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import h11

if TYPE_CHECKING:
    from asyncio import StreamReader, StreamWriter

READ_BYTES = 256 * 1024
BODY_BYTES_MAX = 4 * 1024 * 1024
"""The largest body of a request or a response. Peers cut larger messages into pieces."""


class TooLong(Exception):
    """The body is larger than `BODY_BYTES_MAX`."""


class HttpReply(NamedTuple):
    """A response as the client has received it. The names of its `headers` are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes
    rest: bytes
    """The bytes that followed the response. After an upgrade they belong to the new protocol."""


async def next_event(http: h11.Connection, reader: StreamReader, writer: StreamWriter) -> Any:
    """Read until h11 has the next event, and return it. Raise `h11.RemoteProtocolError`."""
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
    """Read the body of the message that begins with `head`, or raise `TooLong`."""
    body, announced = bytearray(), int(dict(head.headers).get(b"content-length", 0))
    while announced <= BODY_BYTES_MAX and len(body) <= BODY_BYTES_MAX:
        event = await next_event(http, reader, writer)
        if not isinstance(event, h11.Data):
            return bytes(body)
        body += event.data
    raise TooLong


async def exchange(
    reader: StreamReader, writer: StreamWriter, head: h11.Request, body: bytes
) -> HttpReply:
    """Send a request and return the response. Raise `ConnectionError` if no valid one comes."""
    http = h11.Connection(h11.CLIENT)
    pieces = [http.send(head), http.send(h11.Data(data=body)), http.send(h11.EndOfMessage())]
    writer.write(b"".join([piece or b"" for piece in pieces]))
    try:
        event = await next_event(http, reader, writer)
        while isinstance(event, h11.InformationalResponse) and event.status_code != 101:
            event = await next_event(http, reader, writer)
        if not isinstance(event, h11.InformationalResponse | h11.Response):
            raise ConnectionError("it closed the connection")
        content = b""
        if isinstance(event, h11.Response):
            content = await read_body(http, reader, writer, event)
    except (h11.RemoteProtocolError, TooLong) as error:
        reason = "it closed the connection" if reader.at_eof() else f"no HTTP answer: {error}"
        raise ConnectionError(reason) from error
    headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
    return HttpReply(event.status_code, headers, content, http.trailing_data[0])
