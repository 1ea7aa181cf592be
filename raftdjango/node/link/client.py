"""The HTTP client that sends signed requests to a peer and verifies the responses.

`PostClient` sends ordinary POST requests. It blocks, so it must not be used on the event loop.
`open_stream` runs on the event loop and asks the peer to upgrade the connection to a stream.

Both use TLS even for an `http://` URL (see `backends/node_client/peer_trust.py`). During an
upgrade, they fall back to plain HTTP if the peer responds in plain text. They then send no data
until a signed response has proved that the peer really runs a release that cannot encrypt.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import socket
import ssl
import time
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from urllib.parse import urlsplit

import h11
from aiohappyeyeballs import start_connection
from google.protobuf.message import DecodeError

from raftdjango.backends.node_client.peer_trust import (
    UnusableFile,
    client_context,
    derived_context,
    is_loopback,
    stays_plain,
)
from raftdjango.conf import Settings
from raftdjango.formats.data_dir import plain_peers
from raftdjango.formats.wire.certificate_names import PEER_NAME
from raftdjango.formats.wire.peer_pb2 import Batch
from raftdjango.formats.wire.releases import encrypts
from raftdjango.node.link.direct import DirectAdapter, DirectSession, direct_socket
from raftdjango.node.link.http.tls import describe_tls_error, is_plain_response
from raftdjango.node.link.http.wire import CONNECTION_CLOSED, exchange
from raftdjango.node.link.signing import RESPONSE_HEADER, release_of
from raftdjango.node.link.sockets import disable_write_buffering, wrap_in_streams
from raftdjango.node.link.stream import SILENT
from raftdjango.node.link.timeouts import AdaptiveTimeout

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    import requests

    from raftdjango.node.link.signing import Envelope, PeerIdentity, Signer

logger = logging.getLogger("raftdjango.node")

CONTENT_TYPE = "application/x-protobuf"
PROTOCOL = "raftdjango"
"""The name of the stream protocol in the `Upgrade` header."""
ATTEMPTS_MAX = 3
"""Maximum number of attempts per request. A request is retried if the peer's boot id changed."""
UNREACHABLE = "unreachable"
"""The error code for a peer that did not respond at all."""
NO_STREAM = "no_stream"
"""The error code for a stream request that reached the peer without an `Upgrade` header."""
UNKNOWN_GROUP = "unknown_group"
"""The error code returned by a peer whose settings do not include the database."""
HEALING = "healing"
"""The error code returned by a peer that cannot sign responses because its database is closed."""
STOPPING = "stopping"
"""The error code that a peer returns after it has closed its database in order to exit."""
REJECTION_EXPIRY_S = 10.0
"""How long requests must fail for other reasons before a peer's earlier rejection expires.

Fixing the cause of a rejection requires a restart, so a brief outage does not mean that the peer
has stopped rejecting this node.
"""
NO_CLUSTER_CODES = UNKNOWN_GROUP, "starting"
"""The error codes of a raftnode that does not belong to any cluster for this database.

A raftnode returns "starting" if it was started with `--join`.
"""
PROCESS_HEADER = "Raftnode-Process"
"""The `health/live` response header that contains the random id of the responding process."""
BAD_GATEWAY = (502, 503, 504)
"""The HTTP status codes that a proxy returns when its upstream server does not respond."""
SECONDS_PER_MEBIBYTE = 2.0
"""Extra timeout per MiB of request body, based on the slowest network that replication supports."""
CONNECT_TIMEOUT_S = 2.0
"""Timeout for a TCP connection, and minimum timeout for the handshakes that follow it.

The peer's kernel accepts the connection, so only the handshakes take longer on a slow machine.
"""
PROBE_TIMEOUT_S = 5.0
"""Timeout for checking which process is listening at an address."""
HAPPY_EYEBALLS_DELAY_S = 0.25
"""How long to wait for a connection before trying the host's next IP address in parallel."""
RESPONSE_BYTES_MAX = 8 * 1024 * 1024
"""Maximum size of a response that the protocol allows."""
UNKNOWN_ADDRESS = "The address of the node is not known."
UNSTABLE_BOOT_ID = "The request failed because the node's boot id changed on every attempt."

