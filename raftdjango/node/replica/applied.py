"""The applied entries that a source can give: a member's log, or the last ones of a replica."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Protocol

from raftcore.storage.errors import StorageError
from raftdjango.entries.feed import FeedEntry
from raftdjango.node.archiving.applied import FeedGap, feed_entry, read_log, term_and_time
from raftdjango.node.limits import LOG_KEPT_BYTES
from raftdjango.node.link.batches import ITEM_BYTES
from raftdjango.node.raft.stuck.decision import rejections_in
from raftdjango.node.tasks import offload
from raftdjango.wire.replica_pb2 import Entries, Position

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

    from raftdjango.applier import Applied
    from raftdjango.node.raft.state import GroupState

BATCH_BYTES = 256 * 1024
"""A source sends so many bytes of entries in one frame, or else a single entry."""
TAIL_BYTES = 8 * 1024 * 1024
"""What a replica keeps of its last entries, for replicas that lose their source and come to it."""
VERDICTS_MAX = 16384
"""A member that has replicas keeps so many verdicts. It gives older entries without theirs."""


def size_of(entries: Iterable[FeedEntry]) -> int:
    """Return the size by which both ends of a stream count these entries."""
    return sum(ITEM_BYTES + len(each.command or b"") for each in entries)


def position_of(entry: FeedEntry) -> Position:
    """Return an entry's place in the cluster's history."""
    return Position(index=entry.index, term=entry.term, cluster_ms=entry.cluster_ms)


def encode_entries(message: Entries, entries: Sequence[FeedEntry]) -> None:
    """Add entries to a message."""
    for each in entries:
        message.entries.add(
            term=each.term,
            cluster_ms=each.cluster_ms,
            command=each.command,
            apply_result=each.apply_result,
            rejection=each.rejection,
        )


def decode_entries(message: Entries) -> list[FeedEntry]:
    """Return the entries of a message. They have no time of day."""
    return [
        FeedEntry(
            index,
            each.term,
            each.cluster_ms,
            0,
            each.command if each.HasField("command") else None,
            each.apply_result,
            each.rejection,
        )
        for index, each in enumerate(message.entries, message.after.index + 1)
    ]


class AppliedEntries(Protocol):
    """What a source reads. It is used on the event loop."""

    @property
    def last_index(self) -> int:
        """The last entry that this node has applied."""

    async def begin_after(self, index: int) -> Position:
        """Return the position of an applied entry, or raise `FeedGap` if later ones are gone."""

    def read(self, after: int) -> list[FeedEntry]:
        """Return a batch of the entries after an index, at least one, or raise `FeedGap`."""


class LogEntries:
    """A member's applied entries. It does not keep its log for replicas."""

    def __init__(self, state: GroupState) -> None:
        self._state, self._log = state, state.opened.store
        self._verdicts: OrderedDict[int, bytes] = OrderedDict()
        self._rejected_earlier: dict[int, str] = {}
        self._searched_after = state.applied_index
        """Every rejection of a later entry is known."""

    @property
    def last_index(self) -> int:
        return self._state.applied_index

    def note(self, applied: Iterable[Applied]) -> None:
        """Remember the verdicts of entries that were applied just now."""
        self._verdicts.update((each.index, each.recorded) for each in applied)
        while len(self._verdicts) > VERDICTS_MAX:
            self._verdicts.popitem(last=False)

    async def begin_after(self, index: int) -> Position:
        term, cluster_ms = term_and_time(self._log, index)
        if index < self._searched_after:
            try:
                # A copy of the database may have taken this node past a rejected entry.
                self._rejected_earlier |= await offload(rejections_in, self._log, index)
            except (IndexError, StorageError, OSError) as error:
                raise FeedGap(f"its log cannot give entry {index} ({error})") from error
            self._searched_after = min(index, self._searched_after)
        return Position(index=index, term=term, cluster_ms=cluster_ms)

    def read(self, after: int) -> list[FeedEntry]:
        rejected = {**self._rejected_earlier, **self._state.opened.rejections.rejected}
        return [
            feed_entry(each, 0, self._verdicts.get(each.index, b""), rejected.get(each.index, ""))
            for each in read_log(self._log, after, self.last_index, BATCH_BYTES)
        ]


class Tail:
    """The entries that a replica has applied last. They are in memory only."""

    def __init__(self) -> None:
        self._base = Position()
        """The entry before the first one."""
        self._entries: dict[int, FeedEntry] = {}
        self._bytes = 0

    @property
    def first_index(self) -> int:
        """The first entry that this has, or the next one to come."""
        return self._base.index + 1

    @property
    def last_index(self) -> int:
        return self._base.index + len(self._entries)

    def reset(self, base: Position) -> None:
        """Forget all entries. The next one follows `base`."""
        self._base, self._entries, self._bytes = base, {}, 0

    def extend(self, entries: Sequence[FeedEntry], needed_after: int) -> None:
        """Add the next entries, and drop old ones. Some replica lacks all after `needed_after`."""
        self._entries.update((each.index, each) for each in entries)
        self._bytes += size_of(entries)
        while self._bytes > (TAIL_BYTES if self._base.index < needed_after else LOG_KEPT_BYTES):
            first = self._entries.pop(self._base.index + 1)
            self._base, self._bytes = position_of(first), self._bytes - size_of([first])

    async def begin_after(self, index: int) -> Position:
        return self._base if index == self._base.index else position_of(self._entry(index))

    def read(self, after: int) -> list[FeedEntry]:
        batch = [self._entry(after + 1)]
        size = size_of(batch)
        while entry := self._entries.get(batch[-1].index + 1):
            if (size := size + size_of([entry])) > BATCH_BYTES:
                break
            batch.append(entry)
        return batch

    def _entry(self, index: int) -> FeedEntry:
        if index not in self._entries:
            raise FeedGap(f"it keeps only the entries after {self._base.index}")
        return self._entries[index]
