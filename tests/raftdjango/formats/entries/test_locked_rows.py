"""Tests of how locked rows are encoded, and of finding the locked rows that a command writes."""

from __future__ import annotations

import msgpack
import pytest

from raftdjango.formats.entries import (
    Barrier,
    BlindDelete,
    BlindInsert,
    BlindUpdate,
    ChangeWhere,
    Command,
    Delete,
    Insert,
    KeyLease,
    LockedRow,
    MalformedCommand,
    Operation,
    Pins,
    Restore,
    Stage,
    Statement,
    Table,
    Update,
    ValidatedRead,
    WriteSet,
    encode_command,
)
from raftdjango.formats.entries.locked_rows import (
    decode_locked_rows,
    encode_locked_rows,
    is_write,
    pack_row_id,
    written_rows,
)
from raftdjango.formats.entries.rows import pack_row

SEATS = Table("seat", ("id", "room", "row", "taken"), (0,))
PAIRS = Table("pair", ("note", "b", "a"), (2, 1))
OTHER = Table("other", ("id", "room", "row"), (0,))
BEFORE = b"x" * 16


def command(*operations: Operation) -> bytes:
    return encode_command(Command(b"id", 0, WriteSet(1, operations)))


def seat(key: int) -> LockedRow:
    return LockedRow("seat", (key,))


@pytest.mark.parametrize(
    ("operation", "expected"),
    [
        (Insert(SEATS, (7, "A", 3, 0)), [seat(7)]),
        (Update(SEATS, (7,), BEFORE, ((3, 1),)), [seat(7)]),
        (Update(SEATS, (7,), BEFORE, ((2, 4), (1, "B"))), [seat(7)]),
        (Update(SEATS, (7,), BEFORE, ((0, 8),)), [seat(7), seat(8)]),
        (Update(SEATS, (7,), BEFORE, ()), []),
        (ValidatedRead(SEATS, (7,), BEFORE), []),
        (Delete(SEATS, (7,), BEFORE), [seat(7)]),
        (BlindInsert(SEATS, (2, 1), (3, "A")), []),
        (BlindInsert(SEATS, (3, 2, 1, 0), (0, 3, "A", 7)), [seat(7)]),
        (BlindUpdate(SEATS, ((7,), (300,)), ((3, 1),)), [seat(7), seat(300)]),
        (BlindDelete(SEATS, ((7,), (8,))), [seat(7), seat(8)]),
        (Insert(OTHER, (7, "A", 3)), []),
    ],
)
def test_written_rows_lists_the_rows_of_each_operation(
    operation: Operation, expected: list[LockedRow]
) -> None:
    found = written_rows(command(operation), {"seat", "absent"})
    assert found is not None
    assert sorted(found) == sorted(map(pack_row_id, expected))


def test_a_key_of_several_columns_is_in_the_keys_order() -> None:
    found = written_rows(command(Insert(PAIRS, ("text", "b", "a"))), {"pair"})
    assert found == [pack_row_id(LockedRow("pair", ("a", "b")))]


def test_written_rows_of_a_condition_are_unknown() -> None:
    locked = {"seat"}
    assert written_rows(command(ChangeWhere(SEATS, (), "", ())), locked) is None
    assert written_rows(command(ChangeWhere(OTHER, (), "", ())), locked) == []
    assert written_rows(b"\xff\xff", locked) == []


def test_many_rows_and_rows_beside_statements_are_known() -> None:
    ddl = Statement("CREATE TABLE x (y)", (), Pins(b"\0" * 16, "2026-01-01 00:00:00.000"))
    deletes = [Delete(SEATS, (key,), BEFORE) for key in range(2000)]
    inserts = [Insert(SEATS, (key, "A", key, 0)) for key in range(2000, 4000)]
    found = written_rows(command(ddl, *deletes, *inserts), {"seat"})
    assert found is not None
    assert set(found) >= {pack_row_id(seat(key)) for key in range(2000)}
    assert written_rows(command(ddl), {"seat"}) == []


def test_commands_other_than_write_sets_write_no_rows() -> None:
    for body in (Barrier(), KeyLease("seat", 16)):
        other = encode_command(Command(b"id", 0, body))
        assert written_rows(other, {"seat"}) == []


@pytest.mark.parametrize("expires_at_ms", [0, 1, 2**62])
@pytest.mark.parametrize("proposal_id", [b"i", b"\xff" * 64])
def test_writes_are_known_by_their_first_bytes(proposal_id: bytes, expires_at_ms: int) -> None:
    writes = WriteSet(1, (Delete(SEATS, (1,), BEFORE),)), KeyLease("seat", 16), Restore(b"d" * 32)
    for body in (*writes, Barrier(), Stage(0, ((1, "a"),))):
        encoded = encode_command(Command(proposal_id, expires_at_ms, body))
        assert is_write(encoded) == (body in writes)
    assert is_write(b"\xff\xff")


def test_locked_rows_are_encoded_as_in_release_0_3() -> None:
    assert encode_locked_rows([seat(7)]) == msgpack.packb([["seat", [], [pack_row((7,))]]])


def test_locked_rows_keep_their_order() -> None:
    locks = [seat(1), seat(2), LockedRow("pair", ("a", b"\0", 1.5)), seat(3)]
    assert decode_locked_rows(encode_locked_rows(locks)) == list(map(pack_row_id, locks))


@pytest.mark.parametrize(
    "wrong",
    [
        5,
        [5],
        [["seat", []]],
        [["seat", [], [5]]],
        [["seat", ["room"], [b"x"]]],
        [[b"seat", [], [b"x"]]],
        [["seat", [], [[]]]],
        {"seat": 1},
    ],
)
def test_malformed_locked_rows_are_rejected(wrong: object) -> None:
    with pytest.raises(MalformedCommand):
        decode_locked_rows(msgpack.packb(wrong))
    with pytest.raises(MalformedCommand):
        decode_locked_rows(b"\xc1")
