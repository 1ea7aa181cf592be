"""A command's effect on reads is recognized in each of its encodings."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import (
    FORMAT_VERSION,
    Barrier,
    BlindInsert,
    Command,
    MigrationLock,
    Restore,
    Table,
    WriteSet,
    encode_command,
    packed,
)
from raftdjango.formats.entries.outline import Effect, effect_of

NOTES = Table("note", ("id", "text"), (0,))
INSERTS = tuple(BlindInsert(NOTES, (0, 1), (key, "text")) for key in range(3))


def encode(body) -> bytes:
    return encode_command(Command(b"id", 1, body), format_version=FORMAT_VERSION)


@pytest.mark.parametrize(
    ("body", "effect"),
    [
        (Barrier(), Effect.HOUSEKEEPING),
        (MigrationLock(b"holder", 1), Effect.HOUSEKEEPING),
        (MigrationLock(b"holder", 1, renew=True), Effect.HOUSEKEEPING),
        (MigrationLock(b"holder", 0, release=True), Effect.WRITE),
        (Restore(bytes(32)), Effect.WRITE),
    ],
)
def test_commands_without_operations(body, effect):
    assert effect_of(encode(body)) is effect


@pytest.mark.parametrize("objects_max", [2, 100])
def test_only_a_write_set_with_a_fence_is_a_migration(objects_max, monkeypatch):
    monkeypatch.setattr(packed, "OBJECTS_MAX", objects_max)
    operations = packed.collect_operations(INSERTS, FORMAT_VERSION)
    assert effect_of(encode(WriteSet(1, operations))) is Effect.WRITE
    assert effect_of(encode(WriteSet(1, operations, fence=b"holder"))) is Effect.MIGRATION


def test_a_truncated_migration_counts_as_a_write():
    command = encode(WriteSet(1, INSERTS, fence=b"holder"))
    for length in (0, 1, 7, len(command) - 1):
        assert effect_of(command[:length]) is Effect.WRITE