REFRESH_INTERVAL_S = 2.0
"""Minimum interval between lookups of a host name. Connection attempts are far more frequent."""


class CallFailed(OSError):
    """A request to another node failed or was rejected.

    `code` is a machine-readable error code, and `detail` is a human-readable message.
    """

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
        """The node that rejected the request, or None if there was no signed response."""
        self.applied_index = applied_index
        """The applied index of the rejecting node, or 0 if the response did not include it."""
        self.terms = terms
        """The encoded `History` of the rejecting node."""
        self.is_rejection = sender is not None
        """Whether the error came from a raftnode that may have the database."""
        self.is_expected = False
        """Whether the rejection is a normal step in adding or replacing a machine."""
        self.finding = ""
        """The corruption of its database that the node reported, if any."""


class Tls(NamedTuple):
    """How to verify a node. The fields have the names of urllib3's options."""

    ssl_context: ssl.SSLContext
    server_hostname: str | None
    """The name that the certificate must have. None stands for the host in the URL."""


class Peer:
    """State shared by all connections to one peer: its URL, boot id and recent failures."""

    def __init__(
        self,
        node_id: str,
        addresses: Sequence[str],
        path: str,
        *,
        settings: Settings | None = None,
        certified_host: str | None = None,
    ) -> None:
        """Initialize the peer. `addresses` lists its candidate URLs in order of preference.

        `certified_host` is the host name that the peer's certificate must match at an `https://`
        URL. It defaults to the host in the URL.
        """
        self.node_id = node_id
        self._settings = settings or Settings()
        self.certified_host = certified_host
        self._addresses = tuple(address.rstrip("/") for address in addresses)
        self.url = self._addresses[0] if addresses else ""
        """The URL currently in use, or "" if this node must wait for the peer to connect."""
        self.path = path
        self.boot = b""
        self._lookups: dict[tuple[str, int], HostLookup] = {}
        self._failures: dict[tuple[str, str], tuple[str, str]] = {}
        """The error code and message of the latest failure, keyed by lane and URL."""
        self._was_tried = False
        self._is_stopped = False
        self.is_rejecting = False
        """Whether this node was recently rejected by a raftnode that may have the database."""
        self._failing_since: float | None = None
        """The time of the first failure since the latest rejection."""
        self.fails_immediately = False
        """Whether the latest request failed without a timeout, for example on a closed port.

        A peer whose requests only time out may still be running, but overloaded or paused.
        """

    def move(self, addresses: Sequence[str]) -> bool:
        """Switch to a new list of addresses, and return whether the list has changed."""
        new_addresses = tuple(address.rstrip("/") for address in addresses)
        if new_addresses == self._addresses:
            return False
        self._addresses = new_addresses
        self.url = new_addresses[0] if new_addresses else ""
        self._was_tried = False
        self._failures = {
            (lane, url): failure
            for (lane, url), failure in self._failures.items()
            if url in new_addresses
        }
        return True

    def try_next_address(self, url: str) -> None:
        """Switch to the peer's next address, unless `url` is no longer the current address."""
        if url and url == self.url:
            next_position = self._addresses.index(url) + 1
            self.url = self._addresses[next_position % len(self._addresses)]

    def tls(self, url: str) -> Tls | None:
        """Return how to verify the peer at a URL, or None if the connection is not encrypted."""
        if url.startswith("https:"):
            return Tls(client_context(self._settings), self.certified_host)
        if stays_plain(self._settings, url):
            return None
        return Tls(derived_context(self._settings), PEER_NAME)

    def may_retry_without_tls(self, url: str, error: OSError) -> bool:
        """Return whether a failure may mean that the peer has yet to be upgraded."""
        return (
            url.startswith("http:")
            and is_plain_response(_unwrap(error))
            and plain_peers.are_admitted(self._settings.data_dir)
        )

    def lookup(self, host: str, port: int) -> HostLookup:
        """Return the DNS cache for a host, which is shared by all connections to this peer."""
        return self._lookups.setdefault((host, port), HostLookup(host, port))

    def record_response(self, lane: str) -> None:
        """Record a response on a lane. Log a message on first contact and after recovery."""
        self.fails_immediately = False
        if self._was_tried and not self._failures:
            return
        self._was_tried = True
        self.is_rejecting = False
        self._is_stopped = False
        self._failures = {
            (failed_lane, url): failure
            for (failed_lane, url), failure in self._failures.items()
            if failed_lane != lane
        }
        if not self._failures:
            logger.info("Connected to peer %s (%s).", self.node_id, self.url)

    def record_failure(
        self,
        lane: str,
        code: str,
        reason: str,
        url: str = "",
        *,
        is_rejection: bool = False,
        is_timeout: bool = False,
        is_expected: bool = False,
    ) -> None:
        """Record a failure or a rejection on a lane, and log it unless it was already logged.

        `url` is the address that failed. It defaults to the current address.
        """
        self._was_tried = True
        url = url or self.url
        self.fails_immediately = not is_timeout and code != SILENT
        self._update_rejection(is_rejection=is_rejection)
        is_new = self._is_new_failure(url, code)
        self._failures[lane, url] = code, reason
        if is_new:
            level = logging.INFO if code == STOPPING or is_expected else logging.WARNING
            logger.log(level, "Peer %s (%s): %s", self.node_id, url, reason)
        if code != UNREACHABLE:
            self._is_stopped = code == STOPPING

    def _update_rejection(self, *, is_rejection: bool) -> None:
        """Set `is_rejecting` after a rejection, and clear the flag when the rejection expires."""
        now = time.monotonic()
        if is_rejection:
            self.is_rejecting = True
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = now
        elif now - self._failing_since >= REJECTION_EXPIRY_S:
            self.is_rejecting = False

    def _is_new_failure(self, url: str, code: str) -> bool:
        # A peer that has announced its shutdown is expected to become unreachable.
        if code == UNREACHABLE and self._is_stopped:
            return False
        return not any(
            failed_url == url and known_code == code
            for (_, failed_url), (known_code, _) in self._failures.items()
        )

    @property
    def was_tried(self) -> bool:
        """Whether any request to the peer has either succeeded or failed."""
        return self._was_tried

    @property
    def is_awaited(self) -> bool:
        """Whether the first request is still in progress, or the latest request has timed out."""
        return not self._was_tried or (bool(self._failures) and not self.fails_immediately)

    @property
    def is_missing_group(self) -> bool:
        """Whether the peer's latest response said that it does not have the database."""
        return any(code == UNKNOWN_GROUP for code, _ in self._failures.values())

    def fault(self) -> str | None:
        """Describe the connection errors, or return None if the peer is healthy or simply down."""
        reasons = {
            url: reason
            for (_, url), (code, reason) in self._failures.items()
            if code not in (UNREACHABLE, SILENT, STOPPING)
        }
        if not reasons:
            return None
        return " ".join(
            f"Error connecting to {url}: {reason.rstrip('.')}." for url, reason in reasons.items()
        )


