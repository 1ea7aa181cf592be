"""Makes signed HTTP requests to a peer, and verifies the responses.

`PostClient` sends ordinary POST requests and blocks, so it is for threads. `open_stream` runs on
the event loop, and asks the peer to upgrade the connection to a stream.
"""

from __future__ import annotations

import asyncio
import json
import logging
import socket
import ssl
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

import certifi
import h11
import requests
from aiohappyeyeballs import start_connection
from google.protobuf.message import DecodeError
from requests.adapters import HTTPAdapter

from raftcore.errors import Malformed
from raftdjango.node.http.wire import exchange
from raftdjango.node.transport.batches import decode_batch
from raftdjango.node.transport.signing import RESPONSE_HEADER
from raftdjango.wire.peer_pb2 import Batch, CopyPart, Join

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from raftdjango.node.transport.interface import PeerItem
    from raftdjango.node.transport.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTENT_TYPE = "application/x-protobuf"
PROTOCOL = "raftdjango"
"""The name of the stream protocol in the `Upgrade` header."""
ATTEMPTS = 3
"""How often a request is sent at most. It is repeated when the peer has a new boot id."""
UNREACHABLE = "unreachable"
"""The failure code for a peer that did not respond at all."""
SECONDS_PER_MEBIBYTE = 2.0
"""A request's timeout grows by this much with its size. Entries cannot cross a slower network."""
CONNECT_S = 2.0
OTHER_ADDRESS_S = 0.25
"""If a connection takes longer than this, the host's next IP address is tried in parallel."""
ANSWER_BYTES_MAX = 8 * 1024 * 1024
"""The size of the largest response that the protocol allows."""


