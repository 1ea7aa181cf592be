"""Signed requests to a peer: how one is made, what the answer means, and the two ways to send it.

`Caller` sends POST requests from a thread.  `open_stream` asks on the loop for a connection to be kept.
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

    from raftdjango.node.transport.port import PeerItem
    from raftdjango.node.transport.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTENT_TYPE = "application/x-protobuf"
PROTOCOL = "raftdjango"
"""What a stream speaks, as in the header `Upgrade`."""
ATTEMPTS = 3
"""Of one request: to a peer that has restarted, it is made again."""
UNREACHABLE = "unreachable"
"""Code of a trouble: nothing is known to have arrived."""
SECONDS_PER_MEBIBYTE = 2.0
"""Slowest link that entries still cross."""
CONNECT_S = 2.0
OTHER_ADDRESS_S = 0.25
"""After so long without a connection the host's next address is tried as well."""
ANSWER_BYTES_MAX = 8 * 1024 * 1024
"""A longer answer is a breach of protocol."""


class CallRefused(Exception):
    """The peer answered with a refusal, or with something that is no answer."""

    def __init__(
        self, code: str, detail: str, sender: PeerIdentity | None = None, applied_index: int = 0
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.sender = sender
        """The node that refused, where that is proven."""
        self.applied_index = applied_index
        """Of that node, when it refused; 0: not told."""


class Peer:
    """What all ways to one peer share: where it is, its boot id, whether it answers."""

    def __init__(
        self, node_id: str, addresses: Sequence[str], path: str, *, ca_file: str = ""
    ) -> None:
        """`addresses`: where it may be called, the likeliest first."""
        self.node_id = node_id
        self.ca_file = str(ca_file) or certifi.where()
        self._addresses = tuple(address.rstrip("/") for address in addresses)
        self.url = self._addresses[0]
        """Where it is called now."""
        self.path = path
        self.boot = b""
        self._troubles: dict[str, str] = {}
        self._known = False

    @property
    def host(self) -> str:
        """As in the header `Host`."""
        return self.url.partition("://")[2].partition("/")[0]

    def move(self, addresses: Sequence[str]) -> None:
        """It may be called elsewhere from now on."""
        moved = tuple(address.rstrip("/") for address in addresses)
        if moved != self._addresses:
            self._addresses, self.url = moved, moved[0]

    def does_not_answer(self, url: str) -> None:
        """Nothing is heard from there: the next call goes to its next address, if it has another."""
        if url == self.url:
            place = self._addresses.index(url) + 1
            self.url = self._addresses[place % len(self._addresses)]

    def is_up(self, way: str) -> None:
        """An answer came by `way`; says so if that is news."""
        if self._known and not self._troubles:
            return
        self._known = True
        self._troubles.pop(way, None)
        if not self._troubles:
            logger.info("Peer %s (%s) answers.", self.node_id, self.url)

    def is_down(self, way: str, code: str, why: str) -> None:
        """No answer by `way`, or a refusal; says so once per kind of trouble."""
        self._known = True
        news = code not in self._troubles.values()
        self._troubles[way] = code
        if news:
            logger.warning("Peer %s (%s): %s", self.node_id, self.url, why)


class Reply(NamedTuple):
    """An answer that counts."""

    sender: PeerIdentity
    items: list[PeerItem]
    copy: CopyPart | None = None
    join: Join | None = None


class Call:
    """`batch`, signed for `peer`."""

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
        """What the answer says; None: the peer has restarted, make another call.

        Raises `CallRefused`, or `SignatureRefused` for an answer that proves nothing.
        """
        header = headers.get(RESPONSE_HEADER.lower())
        if header is None:
            # It is not proven: it is worth a line in the log, and nothing else.
            raise CallRefused(f"http_{status}", _describe(status, content))
        peer = self._peer
        envelope = self._signer.verify_response(
            status, self._path, header, content, request=self.envelope
        )
        if peer.boot != envelope.boot:
            peer.boot = envelope.boot
        if status in (200, 101):
            return _read(envelope.sender, content)
        fields = _json(content)
        if fields.get("code") == "stale_boot":
            return None
        code, detail = str(fields.get("code", "refused")), str(fields.get("detail", "refused"))
        index = fields.get("applied_index")
        raise CallRefused(code, detail, envelope.sender, index if isinstance(index, int) else 0)


def _read(sender: PeerIdentity, content: bytes) -> Reply:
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
    said = str(_json(content).get("detail", ""))[:500] or "something that is no raftnode's answer"
    return f"answered {status}, unsigned: {said}"


# -- POST ------------------------------------------------------------------------------------------


class Caller:
    """Makes POST requests to one peer, one at a time; for a thread."""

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
        """End after the request under way."""
        # A connection in use comes back to a pool that is closed, and is closed then.
        self._session.close()

    def post(self, batch: bytes, identity: PeerIdentity) -> Reply:
        """One request and its answer.

        Raises `CallRefused`, `SignatureRefused` and `requests.RequestException`, which is an `OSError`.
        """
        # The time for connecting is also that for sending.
        timeout_s = self._timeout_s + len(batch) / 2**20 * SECONDS_PER_MEBIBYTE
        for _ in range(ATTEMPTS):
            call = Call(self._peer, self._signer, identity, batch)
            response = self._session.post(
                self._peer.url + self._peer.path,
                data=batch,
                headers=call.headers,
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
            reply = call.reply(response.status_code, headers, content)
            if reply is not None:
                return reply
        raise CallRefused("stale_boot", "it keeps changing its boot id")


# -- streams ---------------------------------------------------------------------------------------


class Opened(NamedTuple):
    """A connection that a peer keeps for frames."""

    sender: PeerIdentity
    """The peer."""
    request: Envelope
    writer: asyncio.StreamWriter
    data: bytes
    """What has come already."""


async def open_stream(
    peer: Peer, way: str, signer: Signer, identity: PeerIdentity, batch: bytes
) -> Opened:
    """Ask `peer` for a stream.  Raises `CallRefused`, `SignatureRefused` and `OSError`."""
    path = f"{peer.path}/{way}"
    for _ in range(ATTEMPTS):
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await _connect(peer.url, peer.ca_file)
            try:
                call = Call(peer, signer, identity, batch, path)
                headers = {"Host": peer.host, "Connection": "Upgrade", "Upgrade": PROTOCOL}
                head = h11.Request(
                    method="POST",
                    target=path,
                    headers=[
                        *{**headers, **call.headers, "Content-Length": str(len(batch))}.items()
                    ],
                )
                answer = await exchange(reader, writer, head, batch)
                reply = call.reply(answer.status, answer.headers, answer.body)
                if reply is not None and answer.status == 101:
                    return Opened(reply.sender, call.envelope, writer, answer.rest)
            except BaseException:
                writer.transport.abort()
                raise
        writer.transport.abort()
    raise CallRefused("stale_boot", "it keeps changing its boot id")


async def _connect(url: str, ca_file: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """To the first of the host's addresses that answers: one may drop all packets."""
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


Refused = CallRefused  # Its name in earlier releases.
