"""Checks that an undo gives no row a different parent, and finds the rows that need each other.

The checks assume that the whole plan is carried out. Where they rely on another row of the plan,
they record a relation, along which a conflict can spread later. Each row is thus checked only once.
"""

from __future__ import annotations

from collections import defaultdict
from functools import lru_cache
from typing import TYPE_CHECKING

from raftdjango.formats.sql.quoting import quote
from raftdjango.ops.history.tables import never_undone_tables
from raftdjango.ops.missing_rows.links import LinkKind, has_columns
from raftdjango.ops.undo.identity import Problem, Target, spelled
from raftdjango.ops.undo.rows import Action, Conflict, Reason, RowId
from raftdjango.ops.undo.store import Relation
from raftdjango.ops.undo.writes import PREFIX, placeholders

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.missing_rows.links import Link
    from raftdjango.ops.undo.references import Reference
    from raftdjango.ops.undo.rows import Key, Values
    from raftdjango.ops.undo.store import Item, Store
    from raftdjango.ops.undo.undone import EffectiveWrites

    Outgoing = tuple[Reference, tuple[str, ...]]
    """A reference, and its child's columns as the table spells them."""


class Dependencies:
    """Checks the references from and to the rows of a plan."""

    def __init__(
        self,
        store: Store,
        references: Sequence[Reference],
        writes_in: Callable[[str], EffectiveWrites],
    ) -> None:
        """`writes_in` returns a database's writes. It may have to replay the database first."""
        self._store = store
        self._writes_in = writes_in
        self._never_undone = never_undone_tables()
        self._outgoing: dict[tuple[str, str], list[Reference]] = defaultdict(list)
        self._incoming: dict[tuple[str, str], list[Reference]] = defaultdict(list)
        for reference in references:
            self._outgoing[reference.child_alias, reference.link.child].append(reference)
            self._incoming[reference.parent_alias, reference.link.parent].append(reference)
        self._inheritance: dict[tuple[str, str], list[Reference]] = {}
        self._targets: dict[object, Target | None] = {}
        self._find_parent = lru_cache(maxsize=4096)(self._look_up_parent)
        self.consulted: dict[str, set[str]] = defaultdict(set)
        """The tables at the other end of the checked references, by alias."""
        self.fragile: dict[str, set[str]] = defaultdict(set)
        """The tables among `consulted` in which even a new row could invalidate a check."""

    def check(self, alias: str, table: str, tick: Callable[[], None]) -> None:
        """Check the rows of one table, and call `tick` for each of them."""
        journal = self._writes_in(alias).journal
        if table in journal.unwatched or table in journal.unrecorded_tables():
            return
        outgoing = _Outgoing(journal.logs[table].table, self._outgoing[alias, table])
        for item in self._store.items(alias, table):
            tick()
            self._join_object(item, table, item.target or item.row.now or {})
            for reference, columns in outgoing.of(item.target):
                if item.alters(columns):
                    self._check_parent(item, reference, columns)
        self._check_incoming(alias, table)

    def _check_incoming(self, alias: str, table: str) -> None:
        for reference in self._incoming[alias, table]:
            if reference.link.is_enforced or reference.link.child not in self._never_undone:
                self._check_children(reference)

    def _target(self, reference: Reference) -> Target | None:
        """Return None if a reference points to a generated column, or to a table without a key."""
        _, alias, link = reference
        name = alias, link.parent, link.parent_columns
        if name not in self._targets:
            writes = self._writes_in(alias)
            table = writes.journal.tables.get(link.parent)
            columns = spelled(table, link.parent_columns) if table and table.key else ()
            scratch = f"{PREFIX}_values_{len(self._targets)}"
            target = Target(writes, link.parent, columns, self._store, scratch) if columns else None
            self._targets[name] = target
            self.consulted[alias].add(link.parent)
        return self._targets[name]

    def _join_object(self, item: Item, table: str, values: Values) -> None:
        """Group the rows that form one object through multi-table inheritance."""
        alias = item.row.id.alias
        for _, _, link in self._subclass_references(alias, table):
            columns = link.columns if link.child == table else link.parent_columns
            value = tuple(values.get(name) for name in columns)
            if None in value:
                continue
            self._store.join_group(item.number, alias, link.parent, value)
            if link.child == table:
                parent = dict(zip(link.parent_columns, value, strict=True))
                self._join_object(item, link.parent, parent)

    def _subclass_references(self, alias: str, table: str) -> list[Reference]:
        if (alias, table) not in self._inheritance:
            references = [*self._outgoing[alias, table], *self._incoming[alias, table]]
            # One link to a subclass is enough, because each of them gives the same group.
            self._inheritance[alias, table] = list(
                {
                    (item.link.parent, item.link.parent_columns): item
                    for item in references
                    if item.link.kind is LinkKind.SUBCLASS
                }.values()
            )
        return self._inheritance[alias, table]

    # Returning references

    def _check_parent(self, item: Item, reference: Reference, columns: tuple[str, ...]) -> None:
        assert item.target
        values = tuple(item.target[name] for name in columns)
        alias, table, key = item.row.id
        predates_change = _may_dangle(reference.link) and self._writes_in(alias).is_unchanged(
            table, key, columns, since=0
        )
        parent = self._find_parent(
            reference, values, item.first_commit, predates_change=predates_change
        )
        if isinstance(parent, Problem):
            conflict = Conflict(item.row.id, parent.reason, columns, *parent[1:])
            self._store.leave(item.number, conflict)
        elif parent:
            self._store.relate(parent.number, item.number, Relation.ENABLES)
            if reference.link.kind is LinkKind.FILE:
                self._store.relate(item.number, parent.number, Relation.SELECTS)
            elif parent.row.action is Action.RESTORE or parent.is_replaced:
                self._store.relate(parent.number, item.number, Relation.SELECTS)
                self._store.relate(item.number, parent.number, Relation.COMPLETES)

    def _look_up_parent(
        self, reference: Reference, values: Key, commit: int, *, predates_change: bool
    ) -> Item | Problem | None:
        child_alias, parent_alias, link = reference
        journal = self._writes_in(child_alias).journal
        pairs = zip(placeholders(values), link.child_columns, strict=True)
        row = ", ".join(f"{placeholder} AS {quote(name)}" for placeholder, name in pairs)
        sql = f"SELECT {link.child_sql('c')} FROM (SELECT {row}) AS c WHERE {link.is_set_sql('c')}"
        found = journal.copy.execute(sql, values).fetchall()
        if not found or not (target := self._target(reference)):
            return None
        since = self._translate(commit, child_alias, parent_alias)
        parent = target.find_parent(
            found[0], since, is_enforced=link.is_enforced, predates_change=predates_change
        )
        if target.has_dangling_references:
            self.fragile[parent_alias].add(link.parent)
        return parent

    def _translate(self, commit: int, source: str, target: str) -> int:
        """Return a commit's position in another database's log. Only the clock relates the two."""
        if source == target:
            return commit
        time_ms = self._writes_in(source).journal.commit(commit).time_ms
        return self._writes_in(target).journal.first_commit_since(time_ms)

    # References to the rows of the plan

    def _check_children(self, reference: Reference) -> None:
        alias, _, link = reference
        target = self._target(reference)
        if not target or not target.is_contested:
            return
        journal = self._writes_in(alias).journal
        self.consulted[alias].add(link.child)
        self.fragile[alias].add(link.child)
        table = journal.tables.get(link.child)
        if not table or not has_columns(table, link.child_columns):
            return
        columns = spelled(table, link.child_columns)
        for number, key in target.find_children(reference, journal.copy, table):
            child_id = RowId(alias, link.child, key)
            child = self._store.find(child_id)
            if child and child.row.action is not Action.RESTORE and child.alters(columns):
                self._relate_child(child, number, link.kind)
            elif not self._store.is_left(number):
                self._check_other_child(self._store.get(number), reference, child_id, columns)

    def _check_other_child(
        self, parent: Item, reference: Reference, child: RowId, columns: tuple[str, ...]
    ) -> None:
        """Record a conflict, unless the child only returns to its state before the change."""
        _, parent_alias, link = reference
        writes = self._writes_in(child.alias)
        target = self._target(reference)
        assert target
        keeps_value = parent.is_replaced and not parent.alters(link.parent_columns)
        if (_may_dangle(link) or keeps_value) and not target.passes_value_on(parent):
            since = self._translate(parent.first_commit, parent_alias, child.alias)
            if writes.is_unchanged(child.table, child.key, columns, since):
                return
        if earlier := self._earlier_parent(reference, child, columns):
            self._store.relate(earlier.number, parent.number, Relation.ENABLES)
            return
        later = writes.last_writer(child.table, child.key, columns)
        conflict = Conflict(parent.row.id, Reason.REFERENCED, link.parent_columns, child, later)
        self._store.leave(parent.number, conflict)

    def _earlier_parent(
        self, reference: Reference, child: RowId, columns: tuple[str, ...]
    ) -> Item | None:
        """Return the row of the plan that takes back a child which only the change has written.

        A change can give a child another parent and still leave its columns as they were, if it
        also passes the referenced value to that parent.
        """
        writes = self._writes_in(child.alias)
        log = writes.journal.watching(child.table, columns)
        if not (log and log.is_complete):
            return None
        history = writes.of_row(child.table, child.key)
        row = writes.journal.row(log.table, child.key)
        if not (row and history and all(write.is_own for write in history)):
            return None
        values = tuple(row[name] for name in columns)
        parent = self._find_parent(reference, values, history[0].commit, predates_change=False)
        return None if isinstance(parent, Problem) else parent

    def _relate_child(self, child: Item, parent: int, kind: LinkKind) -> None:
        """Relate a row that gives up a value to a row that stops referring to it."""
        self._store.relate(child.number, parent, Relation.ENABLES)
        if kind is LinkKind.FILE:
            self._store.relate(child.number, parent, Relation.SELECTS)
        elif child.row.action is self._store.get(parent).row.action is Action.REMOVE:
            self._store.relate(parent, child.number, Relation.HOLDS, Relation.SELECTS)


def _may_dangle(link: Link) -> bool:
    return not link.is_enforced and link.kind is not LinkKind.TREE


class _Outgoing:
    """The references from one table. A generic foreign key has one for each model of the site."""

    def __init__(self, table: TableDefinition, references: Sequence[Reference]) -> None:
        self._plain: list[Outgoing] = []
        self._generic: dict[str, dict[object, list[Outgoing]]] = {}
        for reference in references:
            if not (columns := spelled(table, reference.link.child_columns)):
                continue
            if content_type := reference.link.content_type:
                by_type = self._generic.setdefault(columns[-1], {})
                by_type.setdefault(content_type[1], []).append((reference, columns))
            else:
                self._plain.append((reference, columns))

    def of(self, row: Values | None) -> Iterator[Outgoing]:
        """Yield the references that a row may have."""
        if row:
            yield from self._plain
            for column, by_type in self._generic.items():
                yield from by_type.get(row[column], ())
