"""Keep the operations of a large write-set encoded, and decode them lazily.

As Python objects, short rows need thirty times as much memory as they do in an encoded entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries import operations
from raftdjango.formats.entries.commands import WHERE_FORMAT_VERSION, Operation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.formats.entries.commands import Table, WriteSet

OBJECTS_MAX = 100_000
"""Maximum number of operations to keep as Python objects. Larger write-sets stay encoded."""
PART_BYTES = 64 * 1024
"""Target size of a part. A part is closed as soon as it reaches this size."""
# Commands use only these two protobuf wire types.
_WIRE_TYPE_VARINT = 0
_WIRE_TYPE_BYTES = 2
_WRITE_SET_TAG = pb.Command.WRITE_SET_FIELD_NUMBER << 3 | _WIRE_TYPE_BYTES
_OPERATION_TAG = pb.WriteSet.OPERATIONS_FIELD_NUMBER << 3 | _WIRE_TYPE_BYTES


class Part(NamedTuple):
    """An encoded sequence of consecutive operations from a write-set."""

    data: bytes | memoryview
    """An encoded `pb.WriteSet` that contains only these operations."""
    length: int
    kinds: frozenset[type]


class PackedOperations(Sequence[Operation]):
    """A sequence of operations that are decoded on access.

    Prefer iteration to indexing, because indexing decodes all preceding operations.
    """

    def __init__(self, parts: Iterable[Part], tables: Iterable[Table]) -> None:
        self.parts = tuple(parts)
        self.tables = tuple(tables)
        """The tables that the parts refer to by position. Some of the tables may be unused."""
        self.kinds = frozenset().union(*[part.kinds for part in self.parts])
        self._length = sum(part.length for part in self.parts)

    def __len__(self) -> int:
        return self._length

    def __iter__(self) -> Iterator[Operation]:
        return chain.from_iterable(map(self._decode, self.parts))

    def __reversed__(self) -> Iterator[Operation]:
        for part in reversed(self.parts):
            yield from reversed(list(self._decode(part)))

    def __getitem__(self, index: Any) -> Any:
        return next(islice(self, range(self._length)[index], None))

    def _decode(self, part: Part) -> Iterator[Operation]:
        message = pb.WriteSet.FromString(bytes(part.data))
        return operations.decode_all(message.operations, self.tables)


def has_operation(write_set: WriteSet, kind: type) -> bool:
    """Return whether a write-set contains an operation of type `kind`. Nothing is decoded."""
    all_operations = write_set.operations
    if type(all_operations) is PackedOperations:
        return kind in all_operations.kinds
    return kind in map(type, all_operations)


def pack(
    batch: Sequence[Operation], positions_by_table: dict[Table, int], format_version: int
) -> Part:
    """Encode operations for a format version, and add their tables to `positions_by_table`."""
    message = pb.WriteSet()
    # Use the run encoding even for short runs, so that splitting a long run across parts adds
    # almost no overhead.
    run_length_min = 2 if format_version >= WHERE_FORMAT_VERSION else None
    operations.encode_all(batch, message, positions_by_table, run_length_min=run_length_min)
    data = message.SerializeToString(deterministic=True)
    return Part(data, len(batch), frozenset(map(type, batch)))


def collect_operations(source: Iterable[Operation], format_version: int) -> Sequence[Operation]:
    """Return the operations as a tuple, or as `PackedOperations` if they reach `OBJECTS_MAX`."""
    remaining = iter(source)
    batch = tuple(islice(remaining, OBJECTS_MAX))
    if len(batch) < OBJECTS_MAX:
        return batch
    parts: list[Part] = []
    positions_by_table: dict[Table, int] = {}
    while batch:
        parts.append(pack(batch, positions_by_table, format_version))
        batch = tuple(islice(remaining, OBJECTS_MAX))
    return PackedOperations(parts, positions_by_table)


# The protobuf library would allocate a 150-byte message for each operation. To avoid that, the
# following functions work directly on the wire format.
# See https://protobuf.dev/programming-guides/encoding/


def assemble_command(
    command: bytes, write_set: bytes, parts: Sequence[Part], trailer: bytes
) -> bytes:
    """Assemble an encoded command from its envelope, its write-set header and its operations.

    `command` must be encoded without a body, and `write_set` without operations.
    """
    size = len(write_set) + sum(len(part.data) for part in parts)
    operations_data = [part.data for part in parts]
    return b"".join([command, _write_set_prefix(size), write_set, *operations_data, trailer])


def split_command(data: bytes) -> tuple[bytes, list[memoryview]] | None:
    """Split an encoded command into a command without operations and a list of encoded parts.

    The operations in the parts are not validated. Return None if the framing is malformed or the
    command does not contain exactly one write-set.
    """
    view = memoryview(data)
    other_fields = bytearray()
    parts: list[memoryview] = []
    try:
        (write_set,) = [field for field in _scan_fields(view) if field[0] == _WRITE_SET_TAG]
        _, field_start, body_start, body_end = write_set
        body = view[body_start:body_end]
        part_start = 0
        for tag, start, _, end in _scan_fields(body):
            if tag != _OPERATION_TAG:
                other_fields += body[start:end]
                parts.append(body[part_start:start])
                part_start = end
            elif end - part_start >= PART_BYTES:
                parts.append(body[part_start:end])
                part_start = end
    except (IndexError, ValueError):
        return None
    parts.append(body[part_start:])
    prefix = _write_set_prefix(len(other_fields))
    command = b"".join([view[:field_start], prefix, other_fields, view[body_end:]])
    return command, [part for part in parts if part]


def _write_set_prefix(size: int) -> bytes:
    """Return the protobuf tag and length prefix for a write-set of the given size."""
    prefix = bytearray([_WRITE_SET_TAG])
    while size >> 7:
        prefix.append(size & 0x7F | 0x80)
        size >>= 7
    prefix.append(size)
    return bytes(prefix)


def _scan_fields(data: memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yield the tag, start offset, value offset and end offset of each protobuf field."""
    end = 0
    while end < len(data):
        start = end
        tag, value_start = _read_varint(data, start)
        number, end = _read_varint(data, value_start)
        if tag & 7 == _WIRE_TYPE_BYTES:
            value_start = end
            end += number
        if tag & 7 not in {_WIRE_TYPE_VARINT, _WIRE_TYPE_BYTES} or end > len(data):
            raise ValueError("A field is truncated or has an unsupported wire type.")
        yield tag, start, value_start, end


def _read_varint(data: memoryview, offset: int) -> tuple[int, int]:
    """Decode the varint at `offset`, and return its value and the offset of the next byte."""
    number = 0
    for shift in range(0, 64, 7):
        byte = data[offset]
        offset += 1
        number |= (byte & 0x7F) << shift
        if not byte & 0x80:
            return number, offset
    raise ValueError("A varint is longer than 64 bits.")