class Reply(NamedTuple):
    """The contents of a successful response whose signature has been verified."""

    sender: PeerIdentity
    batch: Batch


class SignedRequest:
    """Provides the signed headers for one POST request, and verifies the response."""

    def __init__(
        self,
        peer: Peer,
        signer: Signer,
        identity: PeerIdentity,
        batch: bytes,
        path: str,
        *,
        is_fallback: bool = False,
    ) -> None:
        """Sign the request. `is_fallback` says that it is unencrypted because TLS has failed."""
        self._peer = peer
        self._path = path
        self._signer = signer
        boot = peer.boot
        if is_fallback and (not boot or encrypts(release_of(boot))):
            # Without a boot id, the request only makes the peer respond with its own.
            batch = boot = b""
        self.body = batch
        authorization, self.envelope = signer.sign_request(
            "POST", self._path, batch, sender=identity, receiver=peer.node_id, boot=boot
        )
        self.headers = {"Content-Type": CONTENT_TYPE, "Authorization": authorization}

    def reply(self, status: int, headers: Mapping[str, str], content: bytes) -> Reply | None:
        """Verify and decode the response.

        Return None if the peer has a new boot id, in which case the request must be sent again.
        Raise `CallFailed` for an error response and `InvalidSignature` for a bad signature.
        """
        header = headers.get(RESPONSE_HEADER.lower())
        if header is None:
            # An unsigned response could be forged, so use it only for logging, for deciding whether
            # to wait, and for counting the closed databases that share this node's corruption.
            failure = _unsigned_response_error(status, content)
            fields = _parse_json_object(content)
            failure.is_rejection = "leader" in fields and fields.get("code") not in NO_CLUSTER_CODES
            failure.finding = fields.get("finding", "")
            raise failure
        peer = self._peer
        envelope = self._signer.verify_response(
            status, self._path, header, content, request=self.envelope
        )
        if peer.boot != envelope.boot:
            peer.boot = envelope.boot
        if status in (200, 101):
            return _parse_reply(envelope.sender, content)
        fields = _parse_json_object(content)
        if fields.get("code") == "stale_boot":
            return None
        raise _signed_response_error(envelope.sender, fields)


