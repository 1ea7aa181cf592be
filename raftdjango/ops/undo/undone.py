"""Decides which writes no longer count, because an undo has taken them back.

An undo records the origins that it undoes, but it may have skipped rows, or covered only some of an
origin's commits. The decision is therefore made for each row: the undo's writes cancel the latest
writes of those origins if together they leave the row as it was. The undo of an undo is considered
first, so an undo that has been undone cancels nothing.

An undo leaves no trace in a database in which the change's writes had no net effect. The undos of
the other databases therefore count too.
"""

from __future__ import annotations

from collections import defaultdict
from itertools import groupby
from typing import TYPE_CHECKING

from raftdjango.ops.missing_rows.trees import find_trees
from raftdjango.ops.undo.commits import Undo
from raftdjango.ops.undo.writes import Kind, is_same

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable, Mapping, Sequence

    from raftdjango.ops.history.changes import ChangeId
    from raftdjango.ops.history.collecting import Undo as ListedUndo
    from raftdjango.ops.undo.journal import Journal
    from raftdjango.ops.undo.rows import Key, Values
    from raftdjango.ops.undo.writes import Write


class EffectiveWrites:
    """Filters the histories of a journal's rows. It is valid until the journal advances."""

    def __init__(
        self,
        journal: Journal,
        auto_now: Mapping[str, Collection[str]],
        other_undos: Mapping[bytes, ListedUndo],
    ) -> None:
        self.journal = journal
        self.auto_now = auto_now
        self.trees = find_trees()
        self._undos_by_origin: dict[bytes, list[Undo]] = defaultdict(list)
        self._undone_origins: set[bytes] = set()
        self._ranks = _rank(_merge_undos(journal, other_undos))
        for undo in self._ranks:
            for origin_id in (undo.origin_id, *undo.undoes):
                self._undos_by_origin[origin_id].append(undo)
            if undo.origin_id not in self._undone_origins:
                self._undone_origins.update(undo.undoes)

    def counters(self, table: str) -> Collection[str]:
        """Return the columns from which an undo subtracts what the change has added."""
        return self.trees[table].counters if table in self.trees else ()

    def of_row(self, table: str, key: Key, since: int = 0) -> list[Write]:
        """Return the writes to a row that count, from a commit onward."""
        return self.filter(table, self.journal.logs[table].history(key), since)

    def last_writer(self, table: str, key: Key, columns: Collection[str]) -> ChangeId | None:
        """Return the last other change that has altered any of a row's columns, if known."""
        if self.journal.watching(table, columns):
            for write in reversed(self.of_row(table, key)):
                if not write.is_own and not write.new.keys().isdisjoint(columns):
                    return self.journal.change_id(write.commit)
        return None

    def is_unchanged(self, table: str, key: Key, columns: Collection[str], since: int) -> bool:
        """Return whether it is known that only the change has written `columns` since a commit."""
        if not columns or not self.journal.watching(table, columns):
            return False
        writes = self.of_row(table, key, since)
        return all(write.is_own or write.new.keys().isdisjoint(columns) for write in writes)

    def counts(self, table: str, write: Write, since: int) -> bool:
        """Return whether a write counts, when seen from a commit that is not later than it."""
        is_suspect = self.journal.commit(write.commit).origin_id in self._undos_by_origin
        return not is_suspect or write in self.of_row(table, write.key, since)

    def filter(self, table: str, history: Sequence[Write], since: int = 0) -> list[Write]:
        """Return the writes that count among a row's whole history, from a commit onward.

        The undo of someone else's write before `since` counts, because it changes the row from what
        it was at that commit.
        """
        cancelled: set[int] = set()
        for group in self._cancelled_groups(table, history) if self._undos_by_origin else ():
            if group[0].commit >= since or any(write.is_own for write in group):
                cancelled.update(write.step for write in group)
        return [write for write in history if write.commit >= since and write.step not in cancelled]

    def _cancelled_groups(self, table: str, history: Sequence[Write]) -> Iterable[list[Write]]:
        origins = {write.step: self.journal.commit(write.commit).origin_id for write in history}
        for undo in self._undos_concerning(origins.values()):
            writes = [write for write in history if origins.get(write.step) == undo.origin_id]
            # Even a complete undo does not write a row that the change left as it was.
            if not writes and (undo.is_partial or undo.origin_id in self._undone_origins):
                continue
            candidates = _candidates(undo, history, origins)
            auto_now = self.auto_now.get(table, ())
            if undone := _find_undone(candidates, writes, undo, auto_now, self.counters(table)):
                for write in undone + writes:
                    del origins[write.step]
                yield undone + writes

    def _undos_concerning(self, origin_ids: Iterable[bytes]) -> list[Undo]:
        undos = {undo for key in set(origin_ids) for undo in self._undos_by_origin.get(key, ())}
        return sorted(undos, key=self._ranks.__getitem__)


def _candidates(undo: Undo, history: Sequence[Write], origins: Mapping[int, bytes]) -> list[Write]:
    """Return the writes that an undo may have taken back. `origins` is keyed by step."""
    return [
        write
        for write in history
        if origins.get(write.step) in undo.undoes and write.commit < undo.first_commit
    ]


def _merge_undos(journal: Journal, others: Mapping[bytes, ListedUndo]) -> list[Undo]:
    """Return the journal's undos in log order, and place the others among them by their time."""
    undos = dict(journal.undos)
    for origin_id, other in others.items():
        position = journal.first_commit_since(other.time_ms)
        undo = Undo(origin_id, position, other.origin.undoes, other.is_partial)
        undos.setdefault(origin_id, undo)
    return sorted(undos.values(), key=lambda undo: undo.first_commit)


def _rank(undos: Sequence[Undo]) -> dict[Undo, int]:
    """Number the undos in log order, but put each of them after the undos that undo it."""
    undoers = defaultdict(list)
    for undo in undos:
        for origin_id in undo.undoes:
            undoers[origin_id].append(undo)
    ranks: dict[Undo, int] = {}

    def visit(undo: Undo) -> None:
        if undo not in ranks:
            for later in undoers[undo.origin_id]:
                visit(later)
            ranks[undo] = len(ranks)

    for undo in undos:
        visit(undo)
    return ranks


def _find_undone(
    candidates: list[Write],
    writes: list[Write],
    undo: Undo,
    auto_now: Collection[str],
    counters: Collection[str],
) -> list[Write]:
    """Return the latest candidates that the undo's `writes` have taken back.

    These are as many as possible, or as few as possible if the undo was partial.
    """
    history = candidates + writes
    before: Values = {}
    after: Values = {}
    start = len(candidates)
    position = len(history)
    for _, commit in groupby(reversed(history), lambda write: write.commit):
        for write in commit:
            before.update(write.old | _counts_without(write, before, counters))
            after = write.new | after
            position -= 1
        existed = history[position].kind is not Kind.INSERT
        is_as_before = existed == (history[-1].kind is not Kind.DELETE) and (
            not existed
            or all(is_same(before[name], after[name]) for name in before.keys() - auto_now)
        )
        if position < len(candidates) and is_as_before:
            start = position
            if undo.is_partial:
                break
    return candidates[start:]


def _counts_without(write: Write, values: Values, counters: Collection[str]) -> Values:
    """Subtract what a write has added to the counters, which others may have changed since."""
    return {
        name: values[name] - write.new[name] + write.old[name]
        for name in counters
        if name in values and name in write.old and name in write.new
    }
