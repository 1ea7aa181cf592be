"""Tables of contents, which let startup index a full segment without parsing it.

Parsing a segment frame by frame costs far more than reading it. So when the log moves on to the
next segment, it writes a small file with the full segment's part of the index and a checksum of its
frames. Startup trusts that file only if the segment still has that checksum. If the checksum
differs or the file is missing, startup parses the segment, which also locates any corruption.
"""

from __future__ import annotations

import sys
import zlib
from array import array
from dataclasses import dataclass

from google.protobuf.message import DecodeError

from raftcore.storage import record_pb2
from raftcore.storage.log_index import SegmentIndex
from raftcore.storage.record import hard_state_in, hard_state_out
from raftcore.types import HardState

_MAGIC = b"RaftTOC1" if sys.byteorder == "little" else b"RaftTOCB"
"""The file's signature, which includes the byte order because the arrays are stored in native
order. A machine with the other byte order rebuilds the file.
"""
_COMPRESSION = 1


@dataclass(frozen=True, slots=True)
class Contents:
    """The table of contents of one segment: everything that startup would learn by parsing it."""

    content_bytes: int
    """The total size of the segment's frames."""
    checksum: int
    """The CRC of the bytes of all the segment's frames."""
    chain: int
    """The CRC of the segment's last frame, which the next segment's header repeats."""
    hard_state: HardState
    """The hard state as of the end of the segment."""
    segment_index: SegmentIndex

    def encode(self) -> bytes:
        segment_index = self.segment_index
        payload = record_pb2.Contents(
            content_bytes=self.content_bytes,
            checksum=self.checksum,
            chain=self.chain,
            hard_state=hard_state_out(self.hard_state),
            first_index=segment_index.first_index,
            terms=segment_index.terms.tobytes(),
            memberships=segment_index.memberships,
            frame_firsts=segment_index.frame_firsts.tobytes(),
            frame_offsets=segment_index.frame_offsets.tobytes(),
            frame_totals=segment_index.frame_totals.tobytes(),
        ).SerializeToString()
        packed = zlib.compress(payload, _COMPRESSION)
        return _MAGIC + zlib.crc32(packed).to_bytes(4, "little") + packed


def decode_contents(encoded: bytes) -> Contents | None:
    """Decode a table of contents, or return None if the bytes are incomplete or invalid."""
    start = len(_MAGIC) + 4
    packed = encoded[start:]
    if encoded[:start] != _MAGIC + zlib.crc32(packed).to_bytes(4, "little"):
        return None
    try:
        stored = record_pb2.Contents.FromString(zlib.decompress(packed))
        segment_index = SegmentIndex(
            stored.first_index,
            array("Q", stored.terms),
            list(stored.memberships),
            array("Q", stored.frame_firsts),
            array("Q", stored.frame_offsets),
            array("Q", stored.frame_totals),
        )
    except (zlib.error, DecodeError, ValueError):
        return None
    return Contents(
        stored.content_bytes,
        stored.checksum,
        stored.chain,
        hard_state_in(stored.hard_state),
        segment_index,
    )
