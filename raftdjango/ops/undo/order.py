"""Decides in which order an undo writes to several databases, since it may be killed between two.

A parent returns before its children, and goes after them. If two databases need both, the first
rule wins, because a repeated undo would remove the dangling children anyway. Files are the common
case of that, since an edit replaces one upload with another. They get two transactions instead.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.undo.rows import Action, Counts
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.rows import Key, Step


class Stage(NamedTuple):
    """The writes to one database that are committed together if they fit."""

    alias: str
    postponed_files: frozenset[Key] = frozenset()
    """The files that a later stage removes."""

    def includes(self, step: Step) -> bool:
        """Return whether a step of the stage's database belongs to this stage."""
        row = step.row.id
        return row.table != FILE_TABLE or row.key not in self.postponed_files


def order_stages(plan: UndoPlan) -> list[Stage]:
    """Return the stages in the order in which to write them."""
    aliases = _order_aliases(plan)
    stages = []
    final_stages = []
    for alias in aliases:
        postponed = frozenset() if alias == aliases[-1] else _removed_files(plan, alias)
        stages.append(Stage(alias, postponed))
        if postponed:
            final_stages.append(Stage(alias))
    return stages + final_stages


def _order_aliases(plan: UndoPlan) -> list[str]:
    # For each database, the databases whose parents must return first, and the databases whose
    # references should go first.
    needs: dict[str, set[str]] = {alias: set() for alias in plan.aliases}
    waits: dict[str, set[str]] = {alias: set() for alias in plan.aliases}
    for child_alias, parent_alias, link in plan.references:
        child = plan.counts.get((child_alias, link.child), Counts())
        parent = plan.counts.get((parent_alias, link.parent), Counts())
        if child_alias == parent_alias or not child.writes:
            continue
        if parent.restore or parent.revert:
            needs[child_alias].add(parent_alias)
        if parent.remove:
            waits[parent_alias].add(child_alias)
    remaining = list(plan.aliases)
    ordered = []
    while remaining:
        alias = min(
            remaining,
            key=lambda alias: [
                len(other[alias].intersection(remaining)) for other in (needs, waits)
            ],
        )
        remaining.remove(alias)
        ordered.append(alias)
    return ordered


def _removed_files(plan: UndoPlan, alias: str) -> frozenset[Key]:
    """Return the files that the undo removes without restoring another file with the same name."""
    removed: set[Key] = set()
    restored: set[Key] = set()
    for row in plan.rows(FILE_TABLE):
        if row.id.alias == alias and not row.conflict:
            (removed if row.action is Action.REMOVE else restored).add(row.id.key)
    return frozenset(removed - restored)
