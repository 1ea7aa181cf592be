"""Access to the applied entries that a source sends to its replicas.

A member reads the entries from its log. A replica has no log, so it keeps its most recent entries
in memory.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Protocol

from raftcore.storage.errors import StorageError
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.formats.wire.replica_pb2 import Entries, Position
from raftdjango.node.archiving.applied import FeedGap, feed_entry, read_log, term_and_time
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.node.link.batches import ITEM_BYTES
from raftdjango.node.raft.stuck.decision import rejections_in
from raftdjango.node.tasks import offload

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.node.applier import Applied
    from raftdjango.node.archiving.feed import Feed
    from raftdjango.node.raft.state import GroupState

BATCH_BYTES = 256 * 1024
"""Maximum size of the entries in one frame. A larger entry is sent in a frame of its own."""
RECENT_ENTRIES_BYTES_MAX = 8 * 1024 * 1024
"""Total size of the recent entries that a replica retains in case it becomes a source."""
APPLY_RESULTS_MAX = 16384
"""Maximum number of apply results that a member retains for its replicas. Older entries are sent
without their apply results."""
UNKNOWN_UNIX_TIME = 0
"""The placeholder for an entry's Unix time, which is not transmitted to replicas."""


def flow_control_bytes(entries: Iterable[FeedEntry]) -> int:
    """Return the total size of the entries for the purpose of flow control."""
    return sum(ITEM_BYTES + len(entry.command or b"") for entry in entries)


def position_of(entry: FeedEntry) -> Position:
    """Return an entry's position in the cluster's history."""
    return Position(index=entry.index, term=entry.term, cluster_ms=entry.cluster_ms)


def encode_entries(message: Entries, entries: Sequence[FeedEntry]) -> None:
    """Append the entries to an `Entries` message."""
    for entry in entries:
        message.entries.add(
            term=entry.term,
            cluster_ms=entry.cluster_ms,
            command=entry.command,
            apply_result=entry.apply_result,
            rejection=entry.rejection,
        )


def encode_feed_batch(feed: Feed, after: int) -> bytes:
    """Return the next entries as an `Entries` message, or b"" if the feed no longer has them."""
    feed.catch_up()
    message = Entries(after={"index": after})
    try:
        encode_entries(message, feed.read(after, BATCH_BYTES))
    except FeedGap:
        return b""
    return message.SerializeToString()


def decode_entries(message: Entries) -> list[FeedEntry]:
    """Return the entries in a message."""
    return [
        FeedEntry(
            index,
            entry.term,
            entry.cluster_ms,
            UNKNOWN_UNIX_TIME,
            entry.command if entry.HasField("command") else None,
            entry.apply_result,
            entry.rejection,
        )
        for index, entry in enumerate(message.entries, message.after.index + 1)
    ]


class AppliedEntries(Protocol):
    """The interface through which a source reads entries. Must only be used on the event loop."""

    @property
    def last_index(self) -> int:
        """The index of the last entry that this node has applied."""

    async def begin_after(self, index: int) -> Position:
        """Prepare to read the entries after `index`, and return the position at that index.

        Raise `FeedGap` if those entries are no longer available.
        """

    def read(self, after: int) -> list[FeedEntry]:
        """Return a non-empty batch of the entries that follow an index, or raise `FeedGap`."""


class LogEntries:
    """Reads applied entries from a member's log. Replicas never delay the log's compaction."""

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._log = state.opened.store
        self._apply_results_by_index: OrderedDict[int, bytes] = OrderedDict()
        self._earlier_rejections: dict[int, str] = {}
        self._rejections_known_after = state.applied_index
        """The log index after which all rejected entries are known without scanning the log."""

    @property
    def last_index(self) -> int:
        return self._state.applied_index

    def record_results(self, applied: Iterable[Applied]) -> None:
        """Store the apply results of newly applied entries."""
        self._apply_results_by_index.update((entry.index, entry.recorded) for entry in applied)
        while len(self._apply_results_by_index) > APPLY_RESULTS_MAX:
            self._apply_results_by_index.popitem(last=False)

    async def begin_after(self, index: int) -> Position:
        term, cluster_ms = term_and_time(self._log, index)
        if index < self._rejections_known_after:
            try:
                # This node may have skipped a rejected entry by installing a snapshot, so the log
                # must be scanned for rejections.
                self._earlier_rejections |= await offload(rejections_in, self._log, index)
            except (IndexError, StorageError, OSError) as error:
                raise FeedGap(f"Entry {index} could not be read from the log: {error}") from error
            self._rejections_known_after = min(index, self._rejections_known_after)
        return Position(index=index, term=term, cluster_ms=cluster_ms)

    def read(self, after: int) -> list[FeedEntry]:
        rejections = {**self._earlier_rejections, **self._state.opened.rejections.rejected}
        results = self._apply_results_by_index
        return [
            feed_entry(
                entry,
                UNKNOWN_UNIX_TIME,
                results.get(entry.index, b""),
                rejections.get(entry.index, ""),
            )
            for entry in read_log(self._log, after, self.last_index, BATCH_BYTES)
        ]


class RecentEntries:
    """An in-memory buffer of the entries that a replica has applied most recently."""

    def __init__(self) -> None:
        self._base = Position()
        """The position of the entry that precedes the oldest buffered entry."""
        self._entries: dict[int, FeedEntry] = {}
        self._size_bytes = 0

    @property
    def first_index(self) -> int:
        """The index of the oldest buffered entry, or of the next entry if the buffer is empty."""
        return self._base.index + 1

    @property
    def last_index(self) -> int:
        return self._base.index + len(self._entries)

    def reset(self, base: Position) -> None:
        """Discard all entries. The next entry to be added must directly follow `base`."""
        self._base = base
        self._entries = {}
        self._size_bytes = 0

    def extend(self, entries: Sequence[FeedEntry], needed_after: int) -> None:
        """Append entries, and discard the oldest entries if the buffer has grown too large.

        A downstream replica still needs the entries after the index `needed_after`, so the buffer
        may grow to the higher limit `LOG_RETAINED_BYTES_MAX` in order to retain them.
        """
        self._entries.update((entry.index, entry) for entry in entries)
        self._size_bytes += flow_control_bytes(entries)
        while self._size_bytes > self._size_limit(needed_after):
            oldest = self._entries.pop(self._base.index + 1)
            self._base = position_of(oldest)
            self._size_bytes -= flow_control_bytes([oldest])

    def _size_limit(self, needed_after: int) -> int:
        return (
            RECENT_ENTRIES_BYTES_MAX if self._base.index < needed_after else LOG_RETAINED_BYTES_MAX
        )

    async def begin_after(self, index: int) -> Position:
        if index == self._base.index:
            return self._base
        return position_of(self._entry(index))

    def read(self, after: int) -> list[FeedEntry]:
        batch = [self._entry(after + 1)]
        size = flow_control_bytes(batch)
        while entry := self._entries.get(batch[-1].index + 1):
            size += flow_control_bytes([entry])
            if size > BATCH_BYTES:
                break
            batch.append(entry)
        return batch

    def _entry(self, index: int) -> FeedEntry:
        if index not in self._entries:
            raise FeedGap(f"This replica has only the entries after index {self._base.index}.")
        return self._entries[index]
