"""Signs and verifies HTTP requests and responses between peers, and rejects replayed requests.

Requests carry the first of these headers, and responses carry the second. Both headers have the
same fields::

    Authorization: Raft 1 <fields>
    Authentication-Info: Raft 1 <fields>

    <from> <to> <cluster> <logged> <nodes_digest> <incarnation> <boot> <to_boot> <counter> <mac>

An empty field is written as `-`. The MAC is a keyed BLAKE2b-256 hash of the direction, the request
method or response status, the path, the group, all other fields and the body. A response repeats
the counter and the sender's boot id from its request, so it cannot be passed off as the response to
a different request.

Replay protection does not depend on the wall clock. Each process generates a random *boot id*, and
every request includes the boot id of its receiver. A request that was captured before the receiver
restarted is therefore stale, and the receiver replies with its new boot id in a signed response. A
request that was captured after the restart is detected by a sliding window of counters for each
sender and boot id.

A boot id ends with the sender's release, so the release is covered by the MAC of every request and
response. A sender therefore learns the receiver's release together with its boot id, before the
receiver has acted on any request.

If no secret is set, the MAC is `-` and the HTTP server listens only on the loopback interface.

A request that opens a stream is signed like any other request. The two keys for the stream's frames
are derived from the secret and from that request's boot ids and counter.
"""

from __future__ import annotations

import hashlib
import hmac
import itertools
import os
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING
from urllib.parse import quote, unquote

from raftdjango import __version__
from raftdjango.formats.wire.releases import describe_old_release, is_supported

if TYPE_CHECKING:
    from collections.abc import Sequence

SCHEME = "Raft"
VERSION = "1"
RESPONSE_HEADER = "Authentication-Info"
REPLAY_WINDOW_SIZE = 4096
"""Size of the replay window. This far exceeds the number of requests that can be in flight."""
REPLAY_WINDOWS_MAX = 64
"""Maximum number of replay windows.

If this limit is exceeded, all windows are cleared and the boot id changes.
"""
PROCESS_ID_BYTES = 4
"""The length of the boot id prefix that stays the same for the lifetime of a process.

Peers use the prefix to recognize a raftnode whose boot id has changed without a restart.
"""
RANDOM_BYTES = 16
"""The number of random bytes in a boot id. The release number follows these bytes."""
HEADER_LENGTH_MAX = 2048


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity that a node sends with every request and response."""

    node_id: str
    cluster: bytes = b""
    """The cluster id in the node's database. Empty until the node has applied `FormCluster`."""
    logged: bytes = b""
    """The cluster id if it is in the node's log but has not been applied yet, or b"" otherwise."""
    nodes_digest: bytes = b""
    """The digest of the nodes with which the cluster was, or would be, bootstrapped."""
    incarnation: bytes = b""
    """The random id of the node's data directory."""
    release: str = field(default=__version__, compare=False)
    """The release in the node's boot id. Releases up to 0.4 leave it empty."""


@dataclass(frozen=True, slots=True)
class Envelope:
    """The fields of the signed header of a request or a response."""

    sender: PeerIdentity
    receiver: str
    boot: bytes
    """The sender's boot id."""
    receiver_boot: bytes
    """The receiver's boot id, as last seen by the sender. Empty at first contact."""
    counter: int
    """The sequence number of the request, which is repeated in the response."""
    key: bytes = field(default=b"", repr=False, compare=False)
    """The key with which the header was signed."""


class InvalidSignature(Exception):
    """A request or response failed verification.

    `code` is a machine-readable error code, and `detail` is a human-readable message.
    """

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail


class StaleBoot(InvalidSignature):
    """A request is correctly signed, but is not addressed to this process's current boot id."""

    def __init__(self, envelope: Envelope) -> None:
        super().__init__(
            "stale_boot", "This node has restarted. Resend the request with its new boot id."
        )
        self.envelope = envelope


class ReplayWindow:
    """Detects replayed requests from one sender and boot id, while tolerating some reordering."""

    __slots__ = ("_highest_counter", "_received_bitmap")

    def __init__(self) -> None:
        self._highest_counter = 0
        self._received_bitmap = 0
        """A bitmap in which bit n is set if `_highest_counter - n` has been received."""

    def accept(self, counter: int) -> bool:
        """Record a counter. Return False if it is a duplicate or is too old to be checked."""
        ahead = counter - self._highest_counter
        if ahead > 0:
            kept = (self._received_bitmap << ahead) if ahead < REPLAY_WINDOW_SIZE else 0
            self._received_bitmap = (kept | 1) & ((1 << REPLAY_WINDOW_SIZE) - 1)
            self._highest_counter = counter
            return True
        if -ahead >= REPLAY_WINDOW_SIZE or self._received_bitmap >> -ahead & 1:
            return False
        self._received_bitmap |= 1 << -ahead
        return True


