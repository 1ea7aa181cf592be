"""The file `base`, which records where the log begins after a compaction or a snapshot
installation.

The file is written under a temporary name and renamed, so either the old or the new version exists
completely. Segments before the segment that it names are obsolete, even if they still exist. They
are removed only after the new file is durable.
"""

from __future__ import annotations

import struct
import zlib
from dataclasses import dataclass
from pathlib import Path

from google.protobuf.message import DecodeError

from raftcore.codec import decode_snapshot_meta, encode_snapshot_meta
from raftcore.errors import Malformed
from raftcore.storage import record_pb2
from raftcore.storage.disk import Disk
from raftcore.storage.errors import LogDamaged, LogVersionUnknown
from raftcore.storage.record import hard_state_in, hard_state_out
from raftcore.types import HardState, SnapshotMeta

_VERSION = 1
_HEAD = struct.Struct("<8sII")
"""The file's header: magic, version, and a CRC of the version and the payload."""
_MAGIC = b"RaftBAS\n"


@dataclass(frozen=True, slots=True)
class Base:
    """The content of the file `base`: the snapshot, index and segment at which the log begins."""

    snapshot: SnapshotMeta
    first_index: int
    """The log's first index. Earlier entries are ignored, even if a segment still holds them."""
    segment: int
    """The number of the oldest segment in use. Its file exists, but may not have a header yet."""
    chain: int
    """The CRC of the last frame before `segment`."""
    hard_state: HardState
    """The hard state that applies until a frame in the segments records another."""

    def encode(self) -> bytes:
        payload = record_pb2.Base(
            snapshot=encode_snapshot_meta(self.snapshot),
            first_index=self.first_index,
            segment=self.segment,
            chain=self.chain,
            hard_state=hard_state_out(self.hard_state),
        ).SerializeToString()
        return _HEAD.pack(_MAGIC, _VERSION, _crc(_VERSION, payload)) + payload


def _crc(version: int, payload: bytes) -> int:
    return zlib.crc32(payload, version)


def read_base(path: Path, disk: Disk) -> Base | None:
    """Read the base file, or return None if there is none.

    Raise `LogDamaged` or `LogVersionUnknown` if it cannot be decoded.
    """
    try:
        content = disk.read(path)
    except FileNotFoundError:
        return None
    if len(content) < _HEAD.size:
        raise LogDamaged(path, 0, "the file is cut short")
    magic, version, crc = _HEAD.unpack_from(content)
    payload = content[_HEAD.size :]
    if magic != _MAGIC or _crc(version, payload) != crc:
        raise LogDamaged(path, 0, "the file is not what was written")
    if version != _VERSION:
        raise LogVersionUnknown(version, _VERSION)
    try:
        stored = record_pb2.Base.FromString(payload)
        snapshot = decode_snapshot_meta(stored.snapshot)
    except (DecodeError, Malformed) as error:
        raise LogDamaged(path, 0, f"the file cannot be read ({error})") from error
    if stored.segment < 1 or not 1 <= stored.first_index <= snapshot.index + 1:
        raise LogDamaged(path, 0, "the file contradicts itself")
    return Base(
        snapshot,
        stored.first_index,
        stored.segment,
        stored.chain,
        hard_state_in(stored.hard_state),
    )
