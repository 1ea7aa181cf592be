"""Tell from an encoded command how it relates to a migration, without decoding its operations."""

from __future__ import annotations

from enum import Enum, auto

from google.protobuf.message import DecodeError

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.locked_rows import body_field, is_write


class Effect(Enum):
    """What a command means to a read that begins after it has been committed."""

    HOUSEKEEPING = auto()
    """The command changes none of the project's data."""
    MIGRATION = auto()
    """The command is a write of `migrate`, which does not return until it has released its lock."""
    WRITE = auto()
    """The command is any other write or the end of `migrate`, so its caller may have returned."""


def effect_of(command: bytes) -> Effect:
    """Classify an encoded command. A malformed write counts as an ordinary write."""
    if not is_write(command) and body_field(command) != pb.Command.MIGRATION_LOCK_FIELD_NUMBER:
        return Effect.HOUSEKEEPING
    try:
        outline = pb.CommandOutline.FromString(command)
    except DecodeError:
        return Effect.WRITE
    if outline.HasField("migration_lock") and not outline.migration_lock.release:
        return Effect.HOUSEKEEPING
    return Effect.MIGRATION if outline.write_set.fence else Effect.WRITE