def _signed_response_error(sender: PeerIdentity, fields: dict[str, Any]) -> CallFailed:
    applied_index = fields.get("applied_index")
    detail = str(fields.get("detail", "The node rejected the request."))
    failure = CallFailed(
        code=str(fields.get("code", "refused")),
        detail=detail,
        sender=sender,
        applied_index=applied_index if isinstance(applied_index, int) else 0,
        terms=bytes.fromhex(fields.get("terms", "")),
    )
    failure.is_expected = fields.get("is_expected", False)
    return failure


def _parse_reply(sender: PeerIdentity, content: bytes) -> Reply:
    try:
        return Reply(sender, Batch.FromString(content))
    except DecodeError as error:
        raise CallFailed("malformed", f"Could not decode the node's response: {error}.") from error


def _parse_json_object(content: bytes) -> dict[str, Any]:
    """Parse a JSON object, or return an empty dictionary if `content` is anything else."""
    try:
        fields = json.loads(content)
    except ValueError:
        return {}
    return fields if isinstance(fields, dict) else {}


def _unsigned_response_error(status: int, content: bytes) -> CallFailed:
    """Return the exception for an unsigned response from a raftnode, proxy or other server."""
    fields = _parse_json_object(content)
    code = fields.get("code")
    if code == "bad_signature":
        return CallFailed(
            f"http_{status}",
            "The node uses a different secret. Set the same RAFTDJANGO['SECRET'] on every node, "
            "and restart any raftnode that was started with a different value.",
        )
    if code == UNKNOWN_GROUP:
        return CallFailed(
            UNKNOWN_GROUP,
            "The node does not have this database. Restart it with the same DATABASES setting as "
            "the other nodes.",
        )
    if code == STOPPING:
        return CallFailed(STOPPING, "The raftnode is stopping.")
    detail = str(fields.get("detail", ""))[:500]
    if not detail:
        if status in BAD_GATEWAY:
            return CallFailed(UNREACHABLE, _describe_proxy_error(status))
        if status == 400 and b"HTTPS" in content:
            # nginx and Caddy each have their own error page for plain HTTP on a TLS port.
            detail = "This port accepts only TLS connections. Use an https URL."
        else:
            detail = "The response does not appear to come from a raftnode."
    return CallFailed(
        HEALING if code == HEALING else f"http_{status}",
        f"Received an unsigned response with HTTP status {status}: {detail}",
    )


def _describe_proxy_error(status: int) -> str:
    return f"The node is not reachable: its proxy returned HTTP status {status}."


def describe_failure(error: OSError) -> tuple[str, str]:
    """Return an error code and a message for a failed connection.

    For TLS errors, the message doubles as the code. For all other errors, the code is
    `UNREACHABLE`.
    """
    error = _unwrap(error)
    if isinstance(error, ssl.SSLEOFError | ssl.SSLZeroReturnError):
        return UNREACHABLE, "The node is not reachable: it closed the connection."
    if isinstance(error, ssl.SSLError):
        reason = describe_tls_error(error)
        return reason, reason
    if isinstance(error, UnusableFile):
        return str(error), str(error)
    if isinstance(error, TimeoutError):
        return UNREACHABLE, "The node is not reachable: it did not respond in time."
    if error.errno is not None and error.errno > 0:
        # Use the OS error message, because asyncio omits details such as "Connection refused".
        reason = os.strerror(error.errno)
    else:
        reason = error.strerror or str(error)
    return UNREACHABLE, f"The node is not reachable: {reason.rstrip('.') or type(error).__name__}."


