"""Signs and verifies the HTTP requests and responses between peers, and rejects replays.

A request carries the first of these headers, and a response the second. Both have the same fields::

    Authorization: Raft 1 <fields>
    Authentication-Info: Raft 1 <fields>

    <from> <to> <cluster> <logged> <nodes_digest> <incarnation> <boot> <to_boot> <counter> <mac>

An empty field is written as `-`. The mac is keyed BLAKE2b-256 over the direction, the method (or a
response's status), the path, the group, all other fields and the body. A response repeats the
counter and the sender's boot id of its request, so it cannot pass for the response to another.

Replays are rejected without a wall clock. Each process draws a random *boot id*, and a request
names the boot id of its receiver. A request that was recorded before the receiver restarted is
therefore stale; the receiver answers it with its new boot id, signed. A request that was recorded
since then is caught by a sliding window of counters for each sender and boot id.

A boot id ends with the sender's release, so every request and response states it under the mac. It
has no field of its own because release 0.4 rejects further fields, but accepts any boot id.

Without a secret the mac is `-`, and `raftdjango.node.link.http.server` listens on loopback only.

A request that opens a stream is signed like any other. The two keys for the stream's frames are
derived from the secret and from that request's boot ids and counter.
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
from raftdjango.wire.releases import LAST_UNANNOUNCED, is_supported, too_old

if TYPE_CHECKING:
    from collections.abc import Sequence

SCHEME = "Raft"
VERSION = "1"
RESPONSE_HEADER = "Authentication-Info"
WINDOW = 4096
"""By how many later requests a request may be overtaken. A peer has far fewer in flight."""
BOOTS_MAX = 64
"""The most replay windows that a node keeps. Then it draws a new boot id and drops them all."""
RUN_BYTES = 4
"""So much of a boot id stays then, which tells a peer that this is still the same raftnode."""
RANDOM_BYTES = 16
"""The length of the random part of a boot id. The release follows it."""
HEADER_MAX = 2048


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity that a node sends with every request and response."""

    node_id: str
    cluster: bytes = b""
    """The cluster id in the node's database. Empty until the node has applied that entry."""
    logged: bytes = b""
    """A cluster id that is in the node's log but not applied yet. Otherwise empty."""
    nodes_digest: bytes = b""
    """The digest of the nodes with which the cluster was, or would be, bootstrapped."""
    incarnation: bytes = b""
    """The random id of the node's data directory."""
    release: str = field(default=__version__, compare=False)
    """The release in the node's boot id. Releases up to 0.4 leave it empty."""
    run: bytes = field(default=b"", compare=False)
    """The part of a peer's boot id that identifies its process."""


@dataclass(frozen=True, slots=True)
class Envelope:
    """The fields of the signed header of a request or a response."""

    sender: PeerIdentity
    receiver: str
    boot: bytes
    """The sender's boot id."""
    receiver_boot: bytes
    """The receiver's boot id as the sender knows it. Empty at first contact."""
    counter: int
    """The number of the request. A response repeats it."""
    key: bytes = field(default=b"", repr=False, compare=False)
    """The key with which the header was signed."""


class InvalidSignature(Exception):
    """A request or response failed verification. `code` is for programs, `detail` for people."""

    def __init__(self, code: str, detail: str) -> None:
        super().__init__(detail)
        self.code = code
        self.detail = detail


class StaleBoot(InvalidSignature):
    """A request is correctly signed, but names another boot id than this process has now."""

    def __init__(self, envelope: Envelope) -> None:
        super().__init__("stale_boot", "This node has restarted; send again to its new boot id.")
        self.envelope = envelope


class ReplayWindow:
    """The counters received from one boot of one sender. They may come out of order by `WINDOW`."""

    __slots__ = ("_seen", "_top")

    def __init__(self) -> None:
        self._top = 0
        self._seen = 0

    def accept(self, counter: int) -> bool:
        """Record a counter. Return False if it was seen before, or is too old to tell."""
        ahead = counter - self._top
        if ahead > 0:
            kept = (self._seen << ahead) if ahead < WINDOW else 0
            self._seen = (kept | 1) & ((1 << WINDOW) - 1)
            self._top = counter
            return True
        if -ahead >= WINDOW or self._seen >> -ahead & 1:
            return False
        self._seen |= 1 << -ahead
        return True


def _parties(sender: PeerIdentity, receiver: str, boot: bytes, receiver_boot: bytes) -> str:
    """Return the part of a header before the counter and the mac."""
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


def _bytes(field: str) -> bytes:
    return b"" if field == "-" else bytes.fromhex(field)


def _parse_parties(parties: str) -> tuple[PeerIdentity, str, bytes, bytes]:
    parts = parties.split(" ")
    if len(parts) != 10 or parts[0] != SCHEME or len(parties) > HEADER_MAX:
        raise InvalidSignature("unsigned", "Peers must send the header 'Raft 1 ...'; this is none.")
    if parts[1] != VERSION:
        raise InvalidSignature("version", f"This node speaks version {VERSION}, not {parts[1]!r}.")
    try:
        cluster, logged, nodes_digest, incarnation = map(_bytes, parts[4:8])
        boot = bytes.fromhex(parts[8])
        sender = PeerIdentity(
            unquote(parts[2]),
            cluster,
            logged,
            nodes_digest,
            incarnation,
            release=boot[RANDOM_BYTES:].decode("ascii"),
            run=boot[:RUN_BYTES],
        )
        return sender, unquote(parts[3]), boot, _bytes(parts[9])
    except ValueError:
        raise _malformed() from None


def _malformed() -> InvalidSignature:
    return InvalidSignature("unsigned", "The header 'Raft 1 ...' is malformed.")


