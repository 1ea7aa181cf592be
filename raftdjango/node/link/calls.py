"""The calls between nodes: questions that await an answer, unlike the messages in streams.

Each call is one class here. A part answers it by naming a coroutine in its `handlers`, which gets
the call and the caller's identity, and returns the answer or raises `Declined`. `remote.py` makes
calls. A new call derives from `Call` and names a route; the two other bases only encode the calls
that predate it, whose encoding must not change.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING, Any, ClassVar, Generic, Self, TypeVar

from raftcore.errors import Malformed
from raftdjango.wire.peer_pb2 import Batch, CallEnvelope, ClusterInfo, Join, StuckEntry
from raftdjango.wire.status import Status

if TYPE_CHECKING:
    from raftdjango.node.context import Handlers
    from raftdjango.node.link.signing import PeerIdentity

Answer = TypeVar("Answer")

CALLS: list[type[Call[Any]]] = []
NEED_NOT_JOIN = "first_member"
"""The code with which `JoinCluster` is declined for one of the first members."""


class Declined(Exception):
    """A node does not do what a call asks for. The message says why."""

    def __init__(self, reason: str, code: str = "declined") -> None:
        super().__init__(reason)
        self.code = code


@dataclass(frozen=True)
class Call(Generic[Answer]):
    """A call whose fields and answer travel as JSON, in a POST request to `<group>/<route>`."""

    route: ClassVar[str]
    field: ClassVar[str] = "call"
    """The field of the `Batch` in which request and response are."""
    is_for_members: ClassVar[bool] = True
    """If not, any machine that knows the secret may ask."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        if not cls.__name__.startswith("_"):
            CALLS.append(cls)

    def encode(self) -> Batch:
        return _to_json(vars(self))

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        """Return the call in a request to this call's route, or None if it is another."""
        try:
            given = _from_json(batch) or {}
            # A later release may send more fields.
            return cls(
                **{each.name: given[each.name] for each in fields(cls) if each.name in given}
            )
        except (ValueError, TypeError) as error:
            raise Malformed(f"{cls.__name__}: {error}") from error

    def encode_answer(self, answer: Answer) -> Batch:
        return _to_json(answer)

    def decode_answer(self, batch: Batch) -> Answer:
        return _from_json(batch)  # type: ignore[no-any-return]


@dataclass(frozen=True)
class _CopyCall(Call[Answer]):
    """A call whose fields are those of a `CallEnvelope`. The first one tells it from the others."""

    route = "copy"

    def encode(self) -> Batch:
        return Batch(call=CallEnvelope(**vars(self)))

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        names = [each.name for each in fields(cls)]
        is_named = any(each.name == names[0] for each, _ in batch.call.ListFields())
        if not is_named and cls is not GetSnapshot:
            return None
        return cls(*[getattr(batch.call, name) for name in names])


class _MessageAnswer(Call[Answer]):
    """A call whose answer is a protobuf message."""

    def encode_answer(self, answer: Any) -> Batch:
        return Batch(**{self.field: answer})

    def decode_answer(self, batch: Batch) -> Answer:
        return getattr(batch, self.field)  # type: ignore[no-any-return]


# -- the calls -------------------------------------------------------------------------------------


@dataclass(frozen=True)
class GetStatus(Call[Status]):
    """A worker whose own raftnode is down asks for this node's status."""

    route = "overview"


@dataclass(frozen=True)
class GetActivity(Call[dict[str, Any]]):
    """Such a worker asks for the writes of the last hour."""

    route = "activity"


@dataclass(frozen=True)
class RejectEntry(_CopyCall[None]):
    """`raftctl reject` asks its own machine's node to begin a rejection."""

    reject: StuckEntry


@dataclass(frozen=True)
class Upload(_CopyCall[CallEnvelope], _MessageAnswer[CallEnvelope]):
    """The node `name` sends a chunk of a file that may become the database until a cluster time.

    The answer's `offset` says how much of the file has arrived.
    """

    until_ms: int
    name: bytes
    digest: bytes
    size: int
    offset: int
    data: bytes


@dataclass(frozen=True)
class GetDigests(_CopyCall[CallEnvelope], _MessageAnswer[CallEnvelope]):
    """Asks for the digest of each table as of a `Compare` entry, in `meta` and `data`.

    An answer with neither means "ask again": `offset` of `size` is done.
    """

    compared: int


@dataclass(frozen=True)
class Resync(_CopyCall[None]):
    """`raftctl resync` has a node replace its database with another member's."""

    resync: bool = True


@dataclass(frozen=True)
class GetChunk(_CopyCall[CallEnvelope], _MessageAnswer[CallEnvelope]):
    """Asks for the `data` at an offset of the copy that `GetSnapshot` has named."""

    name: bytes
    offset: int


@dataclass(frozen=True)
class GetSnapshot(_CopyCall[CallEnvelope], _MessageAnswer[CallEnvelope]):
    """Asks for `name`, `size`, `digest` and `meta` of a copy that includes an entry.

    An answer without a name means "ask again": the node is making the copy, or checks it. During
    the check the answer has the rest, and the `digest` serves as the name for `GetChunk`.
    """

    index_min: int


@dataclass(frozen=True)
class JoinCluster(_MessageAnswer[Join]):
    """A machine asks to become a member. The answer has the index of the entry that added it."""

    route, field, is_for_members = "members", "join", False
    join: Join

    def encode(self) -> Batch:
        return Batch(join=self.join)

    @classmethod
    def decode(cls, batch: Batch) -> Self:
        return cls(batch.join)


@dataclass(frozen=True)
class CompareClusters(_MessageAnswer[ClusterInfo]):
    """A node tells of its cluster, and the answer tells of the other node's."""

    route, field, is_for_members = "messages", "cluster", False
    cluster: ClusterInfo

    def encode(self) -> Batch:
        return Batch(cluster=self.cluster)

    @classmethod
    def decode(cls, batch: Batch) -> Self | None:
        return cls(batch.cluster) if batch.HasField("cluster") else None


# -- answering -------------------------------------------------------------------------------------


def decode_call(route: str, batch: Batch) -> Call[Any] | None:
    """Return the call in a request, or None if the batch has messages instead."""
    calls = (kind.decode(batch) for kind in CALLS if kind.route == route)
    return next((call for call in calls if call is not None), None)


async def answer_call(handlers: Handlers, call: Call[Any], caller: PeerIdentity) -> Batch:
    """Have a call answered. Raise `Declined` only if its response has no field for a refusal."""
    try:
        return call.encode_answer(await handlers[type(call)](call, caller))
    except Declined as error:
        if call.field != "call":
            raise
        return Batch(call=CallEnvelope(error=str(error)))


def _to_json(value: object) -> Batch:
    return Batch(call=CallEnvelope(data=b"" if value is None else json.dumps(value).encode()))


def _from_json(batch: Batch) -> Any:
    return json.loads(batch.call.data or b"null")