def _unwrap(error: OSError) -> OSError:
    """Return the underlying `OSError`, which `requests` and `urllib3` wrap several times."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, OSError):
            error = cause
        is_wrapper = type(cause).__module__.startswith(("requests", "urllib3"))
        if not is_wrapper or isinstance(cause, UnusableFile | ssl.SSLError):
            break
        cause = cause.__cause__ or cause.__context__
    return error


# -- POST requests ---------------------------------------------------------------------------------


def new_session(settings: Settings) -> requests.Session:
    """Return a session for health checks, which are unencrypted at an `http://` URL."""
    return _new_session(lambda: Tls(client_context(settings), None))


def _new_session(tls: Callable[[], Tls]) -> requests.Session:
    session = DirectSession()
    session.trust_env = False  # Ignore HTTP_PROXY, which is intended for internet traffic.
    session.headers.clear()
    adapter = DirectAdapter(lambda: tls()._asdict())
    for scheme in ("http://", "https://"):
        session.mount(scheme, adapter)
    return session


def probe_address(url: str, process: str, settings: Settings) -> str | None:
    """Check that the raftnode with the random id `process` is listening at `url`.

    Return None on success and an error message otherwise. This function blocks.
    """
    try:
        with new_session(settings) as session:
            liveness_url = f"{url}/raft/v1/health/live"
            response = session.get(liveness_url, timeout=PROBE_TIMEOUT_S, allow_redirects=False)
    except OSError as error:
        return describe_failure(error)[1]
    if response.status_code in BAD_GATEWAY:
        return _describe_proxy_error(response.status_code)
    if process and response.headers.get(PROCESS_HEADER) == process:
        return None
    return "A different process is listening at the node's address."


class PostClient:
    """A blocking client that sends POST requests to one peer, one request at a time."""

    def __init__(self, timeout_s: float, peer: Peer, signer: Signer) -> None:
        self._timeout_s = timeout_s
        self._peer = peer
        self._signer = signer
        self._tls: Tls | None = None
        """How to verify the peer in the request that is in progress."""
        self._session = _new_session(lambda: cast("Tls", self._tls))

    def stop(self) -> None:
        """Close the connection as soon as any request in progress has finished."""
        # A connection that is in use is closed when it is returned to the closed pool.
        self._session.close()

    def post(self, batch: bytes, identity: PeerIdentity, route: str = "") -> Reply:
        """Send a batch to the peer's path with `route` appended, and return the reply.

        Raise `CallFailed`, `InvalidSignature` or another `OSError` if the request fails.
        """
        url = self._peer.url
        self._tls = self._peer.tls(url)
        try:
            return self._post(_with_tls(url) if self._tls else url, batch, identity, route)
        except OSError as error:
            if not self._peer.may_retry_without_tls(url, error):
                raise
        return self._post(url, batch, identity, route, is_fallback=True)

    def _post(
        self,
        url: str,
        batch: bytes,
        identity: PeerIdentity,
        route: str,
        *,
        is_fallback: bool = False,
    ) -> Reply:
        # `requests` also applies the connect timeout to sending the request body.
        timeout_s = self._timeout_s + len(batch) / 2**20 * SECONDS_PER_MEBIBYTE
        path = self._peer.path + route
        for _ in range(ATTEMPTS_MAX):
            request = SignedRequest(
                self._peer, self._signer, identity, batch, path, is_fallback=is_fallback
            )
            response = self._session.post(
                url + path,
                data=request.body,
                headers=request.headers,
                timeout=timeout_s,
                allow_redirects=False,
                stream=True,
            )
            headers = {name.lower(): value for name, value in response.headers.items()}
            with response:
                content = b""
                for chunk in response.iter_content(RESPONSE_BYTES_MAX // 4):
                    content += chunk
                    if len(content) > RESPONSE_BYTES_MAX:
                        raise ConnectionError("The response is too large.")
            reply = request.reply(response.status_code, headers, content)
            if reply is not None:
                return reply
        raise CallFailed("stale_boot", UNSTABLE_BOOT_ID)


def _with_tls(url: str) -> str:
    """Return the `https://` URL that has the same host and port."""
    parts = urlsplit(url)
    if parts.scheme == "https":
        return url
    netloc = parts.netloc if parts.port else f"{parts.netloc}:80"
    return parts._replace(scheme="https", netloc=netloc).geturl()


# -- Streams ---------------------------------------------------------------------------------------


class OpenedStream(NamedTuple):
    """A connection that the peer has agreed to upgrade to a stream."""

    sender: PeerIdentity
    """The peer's identity."""
    request: Envelope
    writer: asyncio.StreamWriter
    data: bytes
    """Any bytes that were read past the end of the HTTP response."""


