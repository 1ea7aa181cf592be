"""The codec rejects unknown or invalid parts of an entry, and never skips them."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    Barrier,
    Command,
    Insert,
    MalformedCommand,
    Table,
    WriteSet,
    codec,
    decode_apply_result,
    decode_command,
    encode_command,
)
from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.codec import CACHED_BYTES_MAX, LARGE_BYTES

T = Table("t", ("a", "b"), (0,))


def _message(*, kind=1, **fields):
    message = pb.Command(proposal_id=b"1")
    message.write_set.tables.add(name="t", columns=["a", "b"], key=[0])
    message.write_set.operations.add(kind=kind, **fields)
    return message


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"kind": 1, "new": b"\x91\x01"}, "row for table 't' has the wrong number of values: 1"),
        ({"kind": 1, "new": b"\x92\x01\xc3"}, "SQLite cannot store"),
        ({"kind": 1, "new": b"\x92\x01\x80"}, "SQLite cannot store|not a MessagePack"),
        ({"kind": 1, "new": b"\x92\x01\xcf" + b"\xff" * 8}, "64 bits"),
        ({"kind": 1, "new": b"\x01"}, "not an array"),
        ({"kind": 1, "new": b"\x92\x01\x02\x03"}, "not a MessagePack array"),
        ({"kind": 1, "new": b"\x92\x01\xa1\xff"}, "not a MessagePack array"),
        ({"kind": 1, "table": 1, "new": b"\x92\x01\x01"}, "does not list"),
        ({"kind": 2, "key": b"\x91\x01", "before": b"short"}, "has 5 bytes"),
        ({"kind": 2, "key": b"\x90", "before": b"x" * 16}, "key for table 't' .* values: 0"),
        (
            {
                "kind": 2,
                "key": b"\x91\x01",
                "before": b"x" * 16,
                "columns": [2],
                "new": b"\x91\x01",
            },
            "nonexistent column",
        ),
        (
            {
                "kind": 2,
                "key": b"\x91\x01",
                "before": b"x" * 16,
                "columns": [1, 1],
                "new": b"\x92\x01\x01",
            },
            "duplicate or nonexistent column",
        ),
        ({"kind": 3, "key": b"\x91\x01"}, "has 0 bytes"),
        ({"kind": 5, "sql": "SELECT 1"}, "valid timestamp"),
        ({"kind": 5, "pins": pb.Pins(now="x" * 23)}, "missing its SQL"),
        ({"kind": 7, "key": b"\x91\x01"}, "does not change any columns"),
        ({"kind": 8, "key": b"\x91\x01\x91"}, "middle|not MessagePack"),
        ({"kind": 8, "key": b"\x90"}, "too few"),
        ({"kind": 1, "rows": 2, "new": b"\x92\x01\x01"}, "declared count"),
        ({"kind": 1, "rows": 1, "new": b"\x92\x01\x01" * 2}, "declared count"),
        ({"kind": 7, "key": b"\x91\x01", "columns": [1], "new": b"\x90"}, "columns and values"),
        ({"kind": 1, "rows": 2}, "declared count"),
        ({"kind": 1, "rows": 1, "new": b"\x91\x01"}, "too few"),
        ({"kind": 3, "rows": 1, "key": b"\x91\x01"}, "digest"),
        ({"kind": 8, "rows": 1, "key": b"\x91\x01"}, "unsupported kind"),
        ({"kind": 0}, "kind 0 is unknown"),
        ({"kind": 77}, "kind 77 is unknown.*Upgrade this node"),
    ],
)
def test_invalid_operation_is_malformed(fields, error):
    with pytest.raises(MalformedCommand, match=error):
        decode_command(_message(**fields).SerializeToString())


@pytest.mark.parametrize(
    ("table", "error"),
    [
        ({"columns": ["a"], "key": [0]}, "missing its name, columns or primary key"),
        ({"name": "t", "key": [0]}, "missing its name, columns or primary key"),
        ({"name": "t", "columns": ["a"]}, "missing its name, columns or primary key"),
        ({"name": "t", "columns": ["a"], "key": [1]}, "primary key of table"),
        ({"name": "t", "columns": ["a"], "key": [0, 0]}, "primary key of table"),
        ({"name": "t", "columns": ["a", "A"], "key": [0]}, "duplicate column names"),
    ],
)
def test_invalid_table_is_malformed(table, error):
    message = pb.Command(proposal_id=b"1")
    message.write_set.tables.add(**table)
    with pytest.raises(MalformedCommand, match=error):
        decode_command(message.SerializeToString())


QUERY = {"sql": "SELECT 1 FROM t", "columns": 1, "parameters": b"\x90", "digest": b"d" * 16}


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"sql": "DELETE FROM t"}, "raftdjango cannot re-execute.*Upgrade"),
        ({"sql": "SELECT random() FROM t"}, "cannot re-execute"),
        ({"sql": ""}, "cannot re-execute"),
        ({"columns": 0}, "columns: 0"),
        ({"columns": 40_000}, "columns: 40000"),
        ({"digest": b"d"}, "row count or result digest"),
        ({"row_count": 2**63}, "row count or result digest"),
        ({"tables": []}, "does not list the tables"),
        ({"tables": [""]}, "does not list the tables"),
        ({"parameters": b""}, "not a MessagePack"),
    ],
)
def test_invalid_query_is_malformed(fields, error):
    message = pb.Command(proposal_id=b"1")
    message.write_set.reads.queries.add(**{"tables": ["t"], **QUERY, **fields})
    with pytest.raises(MalformedCommand, match=error):
        decode_command(message.SerializeToString())


def test_out_of_range_log_index_of_reads_is_malformed():
    message = pb.Command(proposal_id=b"1")
    message.write_set.reads.log_index = 2**63
    with pytest.raises(MalformedCommand, match=r"log index .* out of range"):
        decode_command(message.SerializeToString())


def _unknown_field(message: object, number: int = 99) -> bytes:
    """Serialize the message with an extra field that this version does not know."""
    return message.SerializeToString() + bytes([*_varint(number << 3), 1])  # type: ignore[attr-defined]


def _varint(number: int) -> list[int]:
    return [number & 0x7F | 0x80, number >> 7] if number > 0x7F else [number]


@pytest.mark.parametrize("large", [False, True])
def test_field_of_a_newer_version_is_rejected(large, monkeypatch):
    monkeypatch.setattr(codec, "LARGE_BYTES", 0 if large else LARGE_BYTES)
    codec._decode_cached.cache_clear()
    with pytest.raises(MalformedCommand, match=r"field 99.*newer release\. Upgrade this node"):
        decode_command(_unknown_field(_message(kind=1, new=b"\x92\x01\x01")))
    inner = _unknown_field(pb.Operation(kind=1, new=b"\x92\x01\x01"))
    table = pb.Table(name="t", columns=["a", "b"], key=[0]).SerializeToString()
    write_set = b"\x1a" + bytes([len(table)]) + table + b"\x22" + bytes([len(inner)]) + inner
    command = b"\x0a\x011" + b"\x1a" + bytes([len(write_set)]) + write_set
    with pytest.raises(MalformedCommand, match="nested message"):
        decode_command(command)
    with pytest.raises(MalformedCommand, match="field 99"):
        decode_apply_result(_unknown_field(pb.ApplyResult(kind=1)))


def test_body_of_a_newer_version_is_rejected():
    with pytest.raises(MalformedCommand, match="body is missing or is unknown"):
        decode_command(pb.Command(proposal_id=b"1").SerializeToString())


def test_apply_result_of_a_newer_version_is_rejected():
    with pytest.raises(MalformedCommand, match="kind 55 is unknown"):
        decode_apply_result(pb.ApplyResult(kind=55).SerializeToString())


def insert_of(text: str) -> bytes:
    table = Table("t", ("id", "text"), (0,))
    return encode_command(Command(b"id", 7, WriteSet(3, (Insert(table, (1, text)),))))


def test_recently_decoded_command_is_cached():
    data = insert_of("x")
    decoded = decode_command(data)
    assert decode_command(bytes(bytearray(data))) is decoded
    assert decode_command(insert_of("y")) != decoded
    hash(decoded)  # The cached command is shared, so it must be immutable.


def test_large_commands_are_not_cached():
    data = insert_of("x" * CACHED_BYTES_MAX)
    assert decode_command(data) is not decode_command(data)


@pytest.mark.parametrize("proposal_id", [b"", b"x" * 65])
def test_empty_or_overlong_proposal_id_is_rejected(proposal_id):
    with pytest.raises(ValueError, match="proposal id"):
        encode_command(Command(proposal_id, 0, Barrier()))
    message = pb.Command(proposal_id=proposal_id, barrier=pb.Barrier())
    with pytest.raises(MalformedCommand, match="proposal id"):
        decode_command(message.SerializeToString())


@pytest.mark.parametrize(
    ("body", "error"),
    [
        ({"raise_format_version": {"format_version": FORMAT_VERSION + 1}}, "Upgrade this node"),
        ({"restore": {"digest": b"short"}}, "invalid file digest"),
        ({"change_member": {"url": "http://n1"}}, "member id or role"),
        ({"migration_lock": {"until_ms": 2**63}}, "out of range"),
        ({"write_set": {"schema_version": 2**63}}, "out of range"),
    ],
)
def test_invalid_body_is_malformed(body, error):
    with pytest.raises(MalformedCommand, match=error):
        decode_command(pb.Command(proposal_id=b"1", **body).SerializeToString())
