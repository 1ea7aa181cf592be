"""Fuzz tests of the message codec."""

from __future__ import annotations

import random
from dataclasses import replace
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftcore import (
    Config,
    HardState,
    InvariantViolation,
    Malformed,
    Membership,
    Message,
    RaftCore,
)
from raftcore.codec import (
    decode_membership,
    decode_message,
    encode_membership,
    encode_message,
)
from raftcore.messages import AppendEntries, Snapshot
from raftcore.proto import raft_pb2 as pb
from raftcore.storage import MemoryLog
from tests.raftcore.fuzz.material import (
    corrupted,
    decode_with_memory_check,
    fields,
    memberships,
    messages,
    seeded,
)

pytestmark = pytest.mark.extended


def decode_or_none(data: bytes) -> Message | None:
    try:
        message = decode_with_memory_check(decode_message, data)
    except Malformed:
        return None
    # An accepted message must survive a round trip.
    assert decode_message(encode_message(message)) == message
    return message


@seeded
@given(messages)
def test_message_round_trips(message):
    assert decode_message(encode_message(message)) == message


def test_strategies_cover_every_message_type():
    assert {AppendEntries, *fields} == set(get_args(Message))
    assert all(len(parts) == len(kind.__slots__) for kind, parts in fields.items())


@seeded
@given(st.binary(max_size=300))
def test_arbitrary_bytes_are_a_message_or_malformed(data):
    decode_or_none(data)


@seeded
@given(corrupted(messages.map(encode_message)))
def test_corrupt_message_decodes_or_raises_malformed(data):
    decode_or_none(data)


@seeded
@given(st.data())
def test_messages_of_any_fields_are_a_message_or_malformed(data):
    # Generate well-formed protobuf messages with arbitrary numbers, column lengths and ids.
    bodies = pb.Message.DESCRIPTOR.fields
    field = data.draw(st.sampled_from(list(bodies)))
    parsed = pb.Message()
    body = getattr(parsed, field.name)
    body.SetInParent()
    numbers = st.one_of(st.integers(0, 5), st.integers(0, 2**64 - 1))
    for part in field.message_type.fields:
        fill(body, part, data, numbers)
    decode_or_none(parsed.SerializeToString())


def fill(body, part, data, numbers):
    if part.message_type is not None:
        if part.message_type.name != "Membership" or data.draw(st.booleans()):
            inner = getattr(body, part.name)
            inner.SetInParent()
            for inner_field in part.message_type.fields:
                fill(inner, inner_field, data, numbers)
        return
    values = {
        part.CPPTYPE_UINT64: numbers,
        part.CPPTYPE_BOOL: st.booleans(),
        part.CPPTYPE_UINT32: st.integers(0, 2**32 - 1),
    }.get(part.cpp_type)
    if values is None:
        values = st.binary(max_size=20) if part.type == part.TYPE_BYTES else st.text(max_size=300)
    try:
        getattr(body, part.name).extend(data.draw(st.lists(values, max_size=4)))
    except AttributeError:
        setattr(body, part.name, data.draw(values))


def test_oversized_length_prefix_is_malformed():
    # Each field claims a length that exceeds the input.
    for claim in (b"\x7f", b"\xff\xff\xff\x7f", b"\xff" * 9 + b"\x01"):
        for tag in range(1, 128):
            with pytest.raises(Malformed):
                decode_with_memory_check(decode_message, bytes([tag << 3 & 0x7F | 2]) + claim)


@seeded
@given(st.one_of(st.binary(max_size=200), corrupted(memberships().map(encode_membership))))
def test_fuzzed_membership_decodes_or_raises_malformed(data):
    try:
        membership = decode_with_memory_check(decode_membership, data)
    except Malformed:
        return
    assert decode_membership(encode_membership(membership)) == membership


NODE_IDS = st.sampled_from(["n1", "n2", "n3", "stranger"])
SMALL = st.integers(0, 6)


@st.composite
def plausible(draw):
    """Draw a message with small numbers and known names, so that it passes the first check."""
    message = draw(messages)
    changed = {}
    for name in message.__slots__:
        value = getattr(message, name)
        if isinstance(value, str):
            changed[name] = draw(NODE_IDS)
        elif type(value) is int:
            changed[name] = draw(SMALL)
    if hasattr(message, "entries"):
        changed["prev_log_index"] = message.prev_log_index
        changed["prev_log_term"] = message.prev_log_term
        changed["term"] = max([changed["term"], *(e.term for e in message.entries)])
    if isinstance(message, Snapshot):
        meta = replace(
            message.meta, index=draw(SMALL) + 1, term=draw(SMALL) + 1, membership_index=0
        )
        changed |= {"meta": meta, "term": max(changed["term"], meta.term)}
    return type(message)(**{n: changed.get(n, getattr(message, n)) for n in message.__slots__})


@seeded
@given(
    st.lists(st.one_of(plausible(), messages), max_size=12), st.integers(0, 2**32), st.booleans()
)
def test_arbitrary_messages_raise_only_invariant_violation(received_messages, seed, witness):
    # `InvariantViolation` is allowed because it tells the driver to stop the node.
    disk = MemoryLog()
    core = RaftCore(
        Config("n1", election_timeout_ms=100, heartbeat_ms=20, witness=witness, snapshots=True),
        disk,
        hard_state=HardState(),
        bootstrap=Membership(
            frozenset(["n1", "n2", "n3"]), witnesses=frozenset(["n1"] if witness else [])
        ),
        applied_index=0,
        rng=random.Random(seed),
        now_ms=0,
    )
    try:
        for now_ms, message in enumerate(received_messages):
            core.receive(message, 40 * now_ms)
            if isinstance(message, Snapshot):
                core.snapshot_arrived(message, 40 * now_ms)
            core.handle_timer(40 * now_ms)
            core.take_effects()
            core.next_timer()
    except InvariantViolation:
        pass
