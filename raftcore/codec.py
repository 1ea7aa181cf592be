"""Encodes messages, memberships and snapshot metadata, and validates them when decoding.

Decoded values are well formed: ids are present, numbers are within bounds, terms do not decrease,
and memberships are valid. The core relies on this, and checks only what depends on its own state.
Invalid bytes raise `Malformed`. The transport and the log must limit sizes before they decode.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from dataclasses import dataclass, fields
from itertools import compress
from operator import attrgetter, gt
from typing import Any, TypeVar, get_args

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtobufMessage

from raftcore import messages as m
from raftcore import quorum
from raftcore.errors import Malformed
from raftcore.proto import raft_pb2 as pb
from raftcore.types import (
    NODE_ID_CHARACTERS_MAX,
    Entry,
    EntryKind,
    Membership,
    NodeId,
    SnapshotMeta,
    columns,
)

__all__ = ["decode_membership", "decode_message", "encode_membership", "encode_message"]

NUMBER_MAX = 2**63 - 1
"""Maximum index, term or time. This is SQLite's largest integer, so values fit in a column."""

_KINDS = {kind.value: kind for kind in EntryKind}
_KNOWN_KINDS = frozenset(_KINDS)
_APPEND_NUMBERS = attrgetter(
    "term", "prev_log_index", "prev_log_term", "leader_commit", "session", "leader_stable"
)
_Parsed = TypeVar("_Parsed", bound=ProtobufMessage)


def encode_membership(membership: Membership) -> bytes:
    """Encode a membership as the data of a MEMBERSHIP entry. The encoding is deterministic."""
    return _membership_out(membership).SerializeToString()


def decode_membership(data: bytes) -> Membership:
    """Decode the result of `encode_membership`, or raise `Malformed`."""
    return _membership_in(_parse(pb.Membership(), data))


def encode_snapshot_meta(meta: SnapshotMeta) -> bytes:
    """Encode a snapshot's metadata for storage. The encoding is deterministic."""
    return _snapshot_meta_out(meta).SerializeToString()


def decode_snapshot_meta(data: bytes) -> SnapshotMeta:
    """Decode the result of `encode_snapshot_meta`, or raise `Malformed`."""
    return _snapshot_meta_in(_parse(pb.SnapshotMeta(), data))


def encode_message(message: m.Message) -> bytes:
    """Encode a message for the network."""
    if isinstance(message, m.AppendEntries):
        return pb.Message(append_entries=_append_entries_out(message)).SerializeToString()
    if isinstance(message, m.Snapshot):
        return pb.Message(snapshot=_snapshot_out(message)).SerializeToString()
    kind = _FLAT[type(message)]
    body: dict[str, Any] = {kind.body: dict(zip(kind.names, kind.values(message), strict=True))}
    return pb.Message(**body).SerializeToString()


def decode_message(data: bytes) -> m.Message:
    """Decode the result of `encode_message`, or raise `Malformed`."""
    parsed = _parse(pb.Message(), data)
    body = parsed.WhichOneof("body")
    if body is None:
        raise Malformed("The message is of an unknown type.")
    if body == "append_entries":
        return _append_entries_in(parsed.append_entries)
    if body == "snapshot":
        return _snapshot_in(parsed.snapshot)
    kind = _FLAT_BY_BODY[body]
    values = kind.values(getattr(parsed, body))
    if max(compress(values, kind.numbers)) > NUMBER_MAX:
        raise Malformed("The message contains a number that is out of range.")
    for node_id in compress(values, kind.node_ids):
        _node_id(node_id)
    return kind.message(*values)


def _membership_out(membership: Membership) -> pb.Membership:
    return pb.Membership(
        voters=sorted(membership.voters),
        learners=sorted(membership.learners),
        voters_outgoing=sorted(membership.voters_outgoing),
        learners_next=sorted(membership.learners_next),
        witnesses=sorted(membership.witnesses),
        auto_leave=membership.auto_leave,
        removed=sorted(membership.removed),
    )


def _membership_in(parsed: pb.Membership) -> Membership:
    if not parsed.voters:
        raise Malformed("The membership has no voters.")
    membership = Membership(
        voters=_node_ids(parsed.voters),
        learners=_node_ids(parsed.learners),
        voters_outgoing=_node_ids(parsed.voters_outgoing),
        learners_next=_node_ids(parsed.learners_next),
        witnesses=_node_ids(parsed.witnesses),
        auto_leave=parsed.auto_leave,
        removed=_node_ids(parsed.removed),
    )
    if membership.learners & quorum.voters(membership):
        raise Malformed("The membership lists a node as both a voter and a learner.")
    if membership.removed & membership.members:
        raise Malformed("The membership lists a removed node as a member.")
    for half in (membership.voters, membership.voters_outgoing):
        if len(half & membership.witnesses) >= quorum.majority(len(half)):
            raise Malformed("A majority of the membership's voters are witnesses.")
    return membership


def _snapshot_meta_out(meta: SnapshotMeta) -> pb.SnapshotMeta:
    return pb.SnapshotMeta(
        index=meta.index,
        term=meta.term,
        time_ms=meta.time_ms,
        membership=_membership_out(meta.membership),
        membership_index=meta.membership_index,
        size=meta.size,
    )


def _snapshot_meta_in(parsed: pb.SnapshotMeta) -> SnapshotMeta:
    if parsed.index == 0 or parsed.term == 0:
        raise Malformed("The snapshot's index and term must not be 0.")
    if parsed.membership_index > parsed.index:
        raise Malformed("The snapshot's membership index is greater than its last index.")
    return SnapshotMeta(
        index=_number(parsed.index),
        term=_number(parsed.term),
        time_ms=_number(parsed.time_ms),
        membership=_membership_in(parsed.membership),
        membership_index=parsed.membership_index,
        size=_number(parsed.size),
    )