class CallRefused(Exception):
    """The peer refused a request, or sent a response that is not valid."""

    def __init__(
        self, code: str, detail: str, sender: PeerIdentity | None = None, applied_index: int = 0
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.sender = sender
        """The node that refused, or None if the response was not signed."""
        self.applied_index = applied_index
        """That node's applied index at the time, or 0 if it did not say."""


class Peer:
    """The state that all connections to one peer share: its URL, its boot id and its failures."""

    def __init__(
        self, node_id: str, addresses: Sequence[str], path: str, *, ca_file: str = ""
    ) -> None:
        """`addresses` are the URLs at which the peer may be reached, the most likely one first."""
        self.node_id = node_id
        self.ca_file = str(ca_file) or certifi.where()
        self._addresses = tuple(address.rstrip("/") for address in addresses)
        self.url = self._addresses[0]
        """The address that is in use now."""
        self.path = path
        self.boot = b""
        self._failures: dict[str, str] = {}
        self._has_logged = False

    @property
    def host(self) -> str:
        """The value of the `Host` header."""
        return self.url.partition("://")[2].partition("/")[0]

    def move(self, addresses: Sequence[str]) -> None:
        """Replace the peer's addresses. If they have changed, start again with the first."""
        moved = tuple(address.rstrip("/") for address in addresses)
        if moved != self._addresses:
            self._addresses, self.url = moved, moved[0]

    def try_next_address(self, url: str) -> None:
        """Switch to the peer's next address, unless `url` is no longer the one in use."""
        if url == self.url:
            place = self._addresses.index(url) + 1
            self.url = self._addresses[place % len(self._addresses)]

    def note_response(self, lane: str) -> None:
        """Record that the peer responded on a lane. Log it on first contact and on recovery."""
        if self._has_logged and not self._failures:
            return
        self._has_logged = True
        self._failures.pop(lane, None)
        if not self._failures:
            logger.info("Peer %s (%s) answers.", self.node_id, self.url)

    def note_failure(self, lane: str, code: str, why: str) -> None:
        """Record a failure or a refusal on a lane. Log it unless this code is already recorded."""
        self._has_logged = True
        is_new = code not in self._failures.values()
        self._failures[lane] = code
        if is_new:
            logger.warning("Peer %s (%s): %s", self.node_id, self.url, why)


class Reply(NamedTuple):
    """The contents of a successful response whose signature is verified."""

    sender: PeerIdentity
    items: list[PeerItem]
    copy: CopyPart | None = None
    join: Join | None = None


class SignedRequest:
    """The headers for one POST request with `batch` as its body, and the check of its response."""

    def __init__(
        self, peer: Peer, signer: Signer, identity: PeerIdentity, batch: bytes, path: str = ""
    ) -> None:
        self._peer = peer
        self._path = path or peer.path
        self._signer = signer
        authorization, self.envelope = signer.sign_request(
            "POST", self._path, batch, sender=identity, receiver=peer.node_id, boot=peer.boot
        )
        self.headers = {"Content-Type": CONTENT_TYPE, "Authorization": authorization}

    def reply(self, status: int, headers: Mapping[str, str], content: bytes) -> Reply | None:
        """Verify and decode the response. Return None if the peer has a new boot id: send again.

        Raise `CallRefused` for an error response, and `SignatureRefused` for a bad signature.
        """
        header = headers.get(RESPONSE_HEADER.lower())
        if header is None:
            # Anyone could have sent an unsigned response, so it is only good for the log.
            raise CallRefused(f"http_{status}", _describe(status, content))
        peer = self._peer
        envelope = self._signer.verify_response(
            status, self._path, header, content, request=self.envelope
        )
        if peer.boot != envelope.boot:
            peer.boot = envelope.boot
        if status in (200, 101):
            return _parse_reply(envelope.sender, content)
        fields = _json(content)
        if fields.get("code") == "stale_boot":
            return None
        code, detail = str(fields.get("code", "refused")), str(fields.get("detail", "refused"))
        index = fields.get("applied_index")
        raise CallRefused(code, detail, envelope.sender, index if isinstance(index, int) else 0)


def _parse_reply(sender: PeerIdentity, content: bytes) -> Reply:
    if not content:
        return Reply(sender, [])
    try:
        batch = Batch.FromString(content)
        items = decode_batch(batch)
    except (DecodeError, Malformed) as error:
        raise CallRefused("malformed", f"its answer cannot be read ({error})") from error
    return Reply(
        sender,
        items,
        batch.copy if batch.HasField("copy") else None,
        batch.join if batch.HasField("join") else None,
    )


def _json(content: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(content)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _describe(status: int, content: bytes) -> str:
    detail = str(_json(content).get("detail", ""))[:500] or "something that is no raftnode's answer"
    return f"answered {status}, unsigned: {detail}"


# -- POST ------------------------------------------------------------------------------------------


class PostClient:
    """Sends POST requests to one peer, one at a time. It blocks, so it is for threads."""

    def __init__(self, timeout_s: float, peer: Peer, signer: Signer) -> None:
        self._timeout_s = timeout_s
        self._peer = peer
        self._signer = signer
        self._session = requests.Session()
        self._session.trust_env = False
        self._session.verify = peer.ca_file
        self._session.headers.clear()
        for scheme in ("http://", "https://"):
            self._session.mount(scheme, HTTPAdapter(pool_maxsize=1, max_retries=0))

    def stop(self) -> None:
        """Close the connection, as soon as a request in flight has ended."""
        # A connection that is in use is closed when it returns to the closed pool.
        self._session.close()

    def post(self, batch: bytes, identity: PeerIdentity) -> Reply:
        """Send a batch, and return the peer's reply.

        Raise `CallRefused`, `SignatureRefused`, or `requests.RequestException` (an `OSError`).
        """
        # `requests` applies the timeout for connecting to sending as well.
        timeout_s = self._timeout_s + len(batch) / 2**20 * SECONDS_PER_MEBIBYTE
        for _ in range(ATTEMPTS):
            request = SignedRequest(self._peer, self._signer, identity, batch)
            response = self._session.post(
                self._peer.url + self._peer.path,
                data=batch,
                headers=request.headers,
                timeout=timeout_s,
                allow_redirects=False,
                stream=True,
            )
            headers = {name.lower(): value for name, value in response.headers.items()}
            with response:
                content = b""
                for part in response.iter_content(64 * 1024):
                    content += part
                    if len(content) > ANSWER_BYTES_MAX:
                        raise ConnectionError("the answer is too long")
            reply = request.reply(response.status_code, headers, content)
            if reply is not None:
                return reply
        raise CallRefused("stale_boot", "it keeps changing its boot id")


# -- streams ---------------------------------------------------------------------------------------


class OpenedStream(NamedTuple):
    """A connection that the peer has agreed to upgrade to a stream."""

    sender: PeerIdentity
    """The peer's identity."""
    request: Envelope
    writer: asyncio.StreamWriter
    data: bytes
    """The bytes that were read beyond the end of the HTTP response."""


async def open_stream(
    peer: Peer, lane: str, signer: Signer, identity: PeerIdentity, batch: bytes
) -> OpenedStream:
    """Ask a peer for a stream, or raise `CallRefused`, `SignatureRefused` or `OSError`."""
    path = f"{peer.path}/{lane}"
    for _ in range(ATTEMPTS):
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await _connect(peer.url, peer.ca_file)
            try:
                request = SignedRequest(peer, signer, identity, batch, path)
                headers = {"Host": peer.host, "Connection": "Upgrade", "Upgrade": PROTOCOL}
                head = h11.Request(
                    method="POST",
                    target=path,
                    headers=[
                        *{**headers, **request.headers, "Content-Length": str(len(batch))}.items()
                    ],
                )
                answer = await exchange(reader, writer, head, batch)
                reply = request.reply(answer.status, answer.headers, answer.body)
                if reply is not None and answer.status == 101:
                    return OpenedStream(reply.sender, request.envelope, writer, answer.rest)
            except BaseException:
                writer.transport.abort()
                raise
        writer.transport.abort()
    raise CallRefused("stale_boot", "it keeps changing its boot id")


async def _connect(url: str, ca_file: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first of the host's IP addresses that responds. Some may drop all packets."""
    parts = urlsplit(url)
    tls, host = parts.scheme == "https", parts.hostname or ""
    port = parts.port or (443 if tls else 80)
    found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    connection = await start_connection(found, happy_eyeballs_delay=OTHER_ADDRESS_S)
    try:
        return await asyncio.open_connection(
            sock=connection,
            ssl=_tls_context(ca_file) if tls else None,
            server_hostname=host if tls else None,
        )
    except BaseException:
        connection.close()
        raise


@lru_cache(maxsize=2)
def _tls_context(ca_file: str) -> ssl.SSLContext:
    return ssl.create_default_context(cafile=ca_file)
