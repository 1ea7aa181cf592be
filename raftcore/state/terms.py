"""Maps log indexes to terms.

Terms never decrease along a log (Log Matching, paper §5.3), so millions of entries form only a few
dozen runs of equal terms. These fit in memory and are quick to search by index or by term.
"""

from __future__ import annotations

from bisect import bisect_right
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftcore.storage.protocol import LogReader


class TermRuns:
    """The log's runs of equal terms, by the index where each begins."""

    __slots__ = ("_starts", "_terms")

    def __init__(self) -> None:
        # Both lists are strictly increasing.
        self._starts: list[int] = []
        self._terms: list[int] = []

    @classmethod
    def of(cls, reader: LogReader) -> TermRuns:
        """Find the runs of a log on disk, by bisection rather than by reading it all."""
        runs = cls()
        index, last = reader.first_index, reader.last_index
        snapshot = reader.snapshot
        if snapshot is not None and snapshot.index == index - 1:
            # The consistency check for the first entry needs the snapshot's term (paper §7).
            runs.begin(snapshot.index, snapshot.term)
        while index <= last:
            term = reader.term(index)
            if term != runs.last_term:
                runs.begin(index, term)
            index = bisect_right(range(last + 1), term, lo=index + 1, key=reader.term)
        return runs

    @property
    def last_term(self) -> int:
        """The term of the last run, or 0 if there are no runs."""
        return self._terms[-1] if self._terms else 0

    def begin(self, index: int, term: int) -> None:
        """Start a run of `term` at `index`."""
        self._starts.append(index)
        self._terms.append(term)

    def truncate(self, first: int) -> None:
        """Drop the runs that start at index `first` or later."""
        while self._starts and self._starts[-1] >= first:
            self._starts.pop()
            self._terms.pop()

    def compact(self, through: int) -> None:
        """Drop the terms before index `through`, which must be in the log. The term at `through` is
        kept.
        """
        run = bisect_right(self._starts, through) - 1
        del self._starts[:run]
        del self._terms[:run]
        self._starts[0] = through

    def term(self, index: int) -> int:
        """Return the term at `index`, or 0 if `index` is before the first run."""
        if self._starts and index >= self._starts[-1]:
            return self._terms[-1]
        run = bisect_right(self._starts, index)
        return self._terms[run - 1] if run else 0

    def last_at_most(self, index: int, term: int) -> int:
        """Return the greatest index up to `index` whose term is at most `term`.

        If there is none, the result is an index before the first run.
        """
        run = bisect_right(self._terms, term)
        if run == len(self._terms):
            return index
        return min(index, self._starts[run] - 1)
