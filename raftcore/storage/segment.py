"""The format of a segment file, and how a torn write is distinguished from corruption.

    segment = header, zeros up to byte 512, frame, frame, ..., zeros
    header  = magic, version, sequence, first index, chain, seal
    frame   = mark, length, previous, crc, check | payload (a `Record`) | end byte

`previous` is the CRC of the preceding frame, and the header's `chain` is the CRC of the preceding
segment's last frame. `crc` covers the length, `previous` and the payload, so no frame can be lost,
moved or replaced unnoticed. `check` covers only the frame's head, so that the length can be trusted
even if the payload is incomplete.

One sync makes one frame durable, and the next frame is written only after that sync has returned.
So an invalid frame that is followed by another was once durable, and has been corrupted. An invalid
last frame may be a write torn by a power failure: then one of its sectors still holds the
preallocated zeros, or its end byte is missing. Without such a sign the frame was complete and has
changed since. That also counts as corruption, because its entries may have been acknowledged.

For this test to work, no valid frame may contain a sector of zeros. If a payload has that many
zeros in a row, the log masks it by XOR with bytes derived from the segment's random salt, and marks
the frame with a different end byte.

The data of an entry in a torn frame must not look like a later frame, or a node would refuse to
start after a power failure. So each segment has a random mark that starts its frames, and `check`
includes a random salt and the frame's offset. Mark and salt together are the segment's seal. No
program can forge a frame without reading the file, and a frame copied from the file has the wrong
offset.

Format version 1 has a fixed mark and no salt, and versions 1 and 2 have no masking. The log reads
segments of these versions, and appends to them.
"""

from __future__ import annotations

import hashlib
import struct
import zlib
from collections.abc import Sequence
from dataclasses import dataclass

from raftcore.storage.errors import LogVersionUnknown

VERSION = 3
SECTOR_BYTES = 512
"""The smallest unit that any disk writes atomically."""
HEADER_BYTES = SECTOR_BYTES

_SEGMENT_MAGIC = b"RaftWAL\n"
_SEGMENT = struct.Struct("<8sIQQI")
_CHECK = struct.Struct("<I")
_FRAME = struct.Struct("<4sIIII")
_COVERED = struct.Struct("<4sII")
_CHECKED = struct.Struct("<4sIII")
_CHECK_MARK = 0x01000000
"""A bit that makes the last byte of a frame's head nonzero, so that an incomplete head can be
detected.
"""
_END = b"\xa5"
_MASKED_END = b"\x5a"
_ZERO_SECTOR = bytes(SECTOR_BYTES)
_ZEROS = bytes(1 << 16)
"""A block of zeros against which long runs are compared in place, which is many times faster than
copying them.
"""
_MASK_STEP_BYTES = 1 << 18
"""How many bytes are masked in one step, a multiple of the mask's length. Larger steps would hold
the GIL too long.
"""

FRAME_OVERHEAD_BYTES = _FRAME.size + len(_END)


@dataclass(frozen=True, slots=True)
class Seal:
    """The random values that distinguish one segment's frames from any other bytes."""

    mark: bytes
    """The four bytes that start each frame. None of them is zero, so that a partly written mark can
    be detected.
    """
    salt: bytes
    """Eight random bytes that go into each frame's `check`. Format version 1 has no salt."""
    masks: bool = True
    """Whether payloads with a sector of zeros are masked, as they are since format version 3."""

    @classmethod
    def drawn(cls, noise: bytes) -> Seal:
        """Create the seal of a new segment from `SEAL_BYTES` random bytes."""
        return cls(bytes([byte or 0xF5 for byte in noise[:4]]), noise[4:])

    def check(self, checked: bytes, offset: int) -> int:
        """Return the `check` field for a frame at `offset` whose head begins with `checked`."""
        if self.salt:
            checked += self.salt + offset.to_bytes(8, "little")
        return zlib.crc32(checked) | _CHECK_MARK

    def masked(self, payload: bytes) -> bytes:
        """Return the payload XORed with a mask derived from the salt. A second call restores it.

        The result has a sector of zeros only if the payload happens to contain the secret mask.
        """
        mask = hashlib.shake_128(self.salt).digest(SECTOR_BYTES)
        mask *= _MASK_STEP_BYTES // SECTOR_BYTES
        parts = []
        for start in range(0, len(payload), _MASK_STEP_BYTES):
            part = payload[start : start + _MASK_STEP_BYTES]
            mixed = int.from_bytes(part, "little") ^ int.from_bytes(mask[: len(part)], "little")
            parts.append(mixed.to_bytes(len(part), "little"))
        return b"".join(parts)


SEAL_BYTES = 12
_VERSION_1_SEAL = Seal(b"\xf5WAL", b"", masks=False)


@dataclass(frozen=True, slots=True)
class Header:
    """The header of a segment file."""

    sequence: int
    first_index: int
    """The index of the next entry that was to be written when the segment was started."""
    chain: int
    """The CRC of the previous segment's last frame, which links the two segments."""
    seal: Seal

    def encode(self) -> bytes:
        packed = _SEGMENT.pack(_SEGMENT_MAGIC, VERSION, self.sequence, self.first_index, self.chain)
        packed += self.seal.mark + self.seal.salt
        return (packed + _CHECK.pack(zlib.crc32(packed))).ljust(HEADER_BYTES, b"\0")