def _decode(header: str) -> tuple[Envelope, str, str]:
    """Parse a header. Return its envelope, the text that the mac covers, and the mac."""
    text, _, mac = header.rpartition(" ")
    parties, _, number = text.rpartition(" ")
    sender, receiver, boot, receiver_boot = _parse_parties(parties)
    if not number.isascii() or not number.isdigit() or len(number) > 18 or not boot:
        raise _malformed()
    return Envelope(sender, receiver, boot, receiver_boot, int(number)), text, mac


def _new_boot(run: bytes = b"") -> bytes:
    """Return a new boot id that begins with `run`."""
    return run + os.urandom(RANDOM_BYTES - len(run)) + __version__.encode()


def _check_release(peer: PeerIdentity) -> None:
    """Raise `InvalidSignature` if the peer's release is too old. See also `old_peers.py`."""
    release = peer.release or f"{LAST_UNANNOUNCED} or older"
    if not is_supported(release):
        raise InvalidSignature("old_release", f"{too_old(f'Node {peer.node_id!r}', release)}.")


def frame_keys(request: Envelope) -> tuple[bytes, bytes]:
    """Return the keys for the stream that `request` opened: the sender's, then the receiver's.

    No two streams share keys, because a receiver accepts a counter only once per boot id.
    """
    about = b"%s %s %d" % (request.boot, request.receiver_boot, request.counter)

    def key(direction: bytes) -> bytes:
        return hashlib.blake2b(
            direction + about, key=request.key, person=b"raftdjango frame"
        ).digest()

    return key(b"there"), key(b"back")


def _key(secret: str) -> bytes:
    """Derive a key of the length that BLAKE2b needs from a secret of any length."""
    return hashlib.blake2b(secret.encode(), person=b"raftdjango peer").digest()


class Signer:
    """Signs for one node in one group, and verifies the signatures of its peers.

    Any thread may call `sign_request`, `sign_response` and `verify_response`, because
    `itertools.count` is atomic and they change nothing else. Only the event loop may call
    `verify_request`.
    """

    def __init__(
        self, group: str, node_id: str, secret: str, fallbacks: Sequence[str] = ()
    ) -> None:
        self._group = group
        self._node_id = node_id
        self._key = _key(secret) if secret else b""
        self._accepted = [self._key, *map(_key, fallbacks)] if secret else []
        self.boot = _new_boot()
        self._windows: dict[tuple[str, bytes], ReplayWindow] = {}
        self._counter = itertools.count(1)

    def _mac(self, key: bytes, what: str, path: str, text: str, body: bytes) -> str:
        head = f"raftdjango peer\n{what}\n{path}\n{self._group}\n{text}\n".encode()
        # OpenSSL's HMAC releases the GIL for every digest, however short, and getting it back costs
        # a busy node more than the digest. Keyed BLAKE2 is a MAC by design (RFC 7693, 2.9).
        return hashlib.blake2b(head + body, key=key, digest_size=32).hexdigest()

    def _sign(self, what: str, path: str, envelope: Envelope, body: bytes) -> str:
        parties = _parties(
            envelope.sender, envelope.receiver, envelope.boot, envelope.receiver_boot
        )
        text = f"{parties} {envelope.counter}"
        mac = self._mac(self._key, what, path, text, body) if self._key else "-"
        return f"{text} {mac}"

    def _verify(self, what: str, path: str, header: str, body: bytes) -> Envelope:
        envelope, text, mac = _decode(header)
        if envelope.receiver != self._node_id:
            raise InvalidSignature(
                "wrong_receiver",
                f"Meant for node {envelope.receiver!r}, but this is {self._node_id!r}: "
                "do NODES give each node its own address?",
            )
        if not self._accepted:
            if mac != "-":
                raise InvalidSignature(
                    "no_secret",
                    f"Node {self._node_id!r} has no SECRET, its peer has one. Set the same "
                    "RAFTDJANGO['SECRET'] on every node.",
                )
            return envelope
        if mac == "-":
            raise InvalidSignature(
                "unsigned",
                f"Node {self._node_id!r} has a SECRET, but this came unsigned. Set the same "
                "RAFTDJANGO['SECRET'] on every node.",
            )
        given = mac.encode()
        for key in self._accepted:
            if hmac.compare_digest(given, self._mac(key, what, path, text, body).encode()):
                return replace(envelope, key=key)
        raise InvalidSignature(
            "bad_signature",
            "The signature does not fit. Set the same RAFTDJANGO['SECRET'] on every node, or the "
            "former one in SECRET_FALLBACKS while it is being changed.",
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
        """Return a request's envelope. Raise `InvalidSignature` if it is forged or replayed."""
        envelope = self._verify(f"request {method}", path, header, body)
        _check_release(envelope.sender)
        if envelope.receiver_boot != self.boot:
            raise StaleBoot(envelope)
        if not self._window(envelope).accept(envelope.counter):
            raise InvalidSignature(
                "replayed", "This request was received before; it is not taken again."
            )
        return envelope

    def _window(self, envelope: Envelope) -> ReplayWindow:
        key = (envelope.sender.node_id, envelope.boot)
        if key not in self._windows:
            if len(self._windows) >= BOOTS_MAX:
                # Forgetting a window would allow replays, unless the boot id changes too.
                self._windows.clear()
                self.boot = _new_boot(self.boot[:RUN_BYTES])
                raise StaleBoot(envelope)
            self._windows[key] = ReplayWindow()
        return self._windows[key]

    def sign_response(
        self, status: int, path: str, body: bytes, *, request: Envelope, sender: PeerIdentity
    ) -> str:
        """Return the header of the response to `request`."""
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
            raise InvalidSignature("wrong_answer", "This answer belongs to another request.")
        _check_release(envelope.sender)
        return envelope
