"""Keeps the operations of a large write-set encoded, and decodes them while they are read.

As Python objects, short rows take thirty times the memory that they take in an entry.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain, islice
from typing import TYPE_CHECKING, Any, NamedTuple

from raftdjango.entries import entry_pb2 as pb
from raftdjango.entries import operations
from raftdjango.entries.commands import WHERE_FORMAT_VERSION, Operation

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from raftdjango.entries.commands import Table, WriteSet

OBJECTS_MAX = 100_000
"""A write-set with more operations keeps them encoded."""
PART_BYTES = 64 * 1024
"""`take_apart()` ends a part with the operation that reaches this size."""
_VARINT, _BYTES = 0, 2
"""The only wire types of protobuf that commands use."""
_WRITE_SET = pb.Command.WRITE_SET_FIELD_NUMBER << 3 | _BYTES
_OPERATION = pb.WriteSet.OPERATIONS_FIELD_NUMBER << 3 | _BYTES


class Part(NamedTuple):
    """Consecutive operations of a write-set."""

    data: bytes | memoryview
    """An encoded `pb.WriteSet` that has nothing but these operations."""
    length: int
    kinds: frozenset[type]


class PackedOperations(Sequence[Operation]):
    """Encoded operations. Iterate over them, since an index has all before it decoded."""

    def __init__(self, parts: Iterable[Part], tables: Iterable[Table]) -> None:
        self.parts = tuple(parts)
        self.tables = tuple(tables)
        """The tables that the parts refer to by position. Some may be unused."""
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
    """Return whether a write-set has an operation of this class, without decoding any."""
    every = write_set.operations
    return kind in (every.kinds if type(every) is PackedOperations else map(type, every))


def pack(some: Sequence[Operation], positions: dict[Table, int], level: int) -> Part:
    """Encode operations for a cluster of this level, and add their tables to `positions`."""
    message = pb.WriteSet()
    # Even short runs are encoded as such, so that cutting a long one adds next to no bytes.
    operations.encode_all(
        some, message, positions, rows_min=2 if level >= WHERE_FORMAT_VERSION else None
    )
    data = message.SerializeToString(deterministic=True)
    return Part(data, len(some), frozenset(map(type, some)))


def gather(every: Iterable[Operation], level: int) -> Sequence[Operation]:
    """Return the operations as a tuple if they are few, and otherwise packed."""
    rest = iter(every)
    some = tuple(islice(rest, OBJECTS_MAX))
    if len(some) < OBJECTS_MAX:
        return some
    parts: list[Part] = []
    positions: dict[Table, int] = {}
    while some:
        parts.append(pack(some, positions, level))
        some = tuple(islice(rest, OBJECTS_MAX))
    return PackedOperations(parts, positions)


# Protobuf would build a message of 150 bytes for each operation. So the next two functions frame
# the operations themselves: https://protobuf.dev/programming-guides/encoding/


def put_together(command: bytes, write_set: bytes, parts: Sequence[Part]) -> bytes:
    """Join an encoded command without a body, a write-set without operations, and these."""
    size = len(write_set) + sum(len(part.data) for part in parts)
    return b"".join([command, _head(size), write_set, *[part.data for part in parts]])


def take_apart(data: bytes) -> tuple[bytes, list[memoryview]] | None:
    """Return an encoded command without its operations, and these in parts, which are not checked.

    Return None unless the command has one write-set, and well-formed framing.
    """
    view, rest = memoryview(data), bytearray()
    parts: list[memoryview] = []
    try:
        ((_, before, first, after),) = [each for each in _fields(view) if each[0] == _WRITE_SET]
        body, part_start = view[first:after], 0
        for tag, start, _, end in _fields(body):
            if tag != _OPERATION:
                rest += body[start:end]
                parts.append(body[part_start:start])
                part_start = end
            elif end - part_start >= PART_BYTES:
                parts.append(body[part_start:end])
                part_start = end
    except (IndexError, ValueError):
        return None
    parts.append(body[part_start:])
    command = b"".join([view[:before], _head(len(rest)), rest, view[after:]])
    return command, [part for part in parts if part]


def _head(size: int) -> bytes:
    """Return the tag and the length that precede a write-set of this size in its command."""
    head = bytearray([_WRITE_SET])
    while size >> 7:
        head.append(size & 0x7F | 0x80)
        size >>= 7
    head.append(size)
    return bytes(head)


def _fields(data: memoryview) -> Iterator[tuple[int, int, int, int]]:
    """Yield the tag of each field, and where the field begins, its value begins, and both end."""
    end = 0
    while (start := end) < len(data):
        tag, value = _varint(data, start)
        number, end = _varint(data, value)
        if tag & 7 == _BYTES:
            value, end = end, end + number
        if tag & 7 not in {_VARINT, _BYTES} or end > len(data):
            raise ValueError("This is no field of a command.")
        yield tag, start, value, end


def _varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the number that begins at this position, and the position after it."""
    number = 0
    for shift in range(0, 64, 7):
        byte, at = data[at], at + 1
        number |= (byte & 0x7F) << shift
        if not byte & 0x80:
            return number, at
    raise ValueError("A number has more than 64 bits.")