def decode_header(content: bytes) -> Header | None:
    """Decode a segment's header, or return None if it is invalid. Raise `LogVersionUnknown` for an
    unknown format version.
    """
    if len(content) < HEADER_BYTES:
        return None
    magic, version, sequence, first_index, chain = _SEGMENT.unpack_from(content)
    # Later versions must keep the CRC here, so that they can be distinguished from a corrupt
    # header.
    size = _SEGMENT.size + (0 if version == 1 else SEAL_BYTES)
    (check,) = _CHECK.unpack_from(content, size)
    if magic != _SEGMENT_MAGIC or zlib.crc32(content[:size]) != check:
        return None
    if version == 1:
        return Header(sequence, first_index, chain, _VERSION_1_SEAL)
    if version not in (2, VERSION):
        raise LogVersionUnknown(version, VERSION)
    noise = content[_SEGMENT.size : size]
    return Header(sequence, first_index, chain, Seal(noise[:4], noise[4:], masks=version > 2))


def encode_frame(
    payload: Sequence[bytes], previous: int, seal: Seal, offset: int
) -> tuple[bytes, int]:
    """Return the frame to write at `offset`, and its CRC, which is the next frame's `previous`.

    The frame's payload is the concatenation of the byte strings in `payload`.
    """
    covered = _COVERED.pack(seal.mark, sum(map(len, payload)), previous)
    crc = zlib.crc32(covered)
    for part in payload:
        crc = zlib.crc32(part, crc)
    checked = covered + _CHECK.pack(crc)
    check = _CHECK.pack(seal.check(checked, offset))
    frame = b"".join((checked, check, *payload, _END))
    if seal.masks and _ZERO_SECTOR in frame:
        frame = b"".join((checked, check, seal.masked(b"".join(payload)), _MASKED_END))
    return frame, crc


def read_frame(content: bytes, offset: int, seal: Seal) -> tuple[bytes, int, int] | None:
    """Return the payload, `previous` and CRC of the frame at `offset`, or None if no valid frame is
    there.
    """
    if offset + FRAME_OVERHEAD_BYTES > len(content):
        return None
    mark, length, previous, crc, _check = _FRAME.unpack_from(content, offset)
    start = offset + _FRAME.size
    end = start + length
    # Check the length against the content's size before using it.
    if mark != seal.mark or end >= len(content):
        return None
    payload = content[start:end]
    if seal.masks and content[end] == _MASKED_END[0]:
        payload = seal.masked(payload)
    elif content[end] != _END[0]:
        return None
    if zlib.crc32(payload, zlib.crc32(content[offset : offset + _COVERED.size])) != crc:
        return None
    return payload, previous, crc


def _frame_end(content: bytes, offset: int, seal: Seal) -> int | None:
    """Return the end offset that the frame head at `offset` declares, or None if no valid head is
    there.
    """
    if offset + _FRAME.size > len(content):
        return None
    mark, length, _previous, _crc, check = _FRAME.unpack_from(content, offset)
    checked = content[offset : offset + _CHECKED.size]
    if mark != seal.mark or seal.check(checked, offset) != check:
        return None
    return offset + FRAME_OVERHEAD_BYTES + int(length)


def frame_follows(content: bytes, offset: int, seal: Seal) -> int | None:
    """Return the offset of a frame that follows the invalid frame at `offset`, or None if none
    does.

    `content` is the whole segment. The later frame need not be complete. The fact that it was
    started proves that the earlier frame was durable.
    """
    end = _frame_end(content, offset, seal)
    if end is not None:
        # The invalid frame's head is intact, so its length can be trusted.
        return end if end < len(content) and not is_zero(content, end) else None
    while (offset := content.find(seal.mark, offset + 1)) >= 0:
        if _frame_end(content, offset, seal) is not None:
            return offset
    return None


def looks_torn(content: bytes, offset: int, seal: Seal) -> bool:
    """Return whether the invalid frame at `offset` could be a write that a crash interrupted."""
    head_end = offset + _FRAME.size
    if head_end > len(content):
        return True
    end = _frame_end(content, offset, seal) or head_end
    if end > len(content) or content[end - 1] == 0:
        return True
    start = offset
    while start < end:
        stop = min(end, (start // SECTOR_BYTES + 1) * SECTOR_BYTES)
        if is_zero(content, start, stop):
            return True
        start = stop
    return False


def is_zero(content: bytes, start: int, stop: int | None = None) -> bool:
    """Return whether `content[start:stop]` holds only zeros."""
    start, stop, _ = slice(start, stop).indices(len(content))
    steps = range(start, stop, len(_ZEROS))
    return all(content.startswith(_ZEROS[: stop - at], at) for at in steps)


def written_bytes(content: bytes) -> int:
    """Return the length of `content` without its trailing zeros."""
    end = len(content)
    while content.endswith(_ZEROS, 0, end):
        end -= len(_ZEROS)
    return len(content[:end].rstrip(b"\0"))
