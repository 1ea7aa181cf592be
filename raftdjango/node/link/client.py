"""Makes signed HTTP requests to a peer, and verifies the responses.

`PostClient` sends ordinary POST requests and blocks, so it is for threads. `open_stream` runs on
the event loop, and asks the peer to upgrade the connection to a stream.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import ssl
import time
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import urlsplit

import certifi
import h11
from aiohappyeyeballs import start_connection
from google.protobuf.message import DecodeError

from raftdjango.node.link.direct import DirectAdapter, DirectSession, direct_socket
from raftdjango.node.link.http.tls import UnusableFile, client_context, explain
from raftdjango.node.link.http.wire import exchange
from raftdjango.node.link.lookup import HostLookup
from raftdjango.node.link.roster import is_routine
from raftdjango.node.link.signing import RESPONSE_HEADER
from raftdjango.node.link.sockets import sending_at_once, streams_of
from raftdjango.node.link.stream import SILENT
from raftdjango.wire.peer_pb2 import Batch

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import requests

    from raftdjango.node.link.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTENT_TYPE = "application/x-protobuf"
PROTOCOL = "raftdjango"
"""The name of the stream protocol in the `Upgrade` header."""
ATTEMPTS = 3
"""How often a request is sent at most. It is repeated when the peer has a new boot id."""
UNREACHABLE = "unreachable"
"""The failure code for a peer that did not respond at all."""
NO_STREAM = "no_stream"
"""The code with which a peer refuses a request for a stream that came without `Upgrade`."""
UNKNOWN_GROUP = "unknown_group"
"""The code with which a peer says that its settings lack the database."""
HEALING = "healing"
"""The code with which a peer says that its database is closed, so that it cannot sign."""
STOPPING = "stopping"
"""The code with which a peer says that it has closed its database in order to exit."""
REFUSAL_S = 10.0
"""A refusal counts until calls have failed otherwise for so long: its cure is a restart."""
WITHOUT_CLUSTER = UNKNOWN_GROUP, "starting"
"""The codes of a raftnode that has no cluster of this database. The second has `--join`."""
PROCESS_HEADER = "Raftnode-Process"
"""The header of `health/live` with the random id of the process that answers."""
BAD_GATEWAY = (502, 503, 504)
"""The statuses with which proxies say that the server behind them does not answer."""
SECONDS_PER_MEBIBYTE = 2.0
"""A request's timeout grows by this much with its size. Entries cannot cross a slower network."""
CONNECT_S = 2.0
OTHER_ADDRESS_S = 0.25
"""If a connection takes longer than this, the host's next IP address is tried in parallel."""
ANSWER_BYTES_MAX = 8 * 1024 * 1024
"""The size of the largest response that the protocol allows."""


class CallFailed(OSError):
    """A request has failed or was refused. `code` is for programs, and `detail` for people."""

    def __init__(
        self,
        code: str,
        detail: str,
        sender: PeerIdentity | None = None,
        applied_index: int = 0,
        terms: bytes = b"",
    ) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail
        self.sender = sender
        """The node that refused, or None if the response was not signed."""
        self.applied_index = applied_index
        """That node's applied index at the time, or 0 if it did not say."""
        self.terms = terms
        """Its encoded `History`."""
        self.is_refusal = sender is not None
        """Whether a raftnode has answered that may have the database."""


