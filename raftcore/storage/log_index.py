"""The in-memory index of the log on disk: each entry's term, and each frame's position.

The index uses flat arrays, which take 8 bytes per entry and 28 bytes per frame.
"""

from __future__ import annotations

from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Sequence
from dataclasses import dataclass

from raftcore.types import EntryKind


@dataclass(frozen=True, slots=True)
class Span:
    """The position of one frame on disk, and the range of its entries that a reader wants."""

    segment: int
    offset: int
    length: int
    skip: int
    """The number of entries in the frame before the first requested entry."""
    count: int


@dataclass(frozen=True, slots=True)
class SegmentIndex:
    """The part of a `LogIndex` that describes one segment."""

    first_index: int
    """The index of the entry that `terms` begins with."""
    terms: array[int]
    memberships: list[int]
    frame_firsts: array[int]
    frame_offsets: array[int]
    frame_totals: array[int]
    """For each frame, the total size of the segment's frames up to and including it."""


class LogIndex:
    """Maps each log index to its term and to the frame that holds the entry.

    The frames' first indexes are strictly increasing. If a frame holds entries at or beyond the
    next frame's first index, the next frame has replaced them. If the first frame holds entries
    before `first_index`, they have been compacted.
    """

    def __init__(self, first_index: int = 1) -> None:
        self.first_index = first_index
        self._terms = array("Q")
        self._memberships: list[int] = []
        self._frame_first = array("Q")
        self._frame_segment = array("I")
        self._frame_offset = array("Q")
        self._frame_total = array("Q")
        """For each frame, the total size of all frames up to and including it. The size of any
        range of frames is then one subtraction.
        """
        self._total_before = 0

    @property
    def last_index(self) -> int:
        return self.first_index + len(self._terms) - 1

    def term(self, index: int) -> int:
        if index == 0:
            return 0
        if not self.first_index <= index <= self.last_index:
            raise IndexError(index)
        return self._terms[index - self.first_index]

    def membership_indexes(self) -> list[int]:
        return list(self._memberships)

    def replace_from(self, first: int, terms: Sequence[int], kinds: bytes) -> None:
        """Replace the entries from index `first` on with entries of these terms and kinds.

        New entries before `first_index` are ignored, since they have been compacted.
        """
        if self._frame_first and first <= self._frame_first[-1]:
            self._cut_frames(bisect_left(self._frame_first, first), len(self._frame_first))
        if (compacted := self.first_index - first) > 0:
            first, terms, kinds = self.first_index, terms[compacted:], kinds[compacted:]
        position = first - self.first_index
        if position > len(self._terms):
            raise IndexError(first)
        if position < len(self._terms):
            del self._terms[position:]
            del self._memberships[bisect_left(self._memberships, first) :]
        self._terms.extend(terms)
        offset = kinds.find(EntryKind.MEMBERSHIP)
        while offset >= 0:
            self._memberships.append(first + offset)
            offset = kinds.find(EntryKind.MEMBERSHIP, offset + 1)

    def add_frame(self, first: int, segment: int, offset: int, length: int) -> None:
        """Record the position of a new frame, whose first entry has index `first`."""
        self._frame_total.append(self._total(len(self._frame_total) - 1) + length)
        self._frame_first.append(first)
        self._frame_segment.append(segment)
        self._frame_offset.append(offset)

    def newest(self, segment: int, last_framed: int) -> SegmentIndex:
        """Return the part of the index for the newest segment, whose last written entry is
        `last_framed`.
        """
        start = bisect_left(self._frame_segment, segment)
        firsts = self._frame_first[start:]
        first = max(firsts[0], self.first_index) if firsts else last_framed + 1
        before = self._total(start - 1)
        return SegmentIndex(
            first,
            self._terms[first - self.first_index : last_framed + 1 - self.first_index],
            [index for index in self._memberships if first <= index <= last_framed],
            firsts,
            self._frame_offset[start:],
            array("Q", [total - before for total in self._frame_total[start:]]),
        )

    def extend(self, segment: int, segment_index: SegmentIndex) -> None:
        """Add a whole segment to the index, as if its frames were added one by one."""
        kinds = bytearray(len(segment_index.terms))
        for index in segment_index.memberships:
            kinds[index - segment_index.first_index] = EntryKind.MEMBERSHIP
        self._cut_frames(
            bisect_left(self._frame_first, segment_index.frame_firsts[0]), len(self._frame_first)
        )
        self.replace_from(segment_index.first_index, segment_index.terms, bytes(kinds))
        before = self._total(len(self._frame_total) - 1)
        self._frame_first.extend(segment_index.frame_firsts)
        self._frame_segment.extend([segment] * len(segment_index.frame_firsts))
        self._frame_offset.extend(segment_index.frame_offsets)
        self._frame_total.extend([total + before for total in segment_index.frame_totals])

    def first_segment(self, first_index: int, last_framed: int) -> int | None:
        """Return the segment that holds the entry `first_index`, or None if that entry is not
        written yet.

        `last_framed` is the last index that has been written to a frame.
        """
        if first_index > last_framed:
            return None
        return self._frame_segment[bisect_right(self._frame_first, first_index) - 1]

    def compact(self, first_index: int, last_framed: int) -> None:
        """Drop the entries before `first_index`, and the frames that hold only such entries."""
        cut = len(self._frame_first)
        if first_index <= last_framed:
            cut = bisect_right(self._frame_first, first_index) - 1
        self._cut_frames(0, cut)
        del self._terms[: first_index - self.first_index]
        del self._memberships[: bisect_left(self._memberships, first_index)]
        self.first_index = first_index

    def _cut_frames(self, start: int, stop: int) -> None:
        if start == 0:
            self._total_before = self._total(stop - 1)
        for column in (
            self._frame_first,
            self._frame_segment,
            self._frame_offset,
            self._frame_total,
        ):
            del column[start:stop]

    def _total(self, frame: int) -> int:
        return self._frame_total[frame] if frame >= 0 else self._total_before

    def bytes_after(self, index: int, last_framed: int) -> int:
        """Return the size of the frames that hold the entries after `index`, none of which may be
        compacted.
        """
        if index >= last_framed:
            return 0
        frame = bisect_right(self._frame_first, index + 1) - 1
        return self._frame_total[-1] - self._total(frame - 1)

    def spans(self, first: int, last: int, bytes_max: int) -> list[Span]:
        """Return the frames to read for the entries `first` to `last`, which must all be written.

        The result is in log order, and has as many frames as fit in `bytes_max`, but at least one.
        """
        spans: list[Span] = []
        frame = bisect_right(self._frame_first, first) - 1
        while first <= last:
            length = self._frame_total[frame] - self._total(frame - 1)
            bytes_max -= length
            if spans and bytes_max < 0:
                break
            begin = self._frame_first[frame]
            following = frame + 1
            stop = last + 1
            if following < len(self._frame_first):
                stop = min(stop, self._frame_first[following])
            spans.append(
                Span(
                    self._frame_segment[frame],
                    self._frame_offset[frame],
                    length,
                    first - begin,
                    stop - first,
                )
            )
            first = stop
            frame = following
        return spans


def check_range(first: int, last: int, first_index: int, last_index: int) -> None:
    """Raise `IndexError` unless both ends are within the log and in order."""
    if not first_index <= first <= last <= last_index:
        raise IndexError(
            f"Cannot read entries {first} to {last}. The log contains entries {first_index} to "
            f"{last_index}."
        )
