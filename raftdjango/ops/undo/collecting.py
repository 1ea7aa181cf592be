"""Fills a plan with the rows that a change has written to one table, and with their conflicts."""

from __future__ import annotations

from itertools import dropwhile
from math import inf
from typing import TYPE_CHECKING

from raftdjango.ops.undo.net_effect import Obstacle, RowRules
from raftdjango.ops.undo.rows import Action, Conflict, Reason, Row, RowId
from raftdjango.ops.undo.writes import Kind

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from raftdjango.ops.missing_rows.trees import Tree
    from raftdjango.ops.undo.net_effect import Effect
    from raftdjango.ops.undo.store import Store
    from raftdjango.ops.undo.undone import EffectiveWrites
    from raftdjango.ops.undo.writes import Write

CONTENT_TYPES_TABLE = "django_content_type"
"""Django creates its rows on first use, and every process caches them, so they must stay."""


def leave_unrecorded_table(store: Store, alias: str, table: str) -> None:
    """Add a conflict that stands for the unknown rows of a table."""
    row = Row(RowId(alias, table, ()), Action.REVERT, {}, {}, None)
    store.leave(store.add(row, 0, 0), Conflict(row.id, Reason.UNRECORDED, detail=table))


class Collector:
    """Collects the rows of one table."""

    def __init__(self, writes: EffectiveWrites, table: str, store: Store) -> None:
        self._writes = writes
        self._journal = writes.journal
        self._table = table
        self._log = self._journal.logs[table]
        self._store = store
        self._rules = RowRules(
            self._log.table.key_names,
            writes.auto_now.get(table, ()),
            writes.counters(table),
            lambda index: self._journal.commit(index).named.get(table, ()),
        )

    def collect(self, tick: Callable[[], None]) -> None:
        """Add the rows to the store, and call `tick` for each row that the change has written."""
        journal = self._journal
        for history in self._log.histories(of_own_rows=True):
            tick()
            key = history[0].key
            is_watched = self._table not in journal.unwatched
            now = journal.row(self._log.table, key) if is_watched else None
            effect = self._rules.net_effect(self._effective(history), now)
            if effect and not self._is_moot(effect, is_gone=is_watched and now is None):
                row_id = RowId(journal.alias, self._table, key)
                self._add(Row(row_id, effect.action, effect.before, effect.after, now), effect)

    def _is_moot(self, effect: Effect, *, is_gone: bool) -> bool:
        """Return whether an inserted row needs neither a deletion nor a conflict."""
        return effect.action is Action.REMOVE and (
            self._table == CONTENT_TYPES_TABLE or (is_gone and not effect.obstacle)
        )

    def _effective(self, history: list[Write]) -> list[Write]:
        since = next(write.commit for write in history if write.is_own)
        return self._writes.filter(self._table, history, since)

    def _add(self, row: Row, effect: Effect) -> None:
        own = effect.own
        step = own[0].step if row.action is Action.REMOVE else own[-1].step
        is_replaced = row.action is Action.REVERT and any(w.kind is Kind.INSERT for w in own)
        number = self._store.add(row, own[0].commit, step, is_replaced=is_replaced)
        deletion = self._follow_key_changes(number, own)
        if self._table in self._journal.migrated:
            self._store.leave(
                number, Conflict(row.id, Reason.MIGRATED, detail=self._log.table.name)
            )
        elif obstacle := effect.obstacle or deletion:
            self._leave(number, row.id, obstacle)
        elif row.action is Action.REVERT and row.now is None:  # REPLACE fires no triggers.
            self._leave(number, row.id, Obstacle(Reason.DELETED, None))

    def _leave(self, number: int, row: RowId, obstacle: Obstacle) -> None:
        later = self._journal.change_id(obstacle.commit) if obstacle.commit else None
        self._store.leave(number, Conflict(row, obstacle.reason, obstacle.columns, later=later))

    def _follow_key_changes(self, number: int, own: list[Write]) -> Obstacle | None:
        """Group a row with the row that has its new key, which must not have been deleted."""
        for write in own:
            while write.changes_key:
                is_old_key = write.kind is Kind.DELETE
                step = write.step + 1 if is_old_key else write.step
                self._store.join_group(number, self._journal.alias, step)
                if not is_old_key:
                    break
                history = self._effective(self._log.history(self._log.at_step(step).key))
                deletions = [w for w in history if w.kind is Kind.DELETE and w.step > step]
                if not deletions:
                    break
                write = deletions[0]
                if not write.is_own:
                    return Obstacle(Reason.DELETED, write.commit)
        return None

    # Trees

    def group_tree(self, tree: Tree) -> None:
        """Make the structural writes to a tree's table stand or fall together."""
        if self._table in self._journal.migrated:
            return
        member = None
        columns = (*tree.columns, "url_path") if tree.has_wagtail_urls else tree.columns
        for item in self._store.items(self._journal.alias, self._table):
            if item.alters(columns):
                self._store.join_group(item.number, self._journal.alias, self._table)
                member = member or item
        if member and (commit := self._find_later_rearrangement(tree)):
            self._leave(member.number, member.row.id, Obstacle(Reason.TREE_CHANGED, commit))

    def _find_later_rearrangement(self, tree: Tree) -> int | None:
        """Return the last later commit that the columns of the plan's rows may not reveal."""
        first_commit_by_root: dict[object, int] = {}
        commits = []
        for history in self._log.histories(of_own_rows=True):
            writes = [write for write in self._effective(history) if _is_structural(write, tree)]
            for write in dropwhile(lambda write: not write.is_own, writes):
                if write.is_own:
                    for root in self._log.kept_values(write.step, tree.root_column):
                        first = first_commit_by_root.get(root, write.commit)
                        first_commit_by_root[root] = min(first, write.commit)
                elif write.kind is Kind.DELETE and writes[0].kind is Kind.INSERT:
                    # The undo of the other rows assumes that this node is removed with them.
                    commits.append(write.commit)
        if tree.has_nested_sets:
            commits += self._renumberings(tree, first_commit_by_root)
        return max(commits, default=None)

    def _renumberings(self, tree: Tree, first_commit_by_root: dict[object, int]) -> Iterator[int]:
        since = min(first_commit_by_root.values())
        for history in self._log.histories(of_own_rows=False):
            for write in self._writes.filter(self._table, history, since):
                if not write.is_own and _is_structural(write, tree):
                    roots = self._log.kept_values(write.step, tree.root_column)
                    if any(first_commit_by_root.get(root, inf) < write.commit for root in roots):
                        yield write.commit


def _is_structural(write: Write, tree: Tree) -> bool:
    return write.kind is not Kind.UPDATE or not write.new.keys().isdisjoint(tree.columns)
