"""Records the terms of this node's committed entries, including entries that have been compacted.

Raft guarantees that all members have the same history, unless a disk is rolled back to an earlier
state. After a rollback, two members can commit different entries at the same index, even with the
same term number. A leader never creates two different entries for the same index, so comparing the
index and the time at which each term began is enough to detect this divergence.
"""

from __future__ import annotations

from bisect import bisect_right
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING

from google.protobuf.message import DecodeError

from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir import layout
from raftdjango.formats.wire.peer_pb2 import History
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.durable import write_atomically

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftcore.storage.protocol import LogReader
    from raftcore.types import Entry

TERMS_MAX = 10_000
"""Maximum number of terms in a history. Older terms are discarded."""

_start_index = attrgetter("index")


def read_history(group_dir: Path, log: LogReader, applied_index: int) -> History:
    """Rebuild the history up to `applied_index` from the saved terms and the log."""
    history = History()
    saved_history = History()
    with suppress(OSError):
        saved_history = decode((group_dir / layout.TERMS).read_bytes())
    if saved_history.terms and saved_history.last_index >= log.first_index - 1:
        history.last_index = log.first_index - 1
        history.terms.extend(term for term in saved_history.terms if term.index < log.first_index)
    elif log.snapshot is not None and log.snapshot.index == log.first_index - 1:
        history.last_index = log.snapshot.index
        history.terms.add(index=log.snapshot.index, term=log.snapshot.term)
    index = log.first_index
    while index <= applied_index:
        extend(history, log.entries(index, index, 1))
        # Skip ahead to the first entry of the next term.
        index = bisect_right(range(applied_index + 1), log.term(index), lo=index, key=log.term)
    history.last_index = applied_index
    return history


def decode(encoded: bytes) -> History:
    """Decode a saved or received history. Return an empty history if the data is corrupt."""
    try:
        return History.FromString(encoded)
    except DecodeError:
        return History()


def extend(history: History, entries: Sequence[Entry]) -> None:
    """Update the history with newly committed entries."""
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
    """Write the encoded history to disk. This function blocks.

    The history must be saved before a compaction or a snapshot removes entries from the log.
    """
    write_atomically(group_dir / layout.TERMS, encoded)


def first_difference(left: History, right: History) -> int:
    """Return the first index at which two histories differ, or 0 if they agree where they overlap.

    The histories may have diverged earlier, at an index that only one of them covers.
    """
    if not left.terms or not right.terms:
        return 0
    first_index = max(left.terms[0].index, right.terms[0].index)
    last_index = min(left.last_index, right.last_index)
    term_starts = {first_index}
    for terms in (left.terms, right.terms):
        later_terms = terms[bisect_right(terms, first_index, key=_start_index) :]
        term_starts.update(map(_start_index, later_terms))
    for index in sorted(term_starts):
        if index <= last_index and _terms_differ_at(left, right, index):
            return index
    return 0


def _terms_differ_at(left: History, right: History, index: int) -> bool:
    left_term = left.terms[bisect_right(left.terms, index, key=_start_index) - 1]
    right_term = right.terms[bisect_right(right.terms, index, key=_start_index) - 1]
    if left_term.term != right_term.term:
        return True
    are_starts_known = bool(left_term.time_ms and right_term.time_ms)
    return are_starts_known and left_term != right_term


def describe_row_recovery(group: str, file: str, node: str) -> str:
    """Return instructions for recovering rows from a file that contains lost writes."""
    restore = instruction(
        "raftctl", "restore", *database_arguments(group), file, "--missing-rows", "TABLE", node=node
    )
    return (
        f"To recover the missing rows, {restore}, with the tables in place of TABLE. The command "
        "does not recover updates, deletions, or rows whose primary keys have since been reused."
    )