class Peer:
    """The state that all connections to one peer share: its URL, its boot id and its failures."""

    def __init__(
        self,
        node_id: str,
        addresses: Sequence[str],
        path: str,
        *,
        ca_file: str = "",
        certified_host: str | None = None,
    ) -> None:
        """`addresses` are the URLs at which the peer may be reached, the most likely one first.

        `certified_host` is the host that its certificate must name, by default that of the URL.
        """
        self.node_id = node_id
        self.ca_file = ca_file
        self.certified_host = certified_host
        self._addresses = tuple(address.rstrip("/") for address in addresses)
        self.url = self._addresses[0] if addresses else ""
        """The address that is in use now. A peer without one has to call this node."""
        self.path = path
        self.boot = b""
        self._lookups: dict[tuple[str, int], HostLookup] = {}
        self._failures: dict[tuple[str, str], tuple[str, str]] = {}
        """The code and the text of the last failure, by lane and URL."""
        self._has_logged = False
        self._is_stopped = False
        self.refuses = False
        """Whether a raftnode that may have the database has refused this node lately."""
        self._absent_since: float | None = None
        self.fails_at_once = False
        """Whether the last call failed outright, for example because nothing listens on the port.

        A peer whose calls only time out may be running, and overloaded or paused.
        """

    def move(self, addresses: Sequence[str]) -> bool:
        """Replace the peer's addresses. If they differ, begin with the first and return True."""
        moved = tuple(address.rstrip("/") for address in addresses)
        if moved == self._addresses:
            return False
        self._addresses, self.url, self._has_logged = moved, moved[0] if moved else "", False
        self._failures = {key: was for key, was in self._failures.items() if key[1] in moved}
        return True

    def try_next_address(self, url: str) -> None:
        """Switch to the peer's next address, unless `url` is no longer the one in use."""
        if url and url == self.url:
            place = self._addresses.index(url) + 1
            self.url = self._addresses[place % len(self._addresses)]

    def lookup(self, host: str, port: int) -> HostLookup:
        """Return the look-up of a host, which all connections to this peer share."""
        return self._lookups.setdefault((host, port), HostLookup(host, port))

    def note_response(self, lane: str) -> None:
        """Record that the peer responded on a lane. Log it on first contact and on recovery."""
        self.fails_at_once = False
        if self._has_logged and not self._failures:
            return
        self._has_logged, self.refuses = True, False
        self._is_stopped = False
        self._failures = {key: was for key, was in self._failures.items() if key[0] != lane}
        if not self._failures:
            logger.info("Peer %s (%s) answers.", self.node_id, self.url)

    def note_failure(
        self,
        lane: str,
        code: str,
        reason: str,
        url: str = "",
        *,
        is_refusal: bool = False,
        is_timeout: bool = False,
    ) -> None:
        """Record a failure or a refusal on a lane. Log it unless it is already recorded.

        `url` is the address that failed, by default the one in use.
        """
        self._has_logged, url, now = True, url or self.url, time.monotonic()
        self.fails_at_once = not is_timeout and code != SILENT
        if is_refusal:
            self.refuses, self._absent_since = True, None
        elif self._absent_since is None:
            self._absent_since = now
        elif now - self._absent_since >= REFUSAL_S:
            self.refuses = False
        known = [was[0] for key, was in self._failures.items() if key[1] == url]
        self._failures[lane, url] = code, reason
        # After a peer has announced its stop, it is no news that it cannot be reached.
        if code not in known and not (code == UNREACHABLE and self._is_stopped):
            level = logging.INFO if code == STOPPING or is_routine(reason) else logging.WARNING
            logger.log(level, "Peer %s (%s): %s", self.node_id, url, reason)
        if code != UNREACHABLE:
            self._is_stopped = code == STOPPING

    @property
    def was_tried(self) -> bool:
        """Whether a call has had an outcome, good or bad."""
        return self._has_logged

    @property
    def lacks_group(self) -> bool:
        """Whether the peer has last answered that it does not have the database."""
        return any(code == UNKNOWN_GROUP for code, _ in self._failures.values())

    def fault(self) -> str:
        """Describe what is wrong with the connections, unless the peer is merely not there."""
        faults = {
            url: reason
            for (_, url), (code, reason) in self._failures.items()
            if code not in (UNREACHABLE, SILENT, STOPPING)
        }
        return "; ".join(f"at {url}: {reason.rstrip('.')}" for url, reason in faults.items())


class Reply(NamedTuple):
    """The contents of a successful response whose signature is verified."""

    sender: PeerIdentity
    batch: Batch


