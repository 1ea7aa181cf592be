"""The operations of a large write-set stay encoded, and are equivalent to decoded operations."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.formats.entries import (
    Command,
    Delete,
    Insert,
    MalformedCommand,
    Pins,
    Reads,
    Statement,
    Table,
    Update,
    WriteSet,
    codec,
    decode_command,
    encode_command,
    packed,
)
from tests.support.memory import allocating_less_than

A = Table("a", ("id", "text"), (0,))
B = Table("b", ("id",), (0,))
MIXED = (
    *[Insert(A, (n, "x")) for n in range(5)],
    Statement("SELECT 1", (), Pins(bytes(16), "2026-01-01 00:00:00.000")),
    *[Update(A, (n,), bytes(16), ((1, "y"),)) for n in range(3)],
    *[Update(A, (n,), bytes(16), ()) for n in range(3)],
    *[Delete(table, (n,), bytes(16)) for n in range(3) for table in (B, A)],
)
COMMAND = Command(b"id", 7, WriteSet(3, MIXED, True, b"", Reads(5, ("",), ()), b"fence"))


def decoded(data: bytes, *, in_parts: bool) -> Command | None:
    """Return the command with a tuple of operations, or None if it is malformed."""
    with pytest.MonkeyPatch.context() as patch, suppress(MalformedCommand):
        if in_parts:
            patch.setattr(codec, "LARGE_BYTES", 0)
            patch.setattr(packed, "PART_BYTES", 30)
            patch.setattr(packed, "OBJECTS_MAX", 2)
        command = codec._decode(data)
        if not isinstance(body := command.body, WriteSet):
            return command
        return replace(command, body=replace(body, operations=tuple(body.operations)))
    return None


@pytest.mark.parametrize("format_version", [1, 7])
@pytest.mark.parametrize("in_parts", [False, True])
def test_packed_operations_decode_to_the_same(monkeypatch, format_version, in_parts):
    monkeypatch.setattr(packed, "OBJECTS_MAX", 4)
    operations = packed.collect_operations(MIXED, format_version)
    write_set = replace(COMMAND.body, operations=operations)
    assert (len(operations), operations[5], *reversed(operations)) == (18, MIXED[5], *MIXED[::-1])
    assert packed.has_operation(write_set, Statement)
    data = encode_command(replace(COMMAND, body=write_set), format_version=format_version)
    assert decoded(data, in_parts=in_parts) == COMMAND


@given(st.integers(0, 400), st.integers(0, 3), st.binary(max_size=3))
def test_corrupt_command_decodes_the_same_whole_and_in_parts(at, length, other):
    data = encode_command(COMMAND)
    data = data[:at] + other + data[at + length :]
    assert decoded(data, in_parts=True) == decoded(data, in_parts=False)


@pytest.mark.slow
@pytest.mark.parametrize("tables", [(A,), (A, replace(A, name="c"))], ids=["a run", "alternating"])
def test_many_short_rows_are_decoded_in_little_memory(monkeypatch, tables):
    monkeypatch.setattr(packed, "OBJECTS_MAX", 1000)
    rows = tuple(Insert(tables[n % len(tables)], (n, None)) for n in range(70_000, 110_000))
    data = encode_command(Command(b"id", 7, WriteSet(3, rows)), format_version=7)
    # As objects, the rows would take 6 MB.
    with allocating_less_than(2_000_000):
        operations = decode_command(data).body.operations
        assert all(operation == other for operation, other in zip(operations, rows, strict=True))
