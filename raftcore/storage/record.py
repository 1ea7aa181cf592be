"""Encodes entries and hard state as a record, the payload of one frame, and decodes them again."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import count, islice

from google.protobuf.message import DecodeError

from raftcore.storage import record_pb2
from raftcore.types import Entry, EntryKind, HardState, columns

_KINDS = {int(kind): kind for kind in EntryKind}
_KNOWN_KINDS = bytes(_KINDS)


LARGE_BYTES = 256 * 1024
_DATA_TAG = bytes([record_pb2.Record.DATA_FIELD_NUMBER << 3 | 2])


def encode_record(hard_state: HardState | None, entries: Sequence[Entry]) -> list[bytes]:
    """Encode consecutive entries and an optional hard state, as byte strings to be concatenated.

    Large data is returned as a separate string, because protobuf's serializer would copy it more
    than once while holding the GIL.
    """
    terms, kinds, times_ms, data = columns(entries)
    large = max(map(len, data), default=0) >= LARGE_BYTES
    record = record_pb2.Record(
        first_index=entries[0].index if entries else 0,
        terms=terms,
        times_ms=times_ms,
        kinds=kinds,
        data=() if large else data,
    )
    if hard_state is not None:
        record.hard_state.CopyFrom(hard_state_out(hard_state))
    parts = [record.SerializeToString()]
    if large:
        # Protobuf parses concatenated messages as one, and `data` is the record's last field.
        for entry in entries:
            parts += (_DATA_TAG + _varint(len(entry.data)), entry.data)
    return parts


def _varint(number: int) -> bytes:
    """Encode a number as a protobuf varint."""
    encoded = bytearray()
    while number > 0x7F:
        encoded.append(number & 0x7F | 0x80)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)


def decode_record(payload: bytes) -> record_pb2.Record:
    """Decode a record. Raise `ValueError` if it is invalid or its columns differ in length."""
    try:
        record = record_pb2.Record.FromString(payload)
    except DecodeError as error:
        raise ValueError(str(error)) from error
    length = len(record.terms)
    if not len(record.times_ms) == len(record.kinds) == len(record.data) == length:
        raise ValueError("columns of different lengths")
    if record.kinds.translate(None, _KNOWN_KINDS):
        raise ValueError("an entry of a kind that this program does not know")
    return record


def record_hard_state(record: record_pb2.Record) -> HardState | None:
    """Return the record's hard state, or None if it has none."""
    return hard_state_in(record.hard_state) if record.HasField("hard_state") else None


def hard_state_out(hard_state: HardState) -> record_pb2.HardState:
    """Convert a hard state to its protobuf message, which omits `voted_for` if there is no vote."""
    return record_pb2.HardState(
        current_term=hard_state.current_term,
        voted_for=hard_state.voted_for,
        commit_index=hard_state.commit_index,
    )


def hard_state_in(stored: record_pb2.HardState) -> HardState:
    return HardState(
        stored.current_term,
        stored.voted_for if stored.HasField("voted_for") else None,
        stored.commit_index,
    )


def record_entries(record: record_pb2.Record, skip: int, wanted: int) -> Iterator[Entry]:
    """Yield up to `wanted` entries of a record, skipping the first `skip`."""
    rows = zip(
        count(record.first_index),
        record.terms,
        record.kinds,
        record.times_ms,
        record.data,
        strict=False,
    )
    for index, term, kind, time_ms, data in islice(rows, skip, skip + wanted):
        yield Entry(index, term, _KINDS[kind], time_ms, data)