class SignedRequest:
    """The headers for one POST request with `batch` as its body, and the check of its response."""

    def __init__(
        self, peer: Peer, signer: Signer, identity: PeerIdentity, batch: bytes, path: str
    ) -> None:
        self._peer = peer
        self._path = path
        self._signer = signer
        authorization, self.envelope = signer.sign_request(
            "POST", self._path, batch, sender=identity, receiver=peer.node_id, boot=peer.boot
        )
        self.headers = {"Content-Type": CONTENT_TYPE, "Authorization": authorization}

    def reply(self, status: int, headers: Mapping[str, str], content: bytes) -> Reply | None:
        """Verify and decode the response. Return None if the peer has a new boot id: send again.

        Raise `CallFailed` for an error response, and `InvalidSignature` for a bad signature.
        """
        header = headers.get(RESPONSE_HEADER.lower())
        if header is None:
            # Anyone could have sent an unsigned response, so it is only good for the log, and for waiting.
            failure = _unsigned_refusal(status, content)
            fields = _json(content)
            failure.is_refusal = "leader" in fields and fields.get("code") not in WITHOUT_CLUSTER
            raise failure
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
        index, terms = fields.get("applied_index"), bytes.fromhex(fields.get("terms", ""))
        raise CallFailed(
            code, detail, envelope.sender, index if isinstance(index, int) else 0, terms
        )


def _parse_reply(sender: PeerIdentity, content: bytes) -> Reply:
    try:
        return Reply(sender, Batch.FromString(content))
    except DecodeError as error:
        raise CallFailed("malformed", f"its answer cannot be read ({error})") from error


def _json(content: bytes) -> dict[str, Any]:
    try:
        fields = json.loads(content)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _unsigned_refusal(status: int, content: bytes) -> CallFailed:
    fields = _json(content)
    if fields.get("code") == "bad_signature":
        reason = (
            "it has another secret. Set the same RAFTDJANGO['SECRET'] on every node, and restart "
            "each raftnode that began with another"
        )
        return CallFailed(f"http_{status}", reason)
    if fields.get("code") == UNKNOWN_GROUP:
        reason = "it does not have this database. Restart it with the same DATABASES"
        return CallFailed(UNKNOWN_GROUP, reason)
    if fields.get("code") == STOPPING:
        return CallFailed(STOPPING, "its raftnode is stopping")
    detail = str(fields.get("detail", ""))[:500]
    if status in BAD_GATEWAY and not detail:
        return CallFailed(UNREACHABLE, f"not reachable (its proxy answers {status})")
    if status == 400 and b"HTTPS" in content and not detail:
        # nginx and Caddy say this in words of their own.
        detail = "This port speaks TLS only. Call it at an https address."
    detail = detail or "something that is no raftnode's answer"
    code = HEALING if fields.get("code") == HEALING else f"http_{status}"
    return CallFailed(code, f"answered {status}, unsigned: {detail}")


