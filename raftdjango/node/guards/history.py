"""Records the terms in which this node's entries were committed, including compacted entries.

Raft gives all members the same history, unless a disk is rolled back to a snapshot. Two members can
then commit different entries at the same index, even in terms with the same number. A leader never
contradicts itself, so the index and the time at which each term began are enough to detect that.
"""

from __future__ import annotations

import shlex
from bisect import bisect_right
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.conf import raftctl
from raftdjango.data_dir import layout
from raftdjango.fileio.durable import write_atomically
from raftdjango.wire.peer_pb2 import History

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry

TERMS_MAX = 10_000


def read_history(group_dir: Path, log: LogReader, applied_index: int) -> History:
    """Return the history up to the applied index, from the saved terms and then from the log."""
    history = History()
    saved = History()
    with suppress(OSError):
        saved = decode((group_dir / layout.TERMS).read_bytes())
    if saved.terms and saved.last_index >= log.first_index - 1:
        history.last_index = log.first_index - 1
        history.terms.extend(term for term in saved.terms if term.index < log.first_index)
    elif log.snapshot is not None and log.snapshot.index == log.first_index - 1:
        history.last_index = log.snapshot.index
        history.terms.add(index=log.snapshot.index, term=log.snapshot.term)
    index = log.first_index
    while index <= applied_index:
        extend(history, log.entries(index, index, 1))
        index = bisect_right(range(applied_index + 1), log.term(index), lo=index, key=log.term)
    history.last_index = applied_index
    return history


def decode(encoded: bytes) -> History:
    """Decode a history that was saved or sent. Return an empty history if the data is corrupt."""
    try:
        return History.FromString(encoded)
    except DecodeError:
        return History()


def extend(history: History, entries: Sequence[Entry]) -> None:
    """Add the committed entries that follow the history."""
    terms = history.terms
    if not terms or entries[-1].term != terms[-1].term:
        for entry in entries:
            if not terms or entry.term != terms[-1].term:
                # If the history starts in the middle of a term, that term's start time is unknown.
                starts_term = bool(terms) or entry.index == 1
                time_ms = entry.time_ms if starts_term else 0
                terms.add(index=entry.index, term=entry.term, time_ms=time_ms)
        del terms[:-TERMS_MAX]
    history.last_index = entries[-1].index


def save_history(group_dir: Path, encoded: bytes) -> None:
    """Save the terms before a compaction or a snapshot removes their entries. This blocks."""
    write_atomically(group_dir / layout.TERMS, encoded)


def first_difference(one: History, other: History) -> int:
    """Return an index at which two histories differ, or 0 if they agree as far as both know."""
    if not one.terms or not other.terms:
        return 0
    first = max(one.terms[0].index, other.terms[0].index)
    last = min(one.last_index, other.last_index)
    begin = attrgetter("index")
    indexes = {first}
    for terms in (one.terms, other.terms):
        indexes.update(map(begin, terms[bisect_right(terms, first, key=begin) :]))
    for index in sorted(index for index in indexes if index <= last):
        mine, theirs = (h.terms[bisect_right(h.terms, index, key=begin) - 1] for h in (one, other))
        if mine.term != theirs.term or (mine.time_ms and theirs.time_ms and mine != theirs):
            return index
    return 0


def how_to_bring_back(group: str, file: str) -> str:
    """Return the advice for a file with writes that the cluster has lost."""
    return (
        "Bring the missing rows of each table back: "
        f"{raftctl('restore', group)} {shlex.quote(file)} --missing-rows TABLE. Rows that were changed "
        "or deleted, or whose keys were used again, stay as the cluster has them."
    )