def new_stream_timeout() -> AdaptiveTimeout:
    """Return the timeout for successive calls of `open_stream`."""
    return AdaptiveTimeout(CONNECT_TIMEOUT_S)


async def open_stream(
    peer: Peer, lane: str, signer: Signer, identity: PeerIdentity, batch: bytes, timeout_s: float
) -> OpenedStream:
    """Open a stream to a peer. Raise `CallFailed`, `InvalidSignature` or `OSError` on failure.

    `timeout_s` limits each request, including its TLS handshake.
    """
    try:
        return await _request_stream(peer, lane, signer, identity, batch, timeout_s)
    except CallFailed as error:
        if error.code != NO_STREAM:
            raise
    # HAProxy strips the `Upgrade` header from requests that have a body. The peer has already read
    # the batch from the first request, so retry with an empty body.
    return await _request_stream(peer, lane, signer, identity, b"", timeout_s)


async def _request_stream(
    peer: Peer, lane: str, signer: Signer, identity: PeerIdentity, batch: bytes, timeout_s: float
) -> OpenedStream:
    if not peer.url:
        raise CallFailed(UNREACHABLE, UNKNOWN_ADDRESS)
    path = f"{peer.path}/{lane}"
    # Read the URL only once, because the other lane may switch addresses while this lane waits.
    url = peer.url
    request = _StreamRequest(peer, signer, identity, batch, path, urlsplit(url).netloc)
    try:
        return await _upgrade(request, url, peer.tls(url), timeout_s)
    except OSError as error:
        if not peer.may_retry_without_tls(url, error):
            raise
    return await _upgrade(request._replace(is_fallback=True), url, None, timeout_s)


async def _upgrade(
    request: _StreamRequest, url: str, tls: Tls | None, timeout_s: float
) -> OpenedStream:
    parts = urlsplit(url)
    host = parts.hostname or ""
    default_port = 443 if parts.scheme == "https" else 80
    address_infos = await request.peer.lookup(host, parts.port or default_port).addresses()
    for _ in range(ATTEMPTS_MAX):
        async with asyncio.timeout(timeout_s):
            try:
                reader, writer = await _connect(address_infos, tls, host)
            except ConnectionRefusedError as error:
                _raise_if_misresolved(host, address_infos, error)
                raise
            try:
                if opened := await request.send_with_current_boot_id(reader, writer):
                    return opened
            except BaseException:
                writer.transport.abort()
                raise
        writer.transport.abort()
    raise CallFailed("stale_boot", UNSTABLE_BOOT_ID)


def _raise_if_misresolved(host: str, address_infos: list[Any], error: OSError) -> None:
    """Explain a refused connection if the peer's host name leads back to this machine."""
    addresses = [str(info[4][0]) for info in address_infos]
    if not is_loopback(host) and all(map(is_loopback, addresses)):
        raise ConnectionRefusedError(
            f"Connection refused. On this machine, {host} resolves to the loopback address "
            f"{addresses[0]}. If {host} is another machine, correct its line in /etc/hosts."
        ) from error