def describe_failure(error: OSError) -> tuple[str, str]:
    """Return a code and a text for a failed connection. The code is `UNREACHABLE` unless it is a
    fault of TLS.
    """
    # `requests` wraps the system's error several times.
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, UnusableFile | ssl.SSLError):
        error = cause if isinstance(cause, OSError) else error
        is_wrapper = type(cause).__module__.startswith(("requests", "urllib3"))
        cause = (cause.__cause__ or cause.__context__) if is_wrapper else None
    if isinstance(cause, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return UNREACHABLE, "not reachable (it closed the connection)"
    if cause is not None:
        reason = explain(cause) if isinstance(cause, ssl.SSLError) else str(cause)
        return reason, reason
    # asyncio's text omits that a connection was refused.
    is_of_system = error.errno is not None and error.errno > 0
    reason = os.strerror(error.errno or 0) if is_of_system else error.strerror or str(error)
    return UNREACHABLE, f"not reachable ({reason or type(error).__name__})"


# -- POST ------------------------------------------------------------------------------------------


def new_session(ca_file: str, certified_host: str | None = None) -> requests.Session:
    """Return a session for calling a node. The arguments are those of `Peer`."""
    session = DirectSession()
    session.trust_env = False  # Ignore HTTP_PROXY, which is meant for the internet.
    session.verify = str(ca_file) or certifi.where()
    session.headers.clear()
    adapter = DirectAdapter(pool_maxsize=1, max_retries=0)
    adapter.poolmanager.connection_pool_kw["server_hostname"] = certified_host
    for scheme in ("http://", "https://"):
        session.mount(scheme, adapter)
    return session


def why_not_at(url: str, process: str, ca_file: str) -> str:
    """Return "" if this raftnode process answers at `url`, or else what is there. This blocks."""
    try:
        with new_session(ca_file) as session:
            live = f"{url}/raft/v1/health/live"
            response = session.get(live, timeout=CONNECT_S, allow_redirects=False)
    except OSError as error:
        return describe_failure(error)[1]
    if response.status_code in BAD_GATEWAY:
        return f"not reachable (its proxy answers {response.status_code})"
    is_there = process and response.headers.get(PROCESS_HEADER) == process
    return "" if is_there else "another process answers there"


class PostClient:
    """Sends POST requests to one peer, one at a time. It blocks, so it is for threads."""

    def __init__(self, timeout_s: float, peer: Peer, signer: Signer) -> None:
        self._timeout_s = timeout_s
        self._peer = peer
        self._signer = signer
        self._session = new_session(peer.ca_file, peer.certified_host)

    def stop(self) -> None:
        """Close the connection, as soon as a request in flight has ended."""
        # A connection that is in use is closed when it returns to the closed pool.
        self._session.close()

    def post(self, batch: bytes, identity: PeerIdentity, route: str = "") -> Reply:
        """Send a batch to the peer's path followed by `route`, and return the reply.

        Raise `CallFailed`, `InvalidSignature`, or `requests.RequestException` (an `OSError`).
        """
        # `requests` applies the timeout for connecting to sending as well.
        timeout_s = self._timeout_s + len(batch) / 2**20 * SECONDS_PER_MEBIBYTE
        path = self._peer.path + route
        for _ in range(ATTEMPTS):
            request = SignedRequest(self._peer, self._signer, identity, batch, path)
            response = self._session.post(
                self._peer.url + path,
                data=batch,
                headers=request.headers,
                timeout=timeout_s,
                allow_redirects=False,
                stream=True,
            )
            headers = {name.lower(): value for name, value in response.headers.items()}
            with response:
                content = b""
                for part in response.iter_content(ANSWER_BYTES_MAX // 4):
                    content += part
                    if len(content) > ANSWER_BYTES_MAX:
                        raise ConnectionError("the answer is too long")
            reply = request.reply(response.status_code, headers, content)
            if reply is not None:
                return reply
        raise CallFailed("stale_boot", "it keeps changing its boot id")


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
    """Ask a peer for a stream, or raise `CallFailed`, `InvalidSignature` or `OSError`."""
    try:
        return await _ask_for_stream(peer, lane, signer, identity, batch)
    except CallFailed as refusal:
        if refusal.code != NO_STREAM:
            raise
    # HAProxy removes the header `Upgrade` from a request that has a body. The peer has read the
    # batch by now, so ask again without it.
    return await _ask_for_stream(peer, lane, signer, identity, b"")


async def _ask_for_stream(
    peer: Peer, lane: str, signer: Signer, identity: PeerIdentity, batch: bytes
) -> OpenedStream:
    if not peer.url:
        raise CallFailed(UNREACHABLE, "its address is not known")
    # The peer's other lane may switch to another address meanwhile.
    path, url = f"{peer.path}/{lane}", urlsplit(peer.url)
    host, is_tls = url.hostname or "", url.scheme == "https"
    found = await peer.lookup(host, url.port or (443 if is_tls else 80)).addresses()
    tls = client_context(peer.ca_file) if is_tls else None
    for _ in range(ATTEMPTS):
        async with asyncio.timeout(CONNECT_S):
            reader, writer = await _connect(found, tls, host)
            try:
                request = SignedRequest(peer, signer, identity, batch, path)
                headers = {"Host": url.netloc, "Connection": "Upgrade", "Upgrade": PROTOCOL}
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
    raise CallFailed("stale_boot", "it keeps changing its boot id")


async def _connect(
    found: list[Any], tls: ssl.SSLContext | None, host: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to the first of the host's IP addresses that responds. Some may drop all packets."""
    connection = await start_connection(
        found, happy_eyeballs_delay=OTHER_ADDRESS_S, socket_factory=direct_socket
    )
    try:
        reader, writer = await streams_of(connection)
    except BaseException:
        connection.close()
        raise
    if tls is not None:
        # Once TLS has begun, the transport below it is out of reach.
        plain = sending_at_once(writer.transport)
        try:
            await writer.start_tls(tls, server_hostname=host)
        except BaseException:
            plain.abort()
            raise
    return reader, writer
