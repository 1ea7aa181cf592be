"""A source serves complete entries to its replicas, or reports a gap."""

from __future__ import annotations

import asyncio
import errno
from unittest import mock

import pytest

from raftcore.storage.memory import MemoryLog
from raftcore.types import Entry, EntryKind
from raftdjango.formats.entries import Barrier, Command, Reject, encode_command
from raftdjango.formats.entries.feed import FeedEntry
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.limits import LOG_RETAINED_BYTES_MAX
from raftdjango.node.replica.applied import RECENT_ENTRIES_BYTES_MAX, LogEntries, RecentEntries
from tests.support.node.states import member_state

MEBIBYTE = bytes(1024 * 1024)


def test_rejected_entry_is_marked_even_if_source_skipped_it_by_snapshot() -> None:
    log = MemoryLog()
    bodies = [Barrier(), Barrier(), Reject(2, "it never ends")]
    commands = [encode_command(Command(bytes([n]) * 24, 9, body)) for n, body in enumerate(bodies)]
    log.append(None, [Entry(n, 1, EntryKind.COMMAND, 1, c) for n, c in enumerate(commands, 1)])
    state = member_state(log=log)
    state.applied_index = 3
    entries = LogEntries(state)
    asyncio.run(entries.begin_after(1))
    assert [entry.rejection for entry in entries.read(1)] == ["it never ends", ""]


def test_tail_grows_for_lagging_replica_up_to_a_limit() -> None:
    tail = RecentEntries()

    def add(mebibytes: int, needed_after: int) -> None:
        first = tail.last_index + 1
        indexes = range(first, first + mebibytes)
        tail.extend([FeedEntry(index, 1, index, 0, MEBIBYTE) for index in indexes], needed_after)

    add(20, needed_after=2)
    assert tail.first_index == 3
    assert asyncio.run(tail.begin_after(2)).cluster_ms == 2
    add(LOG_RETAINED_BYTES_MAX >> 20, needed_after=2)
    with pytest.raises(FeedGap):
        tail.read(2)
    add(1, needed_after=tail.last_index)
    assert tail.last_index - tail.first_index < RECENT_ENTRIES_BYTES_MAX >> 20


def test_source_that_cannot_search_its_log_for_rejections_serves_nothing() -> None:
    log = MemoryLog()
    log.append(None, [Entry(index, 1, EntryKind.NOOP, 1, b"") for index in (1, 2)])
    state = member_state(log=log)
    state.applied_index = 2
    entries = LogEntries(state)
    error = OSError(errno.EIO, "Input/output error")
    with mock.patch("raftdjango.node.replica.applied.rejections_in", side_effect=error):
        for _ in range(2):
            with pytest.raises(FeedGap):
                asyncio.run(entries.begin_after(1))
