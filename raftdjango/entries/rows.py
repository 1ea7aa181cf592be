"""Encodes rows as MessagePack arrays of SQLite's storage values, and computes their digests.

A protobuf message for each value would take five times as long to build and to read.

The bytes may come from another machine, so decoding limits all sizes before it allocates memory.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from itertools import chain, compress, islice
from typing import TYPE_CHECKING, Any

import msgpack  # type: ignore[import-untyped]

from raftdjango.entries.errors import MalformedCommand
from raftdjango.sql.values import INTEGER_MAX, STORAGE_TYPES, storage_row

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from raftdjango.sql.values import Row, Value

COLUMNS_MAX = 32_767
"""The largest number of columns that SQLite allows in a table."""
PARAMETERS_MAX = 250_000
"""The largest number of parameters that any common build of SQLite allows in a statement."""
DIGEST_BYTES = 16

_UNPACK_ERRORS = (ValueError, TypeError, RecursionError, msgpack.UnpackException)
_UINT64 = re.compile(rb"\xcf[\x80-\xff]")
"""The first bytes of a MessagePack integer above `INTEGER_MAX`.

Only rows whose encoding contains these bytes have to be checked value by value.
"""
_BUFFER_BYTES = 512
"""The initial size of the packer's buffer. `packb()` would allocate 256 KiB for each row."""
_ROWS_AT_ONCE = 64
"""The number of rows that are checked in one step, during which no other thread can run."""


def pack_row(row: Sequence[Value]) -> bytes:
    """Encode a row as a MessagePack array."""
    if not STORAGE_TYPES.issuperset(map(type, row)):
        row = storage_row(row)
    packed: bytes = msgpack.Packer(buf_size=_BUFFER_BYTES).pack(row)
    if _UINT64.search(packed) and _too_large(row):
        raise OverflowError("An integer does not fit into 64 bits.")
    return packed


def pack_rows(rows: Sequence[Sequence[Value]]) -> bytes:
    """Encode each row as `pack_row()` does, and concatenate the results."""
    if not STORAGE_TYPES.issuperset(map(type, chain.from_iterable(rows))):
        rows = list(map(storage_row, rows))
    packed = list(map(msgpack.Packer().pack, rows))
    if any(map(_too_large, compress(rows, map(_UINT64.search, packed)))):
        raise OverflowError("An integer does not fit into 64 bits.")
    return b"".join(packed)


def unpack_row(data: bytes, columns_max: int = COLUMNS_MAX) -> Row:
    """Decode the result of `pack_row()`, or raise `MalformedCommand`."""
    try:
        # The limits keep a few hostile bytes from reserving gigabytes. A nested array is still
        # decoded, and refused below, but it cannot be longer than a row.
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
    _check(row, data)
    return row


def unpack_rows(data: bytes, columns_max: int) -> tuple[Row, ...]:
    """Decode the result of `pack_rows()`, or raise `MalformedCommand`."""
    return tuple(iterate_rows(data, columns_max))


def iterate_rows(data: bytes, columns_max: int) -> Iterator[Row]:
    """Yield the rows that `unpack_rows()` returns, without keeping them."""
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
        start, some = end, []
        try:
            for row in islice(unpacker, _ROWS_AT_ONCE):
                some.append(row)
                end = unpacker.tell()
        except _UNPACK_ERRORS as error:
            raise MalformedCommand(f"Rows are not MessagePack arrays: {error!r}.") from None
        if not some:
            raise MalformedCommand("Rows end in the middle of one.")
        if set(map(type, some)) != {tuple}:
            raise MalformedCommand("A row is not an array.")
        _check(list(chain.from_iterable(some)), data[start:end])
        yield from some


def _too_large(row: Sequence[Any]) -> bool:
    for value in row:  # noqa: SIM110 - any() takes three times as long
        if type(value) is int and value > INTEGER_MAX:
            return True
    return False


def _check(values: Sequence[Any], packed: bytes) -> None:
    if not STORAGE_TYPES.issuperset(map(type, values)):
        raise MalformedCommand("A row holds a value that is no SQLite storage class.")
    if _UINT64.search(packed) and _too_large(values):
        raise MalformedCommand("An integer in a row does not fit into 64 bits.")


def row_digest(row: Sequence[Value]) -> bytes:
    """Return a 16-byte digest of a row. Rows with equal digests have the same values and types."""
    return blake2b(pack_row(row), digest_size=DIGEST_BYTES).digest()


def rows_digest(rows: Iterable[Row]) -> bytes:
    """Return a 16-byte digest of a query's result that does not depend on the order of its rows."""
    digest = blake2b(digest_size=DIGEST_BYTES)
    for row in sorted(map(pack_row, rows)):
        digest.update(row)
    return digest.digest()
