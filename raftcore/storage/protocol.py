"""The interfaces that a log store must implement.

The core only reads the log, through `LogReader`. The driver writes it through `LogStore`, whose
docstring describes the threading rules.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from raftcore.types import Entry, HardState, SnapshotMeta


class LogReader(Protocol):
    """Read access to the stored log."""

    @property
    def snapshot(self) -> SnapshotMeta | None:
        """The metadata last passed to `compact` or `reset`, or None if neither was ever called.

        The log may still hold entries that the snapshot covers, so `first_index - 1 <=
        snapshot.index <= last_index`. All three are equal if the log holds no entries.
        """

    @property
    def first_index(self) -> int:
        """The index of the oldest entry or, in an empty log, of the next one. It is 1 until the log
        is compacted or reset.
        """

    @property
    def last_index(self) -> int:
        """The index of the newest entry. In an empty log it is the snapshot's index, or 0 without a
        snapshot.
        """

    def term(self, index: int) -> int:
        """Return the term at `index`, or 0 for index 0. Raise `IndexError` outside the log."""

    def membership_indexes(self) -> Sequence[int]:
        """Return the indexes of the MEMBERSHIP entries in order, so that startup need not read the
        whole log.
        """

    def entries(self, first: int, last: int, bytes_max: int) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` inclusive that fit in `bytes_max`. At least one
        entry is always returned.
        """

    def bytes_after(self, index: int) -> int:
        """Return the approximate size of the entries after `index`, not counting compacted ones.

        The core uses this to decide when to take a snapshot. It must be cheap, and must not greatly
        underestimate the size.
        """


class LogStore(LogReader, Protocol):
    """A writable log that survives crashes.

    Only one thread at a time, the writer, may call `append`, `sync` and `reset`. Any thread may
    read at any time. Any thread may call `compact` while others read and write, but not during
    another `compact` or a `reset`: a driver finishes a `Compact` before it carries out an
    `InstallSnapshot`. Call `close` only after all other calls have returned.
    """

    @property
    def hard_state(self) -> HardState:
        """The most recently written hard state."""

    def append(self, hard_state: HardState | None, entries: Sequence[Entry]) -> None:
        """Store the hard state, if given, and the entries. Both are durable after `sync`.

        If the first entry's index is already in the log, the entries replace the log from that
        index on.
        """

    def compact(self, meta: SnapshotMeta, through: int) -> None:
        """Record `meta` as the log's snapshot, and allow the entries up to `through` to be dropped.

        `meta` must be a snapshot of this log, with `through <= meta.index <= last_index`. The store
        decides how many entries it actually drops, possibly none, but it keeps all entries after
        `through`. A crash may leave the log as it was before the call.
        """

    def reset(self, meta: SnapshotMeta) -> None:
        """Replace the whole log with a snapshot, so that the next entry has index `meta.index + 1`.

        The hard state is kept. Like `append`, the call takes effect in order and is durable after
        `sync`. A crash before then leaves either the old log or the new one, never a mixture.
        """

    def sync(self) -> None:
        """Make everything appended so far durable. After a failure, every later call raises an
        error.
        """

    def has_room(self, data_bytes: int) -> bool:
        """Return whether entries with this much data fit in the space already allocated. If not,
        the next sync takes longer.
        """

    def close(self) -> None:
        """Close the log's files. No other method may be called afterwards."""