def _append_entries_out(message: m.AppendEntries) -> dict[str, Any]:
    terms, kinds, times_ms, data = columns(message.entries)
    return {
        "term": message.term,
        "leader": message.leader,
        "prev_log_index": message.prev_log_index,
        "prev_log_term": message.prev_log_term,
        "leader_commit": message.leader_commit,
        "session": message.session,
        "leader_stable": message.leader_stable,
        "terms": terms,
        "times_ms": times_ms,
        "kinds": kinds,
        "data": data,
    }


def _append_entries_in(parsed: pb.AppendEntries) -> m.AppendEntries:
    term, prev, prev_term, commit, session, stable = numbers = _APPEND_NUMBERS(parsed)
    _number(max(numbers))
    # Copy the repeated fields to lists, because iterating over a repeated field ends with an
    # exception, which is slow.
    terms, kinds, times, data = parsed.terms[:], parsed.kinds, parsed.times_ms[:], parsed.data[:]
    count = len(terms)
    if not len(times) == len(kinds) == len(data) == count:
        raise Malformed("The columns of the entries have different lengths.")
    if count:
        _check_entry_columns(prev, prev_term, terms, kinds, times, data)
    if prev == 0 and prev_term:
        raise Malformed("The previous log term must be 0 when the previous log index is 0.")
    if (terms[-1] if count else prev_term) > term:
        raise Malformed("An entry's term is greater than the leader's term.")
    indexes = range(prev + 1, prev + count + 1)
    entries = tuple(map(Entry, indexes, terms, map(_KINDS.__getitem__, kinds), times, data))
    leader = _node_id(parsed.leader)
    return m.AppendEntries(term, leader, prev, prev_term, entries, commit, session, stable)


def _check_entry_columns(
    prev_index: int,
    prev_term: int,
    terms: list[int],
    kinds: bytes,
    times: list[int],
    data: list[bytes],
) -> None:
    """Raise `Malformed` unless the columns, which must not be empty, describe valid entries."""
    if any(map(gt, (prev_term, *terms), terms)):
        raise Malformed("The terms of the entries must not decrease.")
    if terms[0] == 0 or max(times) > NUMBER_MAX or prev_index + len(terms) > NUMBER_MAX:
        raise Malformed("An entry's index, term or time is out of range.")
    if not _KNOWN_KINDS.issuperset(kinds):
        raise Malformed("An entry is of an unknown kind.")
    if EntryKind.MEMBERSHIP in kinds:
        _check_memberships(kinds, data)


def _check_memberships(kinds: bytes, data: Iterable[bytes]) -> None:
    for kind, entry_data in zip(kinds, data, strict=True):
        if kind == EntryKind.MEMBERSHIP:
            decode_membership(entry_data)


def _snapshot_out(message: m.Snapshot) -> pb.Snapshot:
    return pb.Snapshot(
        term=message.term,
        leader=message.leader,
        session=message.session,
        meta=_snapshot_meta_out(message.meta),
    )


def _snapshot_in(parsed: pb.Snapshot) -> m.Snapshot:
    meta = _snapshot_meta_in(parsed.meta)
    if meta.term > _number(parsed.term):
        raise Malformed("The snapshot's term is greater than the leader's term.")
    return m.Snapshot(
        term=parsed.term,
        leader=_node_id(parsed.leader),
        session=_number(parsed.session),
        meta=meta,
    )


def _parse(target: _Parsed, data: bytes) -> _Parsed:
    try:
        target.ParseFromString(data)
    except DecodeError as error:
        raise Malformed(f"The data is not a valid {target.DESCRIPTOR.name}: {error}") from None
    return target


def _number(value: int) -> int:
    if value > NUMBER_MAX:
        raise Malformed("The data contains a number that is out of range.")
    return value


def _node_id(value: str) -> NodeId:
    if not 0 < len(value) <= NODE_ID_CHARACTERS_MAX:
        raise Malformed("A node id is empty or too long.")
    return value


def _node_ids(values: Iterable[str]) -> frozenset[NodeId]:
    return frozenset(map(_node_id, values))


@dataclass(frozen=True, slots=True)
class _FlatMessage:
    """The encoding of a message type whose dataclass and protobuf message have the same scalar
    fields.
    """

    message: Callable[..., m.Message]
    body: str
    names: tuple[str, ...]
    values: Callable[[object], tuple[Any, ...]]
    """A function that returns the fields' values from either the dataclass or the protobuf message.
    """
    numbers: tuple[bool, ...]
    """For each field, whether it is an integer."""
    node_ids: tuple[bool, ...]
    """For each field, whether it is a node id. Fields that are neither integers nor ids are
    booleans.
    """

    @classmethod
    def of(cls, kind: type[m.Message]) -> _FlatMessage:
        names = tuple(field.name for field in fields(kind))
        types = [str(field.type) for field in fields(kind)]
        return cls(
            kind,
            re.sub(r"(?<!^)(?=[A-Z])", "_", kind.__name__).lower(),
            names,
            attrgetter(*names),
            tuple(type_name == "int" for type_name in types),
            tuple(type_name == "NodeId" for type_name in types),
        )


_FLAT = {
    kind: _FlatMessage.of(kind)
    for kind in get_args(m.Message)
    if kind not in (m.AppendEntries, m.Snapshot)
}
_FLAT_BY_BODY = {kind.body: kind for kind in _FLAT.values()}