class _StreamRequest(NamedTuple):
    """A request to upgrade a connection, which is signed again each time it is sent."""

    peer: Peer
    signer: Signer
    identity: PeerIdentity
    batch: bytes
    path: str
    netloc: str
    is_fallback: bool = False

    async def send_with_current_boot_id(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> OpenedStream | None:
        """Request the stream. Return None if the caller must try again on a new connection.

        The first request to a process only learns its boot id. The second request reuses the
        connection, because a TLS handshake costs several times as much as a request.
        """
        if opened := await self._send(reader, writer):
            return opened
        try:
            return await self._send(reader, writer)
        except (ConnectionError, ssl.SSLError):
            return None  # A proxy may close the connection after each response.

    async def _send(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> OpenedStream | None:
        """Send the request once. Return None if the peer has a new boot id."""
        if writer.transport.is_closing():
            raise ConnectionError(CONNECTION_CLOSED)
        request = SignedRequest(
            self.peer,
            self.signer,
            self.identity,
            self.batch,
            self.path,
            is_fallback=self.is_fallback,
        )
        headers = {
            "Host": self.netloc,
            "Connection": "Upgrade",
            "Upgrade": PROTOCOL,
            **request.headers,
            "Content-Length": str(len(request.body)),
        }
        head = h11.Request(method="POST", target=self.path, headers=list(headers.items()))
        response = await exchange(reader, writer, head, request.body)
        reply = request.reply(response.status, response.headers, response.body)
        if reply is not None and response.status == 101:
            return OpenedStream(reply.sender, request.envelope, writer, response.rest)
        if "close" in response.headers.get("connection", "").lower():
            writer.transport.abort()  # The peer or its proxy would ignore a second request.
        return None


async def _connect(
    address_infos: list[Any], tls: Tls | None, host: str
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    """Connect to whichever of the host's IP addresses responds first.

    The attempts overlap because some addresses may silently drop all packets.
    """
    # During a partition, a longer wait would delay the recovery, because the kernel repeats its
    # connection request at growing intervals.
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        connection = await start_connection(
            address_infos, happy_eyeballs_delay=HAPPY_EYEBALLS_DELAY_S, socket_factory=direct_socket
        )
    try:
        reader, writer = await wrap_in_streams(connection)
    except BaseException:
        connection.close()
        raise
    if tls is not None:
        # Configure the TCP transport now, because it is inaccessible once TLS has started.
        tcp_transport = disable_write_buffering(writer.transport)
        try:
            await writer.start_tls(tls.ssl_context, server_hostname=tls.server_hostname or host)
        except BaseException:
            tcp_transport.abort()
            raise
    return reader, writer


class HostLookup:
    """The cached IP addresses of one host. Use it only on the event loop.

    Only the first connection waits for the system resolver, which takes five seconds if the first
    name server does not respond. Later connections use the cached result while it is refreshed in
    the background, so they succeed even if all name servers are down.
    """

    def __init__(self, host: str, port: int) -> None:
        self._host = host
        self._port = port
        self._addresses: list[Any] = []
        self._error: OSError | None = None
        self._task: asyncio.Task[None] | None = None
        self._refresh_at = float("-inf")

    async def addresses(self) -> list[Any]:
        """Return the cached addresses, or raise the latest error if no lookup has succeeded."""
        loop = asyncio.get_running_loop()
        if self._task is None and loop.time() >= self._refresh_at:
            self._task = loop.create_task(self._resolve())
        if not self._addresses and self._task is not None:
            # Shield the lookup from cancellation, because the other lane may be waiting for it.
            await asyncio.shield(self._task)
        if not self._addresses and self._error is not None:
            raise type(self._error)(*self._error.args)
        return self._addresses

    async def _resolve(self) -> None:
        loop = asyncio.get_running_loop()
        try:
            self._addresses = await loop.getaddrinfo(
                self._host, self._port, type=socket.SOCK_STREAM
            )
        except OSError as error:
            self._error = error
        except UnicodeError as error:  # A label in the host name is empty or too long.
            self._error = socket.gaierror(socket.EAI_NONAME, str(error))
        finally:
            self._task = None
            self._refresh_at = loop.time() + REFRESH_INTERVAL_S
