"""Decides from the history of one row what takes the change back, and whether that is safe.

An undo must never build a row that nobody wrote. If a change turns 10 euros into 1,600 yen, and an
editor then saves 1,700, reverting only the currency would give 1,700 euros. The columns that the
change altered therefore return together or not at all.

A later write may also adopt a value without changing it. That is assumed if the write named the
column but not all columns, or if it saved the row without changing anything.

The number of a tree node's children is an exception, because nobody chooses it. The undo subtracts
what the change has added, or else any new page would prevent the return of a deleted sibling.
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.formats.entries.origins import ALL_COLUMNS
from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.undo.rows import Action, Reason
from raftdjango.ops.undo.writes import Kind, is_same

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Sequence

    from raftdjango.ops.undo.rows import Values
    from raftdjango.ops.undo.writes import Write


class Obstacle(NamedTuple):
    """The later write that prevents a row from being taken back."""

    reason: Reason
    commit: int | None
    columns: tuple[str, ...] = ()


class Effect(NamedTuple):
    """What a change has done to a row. `before` and `after` are as in `Row`."""

    action: Action
    before: Values | None
    after: Values | None
    own: list[Write]
    obstacle: Obstacle | None


class RowRules(NamedTuple):
    """Applies the rules to the rows of one table."""

    key_names: tuple[str, ...]
    auto_now: Collection[str]
    counters: Collection[str]
    named_in: Callable[[int], Collection[str]]
    """Returns the case-folded columns of this table that a commit has set by name."""

    def net_effect(self, history: Sequence[Write], now: Values | None) -> Effect | None:
        """Return None if nothing is left to undo. `history` must omit the undone writes."""
        writes = _skip_vanished_rows(history)
        own = [write for write in writes if _is_own_change(write)]
        if not own:
            return None
        others = [write for write in writes if not write.is_own]
        before: Values = {}
        after: Values = {}
        for write in own:
            before = write.old | before
            after.update(write.new)
        if own[0].kind is Kind.INSERT:
            if own[-1].kind is Kind.DELETE:
                return None
            return Effect(Action.REMOVE, None, after, own, self._find_change(others, after))
        if own[-1].kind is Kind.DELETE:
            return Effect(Action.RESTORE, before, None, own, self._check_deleted(own, others, now))
        return self._guard_replacement(self._revert(before, after, own, others, now), others, after)

    def _guard_replacement(
        self, effect: Effect | None, others: list[Write], after: Values
    ) -> Effect | None:
        """Treat a row that took a deleted row's key as inserted: no later write may change it."""
        if (
            not effect
            or effect.obstacle
            or not any(write.kind is Kind.INSERT for write in effect.own)
        ):
            return effect
        return effect._replace(obstacle=self._find_change(others, after))

    def _check_deleted(
        self, own: list[Write], others: list[Write], now: Values | None
    ) -> Obstacle | None:
        if now is not None:
            inserts = [write.commit for write in others if write.kind is Kind.INSERT]
            return Obstacle(Reason.KEY_TAKEN, max(inserts, default=None))
        in_between = [write for write in others if write.commit < own[-1].commit]
        return self._find_obstacle(in_between, _updated_columns(own))

    def _revert(
        self,
        before: Values,
        after: Values,
        own: list[Write],
        others: list[Write],
        now: Values | None,
    ) -> Effect | None:
        altered = {name for name in before if not is_same(before[name], after[name])}
        if others and others[0].commit < own[-1].commit:
            # The change may have overwritten someone else's value with the one that it began with.
            guarded = altered | _updated_columns(own)
            counters = set()
        else:
            guarded = altered
            counters = altered.intersection(self.counters)
        obstacle = None
        if guarded.difference(self.auto_now):
            obstacle = self._find_obstacle(others, guarded - counters)
        if now and not obstacle:
            _rebase_counters(counters, before, after, now)
        columns = (guarded if obstacle else altered) - self._later_times(after, others, now)
        if not columns:
            return None
        return Effect(Action.REVERT, _pick(before, columns), _pick(after, columns), own, obstacle)

    def _later_times(self, after: Values, others: list[Write], now: Values | None) -> set[str]:
        """Return the `auto_now` columns that no longer have the change's value."""
        touched = {name for write in others for name in write.new}
        return {
            name
            for name in after
            if name in self.auto_now and not _is_unchanged(name, after, now, touched)
        }

    def _find_obstacle(self, others: list[Write], columns: Iterable[str]) -> Obstacle | None:
        """Return the latest obstacle, because later changes must be undone in reverse order."""
        for write in reversed(others):
            if write.kind is Kind.DELETE:
                return Obstacle(Reason.DELETED, write.commit)
            if write.kind is Kind.INSERT:
                return Obstacle(Reason.KEY_TAKEN, write.commit)
        guarded = sorted(set(columns).difference(self.auto_now))
        return self._find_change(others, guarded) or self._find_adoption(others, guarded)

    def _find_change(self, others: list[Write], columns: Collection[str]) -> Obstacle | None:
        for write in reversed(others):
            if write.changes_key:
                return Obstacle(Reason.CHANGED, write.commit, self.key_names)
            changed = [name for name in write.new if name in columns and name not in self.auto_now]
            if changed:
                return Obstacle(Reason.CHANGED, write.commit, tuple(changed))
        return None

    def _find_adoption(self, others: list[Write], columns: Sequence[str]) -> Obstacle | None:
        for commit, writes in groupby(reversed(others), lambda write: write.commit):
            named = self.named_in(commit)
            changed = {name for write in writes for name in write.new}.difference(self.auto_now)
            is_plain_save = not changed and (not named or ALL_COLUMNS in named)
            if adopted := [name for name in columns if is_plain_save or fold_case(name) in named]:
                return Obstacle(Reason.SAVED_AGAIN, commit, tuple(adopted))
        return None


def _rebase_counters(counters: Iterable[str], before: Values, after: Values, now: Values) -> None:
    """Add to `before` and `after` what later writes have added to the counters."""
    for name in counters:
        before[name] += now[name] - after[name]
        after[name] = now[name]


def _pick(values: Values, columns: Collection[str]) -> Values:
    return {name: value for name, value in values.items() if name in columns}


def _is_own_change(write: Write) -> bool:
    return write.is_own and bool(write.old or write.new)


def _skip_vanished_rows(history: Sequence[Write]) -> list[Write]:
    """Return the history from the change's first write to a row that matters.

    A row that the change inserted no longer matters once someone else has deleted it.
    """
    start = None
    for position, write in enumerate(history):
        if start is None:
            start = position if _is_own_change(write) else None
        elif history[start].kind is Kind.INSERT and not write.is_own:
            if write.changes_key:
                break
            if write.kind is Kind.DELETE:
                start = None
    return [] if start is None else list(history[start:])


def _updated_columns(writes: Iterable[Write]) -> set[str]:
    return {name for write in writes if write.kind is Kind.UPDATE for name in write.new}


def _is_unchanged(name: str, after: Values, now: Values | None, touched: Collection[str]) -> bool:
    return now is not None and name not in touched and is_same(now.get(name), after[name])
