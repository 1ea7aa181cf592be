"""Remote procedure calls between nodes. Unlike a message on a stream, a call has a response.

Each type of call is a class in this module, and `remote.py` sends the calls. A component handles a
call by registering a coroutine in its `handlers`. The coroutine receives the call and the caller's
identity, and either returns the result or raises `Declined`.

To add a call, subclass `Call` and set `route`. The two private base classes exist only for older
calls, whose encoding must not change. The field names of all calls are part of the wire format.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self, TypeVar

from raftcore.errors import Malformed
from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope, ClusterInfo, Join, StuckEntry
from raftdjango.formats.wire.status import Status

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.signing import PeerIdentity

Result = TypeVar("Result")

CALLS: list[type[Call[Any]]] = []
INITIAL_MEMBER_CODE = "first_member"
"""The error code for a `JoinCluster` call from a machine that is one of the initial members."""


class Declined(Exception):
    """Raised by a handler to decline a call. The message gives the reason."""

    def __init__(self, reason: str, code: str = "declined", *, finding: str = "") -> None:
        super().__init__(reason)
        self.code = code
        self.finding = finding
        """The corruption that prevents the node from handling the call, or ""."""


@dataclass(frozen=True)
class Call(Generic[Result]):
    """A call that is sent as JSON in a POST request to `<group>/<route>`, and returns JSON."""

    route: ClassVar[str]
    field: ClassVar[str] = "call"
    """The `Batch` field that contains the request and the response."""
    is_for_members: ClassVar[bool] = True
    """Whether the call is restricted to members. If false, knowing the secret is sufficient."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not cls.__name__.startswith("_"):
            CALLS.append(cls)

    def encode(self) -> Batch:
        return _to_json(vars(self))

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        """Decode a request to this call's route, or return None if it contains a different call."""
        try:
            values = _from_json(batch) or {}
            # Ignore unknown fields, which a later release may send.
            names = [field.name for field in fields(cls)]
            return cls(**{name: values[name] for name in names if name in values})
        except (ValueError, TypeError) as error:
            raise Malformed(f"Invalid {cls.__name__} request: {error}") from error

    def encode_result(self, result: Result) -> Batch:
        return _to_json(result)

    def decode_result(self, batch: Batch) -> Result:
        return _from_json(batch)  # type: ignore[no-any-return]


@dataclass(frozen=True)
class _EnvelopeCall(Call[Result]):
    """A call that is encoded as a `CallEnvelope`.

    All such calls share one route, so the presence of a call's first field identifies its type.
    """

    route = "copy"

    def encode(self) -> Batch:
        return Batch(call=CallEnvelope(**vars(self)))

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        names = [field.name for field in fields(cls)]
        has_first_field = any(field.name == names[0] for field, _ in batch.call.ListFields())
        if not has_first_field and cls is not GetSnapshot:
            return None
        return cls(*[getattr(batch.call, name) for name in names])


class _ProtobufResultCall(Call[Result]):
    """A call whose result is a protobuf message."""

    def encode_result(self, result: Any) -> Batch:
        return Batch(**{self.field: result})

    def decode_result(self, batch: Batch) -> Result:
        return getattr(batch, self.field)  # type: ignore[no-any-return]


# -- Calls -----------------------------------------------------------------------------------------


@dataclass(frozen=True)
class GetStatus(Call[Status]):
    """Request a node's status, on behalf of an application process whose own raftnode is down."""

    route = "overview"


@dataclass(frozen=True)
class GetActivity(Call[dict[str, Any]]):
    """Request the last hour's write activity, for an application process whose raftnode is down."""

    route = "activity"


@dataclass(frozen=True)
class AdmitPlainPeers(Call[None]):
    """Ask a member to admit peers that don't encrypt. Sent by `raftctl admit-plain`."""

    route = "plain-peers"


@dataclass(frozen=True)
class RejectEntry(_EnvelopeCall[None]):
    """Ask the local node to start rejecting a stuck entry. Sent by `raftctl reject`."""

    reject: StuckEntry


@dataclass(frozen=True)
class Upload(_EnvelopeCall[CallEnvelope], _ProtobufResultCall[CallEnvelope]):
    """Upload one chunk of a file that is intended to replace the database.

    `name` identifies the sending node, and `until_ms` is the cluster time at which the upload
    expires. In the result, `offset` is the number of bytes received so far.
    """

    until_ms: int
    name: bytes
    digest: bytes
    size: int
    offset: int
    data: bytes


@dataclass(frozen=True)
class GetDigests(_EnvelopeCall[CallEnvelope], _ProtobufResultCall[CallEnvelope]):
    """Request the digest of each table as of a `Compare` entry.

    The digests are returned in `meta` and `data`. If both are empty, the caller must try again
    later, and `offset` and `size` indicate the progress.
    """

    compared: int


@dataclass(frozen=True)
class Resync(_EnvelopeCall[None]):
    """Ask a node to replace its database with another member's. Sent by `raftctl resync`."""

    resync: bool = True


@dataclass(frozen=True)
class GetChunk(_EnvelopeCall[CallEnvelope], _ProtobufResultCall[CallEnvelope]):
    """Request the data at an offset in the snapshot whose name `GetSnapshot` returned."""

    name: bytes
    offset: int


@dataclass(frozen=True)
class GetSnapshot(_EnvelopeCall[CallEnvelope], _ProtobufResultCall[CallEnvelope]):
    """Request the `name`, `size`, `digest` and `meta` of a snapshot that includes `index_min`.

    If the result has no name, the node is still creating or verifying the snapshot, and the caller
    must try again later. During verification the other fields are already set, and the caller can
    pass `digest` to `GetChunk` as the name.
    """

    index_min: int


@dataclass(frozen=True)
class JoinCluster(_ProtobufResultCall[Join]):
    """Ask to become a member. The result contains the index of the entry that added the caller."""

    route = "members"
    field = "join"
    is_for_members = False

    join: Join

    def encode(self) -> Batch:
        return Batch(join=self.join)

    @classmethod
    def decode(cls, batch: Batch) -> Self:
        return cls(batch.join)


@dataclass(frozen=True)
class CompareClusters(_ProtobufResultCall[ClusterInfo]):
    """Exchange cluster information with another node."""

    route = "messages"
    field = "cluster"
    is_for_members = False

    cluster: ClusterInfo

    def encode(self) -> Batch:
        return Batch(cluster=self.cluster)

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        return cls(batch.cluster) if batch.HasField("cluster") else None


# -- Dispatch --------------------------------------------------------------------------------------


def decode_call(route: str, batch: Batch) -> Call[Any] | None:
    """Return the call in a request, or None if the batch contains messages instead of a call."""
    calls = (call_type.decode(batch) for call_type in CALLS if call_type.route == route)
    return next((call for call in calls if call is not None), None)


async def handle_call(handlers: Handlers, call: Call[Any], caller: PeerIdentity) -> Batch:
    """Run the handler for a call and return the encoded response.

    If the handler raises `Declined`, return the error in the response. If the response type has no
    error field, let the exception propagate.
    """
    try:
        return call.encode_result(await handlers[type(call)](call, caller))
    except Declined as error:
        if call.field != "call":
            raise
        return Batch(call=CallEnvelope(error=str(error), finding=error.finding))


def _to_json(value: object) -> Batch:
    return Batch(call=CallEnvelope(data=b"" if value is None else json.dumps(value).encode()))


def _from_json(batch: Batch) -> Any:
    return json.loads(batch.call.data or b"null")
