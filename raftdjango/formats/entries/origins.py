"""Records in an encoded command which request, task or process made it.

The origin does not affect how a command is applied, so it must not need a format version, and
release 0.9 rejects unknown fields. If a field occurs several times, however, protobuf keeps only
its last value. A command therefore ends with a *trailer* of two more `proposal_id` fields. The
first holds the origin, and the second repeats the real id.

The origin is a MessagePack array, followed by the size of its whole field in four bytes so that it
can be found from the end. Readers ignore any further items of the array.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

import msgpack  # type: ignore[import-untyped]

from raftdjango.formats.entries import entry_pb2 as pb
from raftdjango.formats.entries.errors import MalformedCommand

_TAG = bytes([pb.Command.PROPOSAL_ID_FIELD_NUMBER << 3 | 2])
_SIZE_BYTES = 4
_ONE_BYTE_VARINT_MAX = 127
_BUFFER_BYTES = 256
"""The initial size of the packer's buffer, which is otherwise 256 KiB."""

Assigned = tuple[tuple[str, str], ...]
ALL_COLUMNS = "*"


class OriginKind(IntEnum):
    """The values are part of the stored format."""

    REQUEST = 1
    TASK = 2
    PROCESS = 3
    UNDO = 4


class Origin(NamedTuple):
    """Describes what made a commit. All its commits have the same `proposal_id[ORIGIN_SLICE]`."""

    kind: OriginKind
    name: str
    """A method and route, a task's name or a command's name, but never a path or an argument."""
    user: str = ""
    """The user's primary key, if Django had loaded the user at the time of the commit."""
    age_ms: int = 0
    """The time since the origin proposed its first commit."""
    undoes: tuple[bytes, ...] = ()
    """For an undo, the origin ids of the changes that it takes back."""
    assigned: Assigned = ()
    """The case-folded tables and columns that this transaction's statements have set by name.

    A captured update has only the values that changed. This shows that others were set on purpose.
    A statement that sets all columns, as `save()` does, is omitted, unless the same table has
    other assignments. It then appears as the column `ALL_COLUMNS`.
    """


def encode_trailer(proposal_id: bytes, origin: Origin) -> bytes:
    """Return the bytes to append to the encoded command that has this proposal id."""
    packed = msgpack.Packer(buf_size=_BUFFER_BYTES, unicode_errors="replace").pack(origin)
    prefix = _field_prefix(len(packed) + _SIZE_BYTES)
    size = (len(prefix) + len(packed) + _SIZE_BYTES).to_bytes(_SIZE_BYTES, "big")
    return b"".join([prefix, packed, size, _field_prefix(len(proposal_id)), proposal_id])


def _field_prefix(size: int) -> bytes:
    prefix = _TAG
    while size > _ONE_BYTE_VARINT_MAX:
        prefix += bytes([size & 0x7F | 0x80])
        size >>= 7
    return prefix + bytes([size])


def _find_origin_field(command: bytes) -> tuple[int, int] | None:
    """Return the offsets at which the origin's field begins and at which its array ends."""
    id_field = command[: 2 + command[1]] if command.startswith(_TAG) and command[1:2] else b""
    end = len(command) - len(id_field) - _SIZE_BYTES
    if not id_field or end <= len(id_field) or not command.endswith(id_field):
        return None
    start = end + _SIZE_BYTES - int.from_bytes(command[end : end + _SIZE_BYTES], "big")
    return (start, end) if len(id_field) <= start < end else None


def trailer_start(command: bytes) -> int:
    """Return the size of an encoded command without its trailer."""
    offsets = _find_origin_field(command)
    return offsets[0] if offsets else len(command)


def read_origin(command: bytes) -> Origin | None:
    """Return the origin of an encoded command. The commands of release 0.9 or earlier have none."""
    offsets = _find_origin_field(command)
    if offsets is None:
        return None
    start, end = offsets
    try:
        while command[start + 1] > _ONE_BYTE_VARINT_MAX:
            start += 1
        items = msgpack.unpackb(command[start + 2 : end], use_list=False)
        return Origin(OriginKind(items[0]), *items[1 : len(Origin._fields)])
    except (IndexError, KeyError, TypeError, ValueError) as error:
        raise MalformedCommand(f"Could not decode the origin of a command: {error!r}.") from None
