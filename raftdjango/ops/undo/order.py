"""Decides in which order an undo writes to several databases, since it may be killed between two.

A parent returns before its children, and goes after them. If two databases need both, the first
rule wins, because a repeated undo would remove the dangling children anyway. Files are the common
case of that, since an edit replaces one upload with another. They get two transactions instead.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.ops.undo.rows import Action, Counts
from raftdjango.storage.tables import FILE_TABLE

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from raftdjango.ops.undo.references import Reference
    from raftdjango.ops.undo.rows import Row, RowId, Step


class Stage(NamedTuple):
    """The writes to one database that are committed together if they fit."""

    alias: str
    postponed_files: frozenset[RowId] = frozenset()
    """The files that a later stage removes."""

    def includes(self, step: Step) -> bool:
        """Return whether a step of the stage's database belongs to this stage."""
        return step.row.id not in self.postponed_files


def order_stages(
    counts: Mapping[tuple[str, str], Counts], references: Iterable[Reference], files: Iterable[Row]
) -> list[Stage]:
    """Return the stages in order, given a plan's counts, references and rows of files."""
    aliases = _order_aliases({key: item for key, item in counts.items() if item.writes}, references)
    removed = frozenset(row.id for row in files if row.action is Action.REMOVE)
    final_stages = [
        Stage(alias) for alias in aliases[:-1] if counts.get((alias, FILE_TABLE), Counts()).remove
    ]
    stages = [Stage(alias, removed) for alias in aliases[:-1]]
    return [*stages, *map(Stage, aliases[-1:]), *final_stages]


def _order_aliases(
    counts: Mapping[tuple[str, str], Counts], references: Iterable[Reference]
) -> list[str]:
    # For each database, the databases whose parents must return first, and the databases whose
    # references should go first.
    needs = defaultdict(set)
    waits = defaultdict(set)
    for child_alias, parent_alias, link in references:
        if child_alias != parent_alias and (child_alias, link.child) in counts:
            parent = counts.get((parent_alias, link.parent), Counts())
            if parent.restore + parent.revert:
                needs[child_alias].add(parent_alias)
            if parent.remove:
                waits[parent_alias].add(child_alias)
    remaining = {alias for alias, _ in counts}
    ordered = []
    while remaining:
        *_, alias = min(
            (len(needs[alias] & remaining), len(waits[alias] & remaining), alias)
            for alias in remaining
        )
        remaining.remove(alias)
        ordered.append(alias)
    return ordered
