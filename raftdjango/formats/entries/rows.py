"""Encode rows as MessagePack arrays of SQLite storage values, and compute their digests.

MessagePack is used because building and parsing a protobuf message for each value would take five
times as long.

The data may come from another machine, so the decoder limits all sizes before allocating memory.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from itertools import chain, compress, islice
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from raftdjango.formats.entries.errors import MalformedCommand
from raftdjango.formats.sql.values import INTEGER_MAX, STORAGE_TYPES, storage_row

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.formats.sql.values import Row, Value

COLUMNS_MAX = 32_767
"""Maximum number of columns that SQLite allows in a table."""
PARAMETERS_MAX = 250_000
"""Maximum number of parameters that any common build of SQLite allows in a statement."""
DIGEST_BYTES = 16

_UNPACK_ERRORS = (ValueError, TypeError, RecursionError, msgpack.UnpackException)
_OVERSIZED_INTEGER_PATTERN = re.compile(rb"\xcf[\x80-\xff]")
"""Matches the first bytes of a MessagePack integer greater than `INTEGER_MAX`.

A row needs to be checked value by value only if its encoding contains these bytes.
"""
_BUFFER_BYTES = 512
"""The initial size of the packer's buffer. `packb()` would allocate 256 KiB for each row."""
_BATCH_ROWS = 64
"""Number of rows to validate per batch. Other threads cannot run while a batch is validated."""


def pack_row(row: Sequence[Value]) -> bytes:
    """Encode a row as a MessagePack array."""
    if not STORAGE_TYPES.issuperset(map(type, row)):
        row = storage_row(row)
    packed: bytes = msgpack.Packer(buf_size=_BUFFER_BYTES).pack(row)
    if _OVERSIZED_INTEGER_PATTERN.search(packed) and _has_oversized_integer(row):
        raise OverflowError("An integer does not fit in 64 bits.")
    return packed


def pack_rows(rows: Sequence[Sequence[Value]]) -> bytes:
    """Encode each row as `pack_row()` does, and concatenate the results."""
    if not STORAGE_TYPES.issuperset(map(type, chain.from_iterable(rows))):
        rows = list(map(storage_row, rows))
    packed = list(map(msgpack.Packer().pack, rows))
    data = b"".join(packed)
    suspects = compress(rows, map(_OVERSIZED_INTEGER_PATTERN.search, packed))
    if _OVERSIZED_INTEGER_PATTERN.search(data) and any(map(_has_oversized_integer, suspects)):
        raise OverflowError("An integer does not fit in 64 bits.")
    return data


def unpack_row(data: bytes, columns_max: int = COLUMNS_MAX) -> Row:
    """Decode the result of `pack_row()`, or raise `MalformedCommand`."""
    try:
        # The limits prevent a small malicious input from allocating gigabytes. A nested array is
        # decoded before it is rejected below, but it cannot be longer than a row.
        row = msgpack.unpackb(
            data,
            use_list=False,
            max_array_len=columns_max,
            max_map_len=0,
            max_ext_len=0,
            max_str_len=len(data),
            max_bin_len=len(data),
        )
    except _UNPACK_ERRORS as error:
        raise MalformedCommand(f"A row is not a MessagePack array: {error!r}.") from None
    if type(row) is not tuple:
        raise MalformedCommand("A row is not an array.")
    _validate_values(row, data)
    return row


def unpack_rows(data: bytes, columns_max: int) -> tuple[Row, ...]:
    """Decode the result of `pack_rows()`, or raise `MalformedCommand`."""
    return tuple(iterate_rows(data, columns_max))


def iterate_rows(data: bytes, columns_max: int) -> Iterator[Row]:
    """Decode the result of `pack_rows()` lazily, without keeping all rows in memory."""
    return chain.from_iterable(iterate_batches(data, columns_max))


def iterate_batches(data: bytes, columns_max: int) -> Iterator[list[Row]]:
    """Decode the result of `pack_rows()` in short lists of rows, or raise `MalformedCommand`."""
    unpacker = msgpack.Unpacker(
        use_list=False,
        max_buffer_size=max(len(data), 1),
        max_array_len=columns_max,
        max_map_len=0,
        max_ext_len=0,
    )
    end = 0
    unpacker.feed(data)
    while end < len(data):
        start = end
        batch = []
        try:
            for row in islice(unpacker, _BATCH_ROWS):
                batch.append(row)
                end = unpacker.tell()
        except _UNPACK_ERRORS as error:
            raise MalformedCommand(f"The rows are not MessagePack arrays: {error!r}.") from None
        if not batch:
            raise MalformedCommand("The data ends in the middle of a row.")
        if set(map(type, batch)) != {tuple}:
            raise MalformedCommand("A row is not an array.")
        _validate_values(list(chain.from_iterable(batch)), data[start:end])
        yield batch


def _has_oversized_integer(row: Sequence[Any]) -> bool:
    for value in row:  # noqa: SIM110 - any() takes three times as long
        if type(value) is int and value > INTEGER_MAX:
            return True
    return False


def _validate_values(values: Sequence[Any], packed: bytes) -> None:
    if not STORAGE_TYPES.issuperset(map(type, values)):
        raise MalformedCommand("A row contains a value of a type that SQLite cannot store.")
    if _OVERSIZED_INTEGER_PATTERN.search(packed) and _has_oversized_integer(values):
        raise MalformedCommand("A row contains an integer that does not fit in 64 bits.")


def row_digest(row: Row) -> bytes:
    """Return a 16-byte digest of a row. Rows with equal digests have the same values and types.

    The row must have been read from SQLite, so it needs none of the checks in `pack_row()`.
    """
    packed = msgpack.Packer(buf_size=_BUFFER_BYTES).pack(row)
    return blake2b(packed, digest_size=DIGEST_BYTES).digest()


def rows_digest(rows: Iterable[Row]) -> bytes:
    """Return a 16-byte digest of a query result. The order of the rows does not matter."""
    digest = blake2b(digest_size=DIGEST_BYTES)
    for row in sorted(map(pack_row, rows)):
        digest.update(row)
    return digest.digest()