def _format_parties(sender: PeerIdentity, receiver: str, boot: bytes, receiver_boot: bytes) -> str:
    """Return the part of a signature header that precedes the counter and the MAC."""
    fields = (
        SCHEME,
        VERSION,
        quote(sender.node_id, safe=""),
        quote(receiver, safe=""),
        sender.cluster.hex() or "-",
        sender.logged.hex() or "-",
        sender.nodes_digest.hex() or "-",
        sender.incarnation.hex() or "-",
        boot.hex(),
        receiver_boot.hex() or "-",
    )
    return " ".join(fields)


def _parse_hex(field: str) -> bytes:
    return b"" if field == "-" else bytes.fromhex(field)


def _parse_parties(parties: str) -> tuple[PeerIdentity, str, bytes, bytes]:
    parts = parties.split(" ")
    if len(parts) != 10 or parts[0] != SCHEME or len(parties) > HEADER_LENGTH_MAX:
        raise InvalidSignature("unsigned", "The 'Raft 1' signature header is missing or invalid.")
    if parts[1] != VERSION:
        raise InvalidSignature(
            "version",
            f"Unsupported signature version {parts[1]!r}. This node supports version {VERSION}.",
        )
    try:
        cluster, logged, nodes_digest, incarnation = map(_parse_hex, parts[4:8])
        boot = bytes.fromhex(parts[8])
        sender = PeerIdentity(
            unquote(parts[2]),
            cluster,
            logged,
            nodes_digest,
            incarnation,
            release=release_of(boot),
        )
        return sender, unquote(parts[3]), boot, _parse_hex(parts[9])
    except ValueError:
        raise _malformed_header_error() from None


def _malformed_header_error() -> InvalidSignature:
    return InvalidSignature("unsigned", "The 'Raft 1' signature header is malformed.")


def _parse_header(header: str) -> tuple[Envelope, str, str]:
    """Parse a signature header and return its envelope, the signed text and the MAC."""
    text, _, mac = header.rpartition(" ")
    parties, _, number = text.rpartition(" ")
    sender, receiver, boot, receiver_boot = _parse_parties(parties)
    if not number.isascii() or not number.isdigit() or len(number) > 18 or not boot:
        raise _malformed_header_error()
    return Envelope(sender, receiver, boot, receiver_boot, int(number)), text, mac


def claimed_release(header: str) -> str:
    """Return the sender's release without verifying the header, or "" if the header is invalid."""
    try:
        return _parse_header(header)[0].sender.release
    except InvalidSignature:
        return ""


def release_of(boot: bytes) -> str:
    """Return the release in a boot id that has been verified."""
    return boot[RANDOM_BYTES:].decode("ascii")


def _new_boot(run: bytes = b"") -> bytes:
    """Return a new boot id that begins with `run`."""
    return run + os.urandom(RANDOM_BYTES - len(run)) + __version__.encode()


def _check_release(peer: PeerIdentity) -> None:
    """Raise `InvalidSignature` if the peer's release is too old."""
    if not is_supported(peer.release):
        raise InvalidSignature(
            "old_release", describe_old_release(f"Node {peer.node_id!r}", peer.release)
        )


def frame_keys(request: Envelope) -> tuple[bytes, bytes]:
    """Return the sender's key and the receiver's key for the stream that `request` opened.

    No two streams share keys, because a receiver accepts a counter only once per boot id.
    """
    stream_id = b"%s %s %d" % (request.boot, request.receiver_boot, request.counter)

    def key(direction: bytes) -> bytes:
        return hashlib.blake2b(
            direction + stream_id, key=request.key, person=b"raftdjango frame"
        ).digest()

    return key(b"there"), key(b"back")


def _derive_key(secret: str) -> bytes:
    """Derive a key of the length that BLAKE2b needs from a secret of any length."""
    return hashlib.blake2b(secret.encode(), person=b"raftdjango peer").digest()


