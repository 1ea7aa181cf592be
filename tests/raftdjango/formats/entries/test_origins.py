"""An origin travels in a command without changing what the command means."""

from __future__ import annotations

import pytest
from google.protobuf.unknown_fields import UnknownFieldSet
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    BlindInsert,
    Command,
    MalformedCommand,
    Table,
    WriteSet,
    codec,
    decode_command,
    encode_command,
    packed,
)
from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.locked_rows import is_write
from raftdjango.formats.entries.origins import Origin, OriginKind, encode_trailer, read_origin

NOTES = Table("note", ("id", "text"), (0,))
ORIGIN = Origin(OriginKind.REQUEST, "POST notes/", "7")
origins = st.builds(
    Origin,
    st.sampled_from(OriginKind),
    st.text(max_size=300),
    st.text(),
    st.integers(0, 2**40),
    st.lists(st.binary()).map(tuple),
    st.lists(st.tuples(st.text(), st.text())).map(tuple),
)


def note(value, proposal_id=b"id"):
    return Command(proposal_id, 1, WriteSet(1, (BlindInsert(NOTES, (0, 1), (1, value)),)))


@given(origins, st.binary(min_size=1, max_size=64), st.binary())
def test_protobuf_reads_the_same_command_with_and_without_an_origin(origin, proposal_id, value):
    command = note(value, proposal_id)
    plain, data = encode_command(command), encode_command(command, origin=origin)
    message = pb.Command.FromString(data)
    assert message.SerializeToString(deterministic=True) == plain
    assert not UnknownFieldSet(message)
    assert is_write(data)
    assert decode_command(data) == command
    assert read_origin(data) == origin


@pytest.mark.parametrize("objects_max", [2, 100])
def test_a_large_command_has_its_origin(objects_max, monkeypatch):
    monkeypatch.setattr(packed, "OBJECTS_MAX", objects_max)
    inserts = [BlindInsert(NOTES, (0, 1), (key, bytes(codec.LARGE_BYTES))) for key in range(3)]
    body = WriteSet(1, packed.collect_operations(inserts, FORMAT_VERSION))
    data = encode_command(Command(b"id", 1, body), format_version=FORMAT_VERSION, origin=ORIGIN)
    decoded = decode_command(data)
    assert (decoded.proposal_id, list(decoded.body.operations)) == (b"id", inserts)
    assert read_origin(data) == ORIGIN


@pytest.mark.parametrize("data", [b"", b"\n", encode_command(note("text"))])
def test_an_older_command_has_no_origin(data):
    assert read_origin(data) is None


def test_an_unknown_field_is_still_rejected():
    data = encode_command(note("text")) + b"\xf8\x07\x01" + encode_trailer(b"id", ORIGIN)
    with pytest.raises(MalformedCommand, match="newer release"):
        decode_command(data)


def test_a_later_release_may_add_items():
    data = encode_command(note("text")) + encode_trailer(b"id", (*ORIGIN, "more"))
    assert read_origin(data) == ORIGIN


def test_a_name_that_is_not_unicode_does_not_fail_the_commit():
    data = encode_command(note("text"), origin=Origin(OriginKind.PROCESS, "caf\udce9.py"))
    assert read_origin(data).name == "caf?.py"