class Signer:
    """Signs one node's requests and responses for one group, and verifies those of its peers.

    `sign_request`, `sign_response` and `verify_response` are thread-safe, because the only state
    that they modify is an atomic `itertools.count`. Call `verify_request` only on the event loop.
    """

    def __init__(
        self, group: str, node_id: str, secret: str, fallbacks: Sequence[str] = ()
    ) -> None:
        self._group = group
        self._node_id = node_id
        self._key = _derive_key(secret) if secret else b""
        self._accepted_keys = [self._key, *map(_derive_key, fallbacks)] if secret else []
        self.boot = _new_boot()
        self._windows: dict[tuple[str, bytes], ReplayWindow] = {}
        self._counter = itertools.count(1)

    def _mac(self, key: bytes, action: str, path: str, text: str, body: bytes) -> str:
        head = f"raftdjango peer\n{action}\n{path}\n{self._group}\n{text}\n".encode()
        # OpenSSL's HMAC releases the GIL even for short inputs, and on a busy node reacquiring the
        # GIL costs more than the digest itself. Keyed BLAKE2 is a secure MAC (RFC 7693, 2.9).
        return hashlib.blake2b(head + body, key=key, digest_size=32).hexdigest()

    def _sign(self, action: str, path: str, envelope: Envelope, body: bytes) -> str:
        parties = _format_parties(
            envelope.sender, envelope.receiver, envelope.boot, envelope.receiver_boot
        )
        text = f"{parties} {envelope.counter}"
        mac = self._mac(self._key, action, path, text, body) if self._key else "-"
        return f"{text} {mac}"

    def _verify(self, action: str, path: str, header: str, body: bytes) -> Envelope:
        envelope, text, mac = _parse_header(header)
        if envelope.receiver != self._node_id:
            raise InvalidSignature(
                "wrong_receiver",
                f"The message is addressed to node {envelope.receiver!r}, but this is node "
                f"{self._node_id!r}. Check that each node has its own address in NODES.",
            )
        if not self._accepted_keys:
            if mac != "-":
                raise InvalidSignature(
                    "no_secret",
                    f"Node {self._node_id!r} has no SECRET, but its peer does. Set the same "
                    "RAFTDJANGO['SECRET'] on every node.",
                )
            return envelope
        if mac == "-":
            raise InvalidSignature(
                "unsigned",
                f"Node {self._node_id!r} has a SECRET, but received an unsigned message. Set the "
                "same RAFTDJANGO['SECRET'] on every node.",
            )
        received_mac = mac.encode()
        for key in self._accepted_keys:
            if hmac.compare_digest(received_mac, self._mac(key, action, path, text, body).encode()):
                return replace(envelope, key=key)
        raise InvalidSignature(
            "bad_signature",
            "The signature is invalid. Set the same RAFTDJANGO['SECRET'] on every node. While you "
            "are rotating the secret, list the previous value in SECRET_FALLBACKS.",
        )

    def sign_request(
        self,
        method: str,
        path: str,
        body: bytes,
        *,
        sender: PeerIdentity,
        receiver: str,
        boot: bytes,
    ) -> tuple[str, Envelope]:
        """Return a request's header and envelope. `boot` is the receiver's last known boot id."""
        envelope = Envelope(sender, receiver, self.boot, boot, next(self._counter), self._key)
        return self._sign(f"request {method}", path, envelope, body), envelope

    def verify_request(self, method: str, path: str, header: str, body: bytes) -> Envelope:
        """Return a request's envelope. Raise `InvalidSignature` for a forgery or a replay."""
        envelope = self._verify(f"request {method}", path, header, body)
        _check_release(envelope.sender)
        if envelope.receiver_boot != self.boot:
            raise StaleBoot(envelope)
        if not self._window(envelope).accept(envelope.counter):
            raise InvalidSignature(
                "replayed", "The request was rejected because it has already been received."
            )
        return envelope

    def _window(self, envelope: Envelope) -> ReplayWindow:
        key = (envelope.sender.node_id, envelope.boot)
        if key not in self._windows:
            if len(self._windows) >= REPLAY_WINDOWS_MAX:
                # Forgetting a window would allow replays, unless the boot id changes too.
                self._windows.clear()
                self.boot = _new_boot(self.boot[:PROCESS_ID_BYTES])
                raise StaleBoot(envelope)
            self._windows[key] = ReplayWindow()
        return self._windows[key]

    def sign_response(
        self, status: int, path: str, body: bytes, *, request: Envelope, sender: PeerIdentity
    ) -> str:
        """Return the signature header for the response to `request`."""
        envelope = Envelope(
            sender, request.sender.node_id, self.boot, request.boot, request.counter
        )
        return self._sign(f"response {status}", path, envelope, body)

    def verify_response(
        self, status: int, path: str, header: str, body: bytes, *, request: Envelope
    ) -> Envelope:
        """Return the envelope of the response to `request`, or raise `InvalidSignature`."""
        envelope = self._verify(f"response {status}", path, header, body)
        if (
            envelope.counter != request.counter
            or envelope.receiver_boot != request.boot
            or envelope.sender.node_id != request.receiver
        ):
            raise InvalidSignature("wrong_answer", "The response does not match the request.")
        _check_release(envelope.sender)
        return envelope
