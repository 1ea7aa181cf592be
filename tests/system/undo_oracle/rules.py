"""Works out what the rules allow an undo to do, from the rows before and after each step.

Each row that the change wrote either stays as it is or is undone completely. The rules decide for
most rows, but they leave some room. For example, the log records the columns that a transaction
named, but not in which rows. So there are three kinds of rows:

* A *blocked* row must stay, because undoing it would lose a later write.
* A *doubtful* row may stay. Whether it can be undone is decided by checking the references.
* Every other row must be undone.
"""

from collections import defaultdict
from functools import cached_property
from itertools import permutations

from tests.system.undo_oracle.states import (
    AUTO_NOW,
    FILE_TABLES,
    SUBCLASSES,
    changed_columns,
    keys_of,
    references_of,
)

COUNTER = "numchild"
"""The column from which an undo subtracts what the change has added."""


class Effect:
    """The net effect of a change on one row, and the later writes to that row."""

    def __init__(self, row_id, own_writes, other_writes, now):
        self.id = row_id
        self.writes = [write for write in own_writes if row_id in write.changed]
        self.later = [write for write in other_writes if write.second > self.writes[0].second]
        self.first = self.writes[0].before.get(row_id)
        self.last = self.writes[-1].after.get(row_id)
        self.now = now.get(row_id)
        self.since = {}
        """The first write to each column that the change has updated."""
        latest = {}
        for write in self.writes:
            if row_id in write.before and row_id in write.after:
                for column in write.changed[row_id]:
                    self.since.setdefault(column, write)
                    latest[column] = write.after[row_id][column]
        earlier = {column: write.before[row_id][column] for column, write in self.since.items()}
        self.earlier = {
            column: value for column, value in earlier.items() if value != latest[column]
        }
        """The earlier values of the columns that the change has altered."""
        self._added_children = latest.get(COUNTER, 0) - earlier.get(COUNTER, 0)
        self.is_inserted = self.first is None
        self.is_deleted = self.last is None

    @cached_property
    def undone(self):
        """The row after its undo, or None if it would not exist."""
        if self.is_inserted:
            return None
        row = self.writes[-1].before[self.id] if self.is_deleted else self.now
        if row is None:
            return None
        earlier = dict(self.earlier)
        if self.has_later_time:
            earlier.pop(AUTO_NOW, None)
        if COUNTER in earlier and not self.is_deleted:
            earlier[COUNTER] = row[COUNTER] - self._added_children
        return row | earlier

    @cached_property
    def has_later_time(self):
        return any(AUTO_NOW in write.changed.get(self.id, ()) for write in self.later)

    def is_undone_in(self, state):
        differences = changed_columns(self.undone, state.get(self.id))
        if differences == {AUTO_NOW} and self.has_later_time:
            # The change has replaced another request's time, which may return.
            times = {write.after.get(self.id, {}).get(AUTO_NOW) for write in self.later}
            is_last = not any(
                AUTO_NOW in write.changed.get(self.id, ()) and write.second > self.writes[-1].second
                for write in self.later
            )
            return is_last and state[self.id][AUTO_NOW] in {*times, self.first[AUTO_NOW]}
        return not differences

    @property
    def matters(self):
        """Whether there is more to take back than an `auto_now` time."""
        return bool(changed_columns(self.now, self.undone) - {AUTO_NOW})

    @cached_property
    def is_blocked(self):
        if self.is_inserted:
            return self.now is not None and any(write.altered(self.id) for write in self.later)
        if self.now is None and not self.is_deleted:
            return False
        return any(map(self._overrides, self.later))

    def _overrides(self, write):
        columns = {
            column
            for column in self.earlier.keys() - {AUTO_NOW}
            if self.since[column].second < write.second
        }
        if write.second > self.writes[-1].second and not self.is_deleted:
            columns.discard(COUNTER)
        named = write.altered(self.id) | write.assigned.get(self.id, set())
        return bool(columns & named or (columns and write.confirms(self.id)))

    @cached_property
    def is_doubtful(self):
        later = [write for write in self.later if self.id in write.rows]
        if self.is_inserted:
            return any(
                write.touches.get(self.id) != {"read"} or self.id in write.changed
                for write in later
            )
        # The log identifies a row by its primary key, so a new key makes it another row.
        if later and any(write.changes_primary_key(self.id) for write in (*self.writes, *later)):
            return True
        is_gone = self.now is None and not self.is_deleted
        columns = self.since.keys() - {AUTO_NOW}
        return is_gone or any(columns & write.may_have_named(self.id) for write in later)

    @cached_property
    def images(self):
        images = [image for write in self.writes for image in write.images(self.id)]
        return [image for image in (*images, self.now, self.undone) if image]

    @cached_property
    def keys(self):
        return set().union(*(keys_of(self.id.table, image) for image in self.images))

    @cached_property
    def references(self):
        return {
            key for image in self.images for key in references_of(self.id.table, image).values()
        }

    @property
    def is_structural(self):
        return any(write.is_structural(self.id) for write in self.writes)

    @property
    def moves_keys(self):
        return keys_of(self.id.table, self.first) != keys_of(self.id.table, self.last)

    @property
    def gives_up_keys(self):
        return bool(keys_of(self.id.table, self.now) - keys_of(self.id.table, self.undone))


class Expectation:
    """What the rules say about undoing one request, when the site has the rows `now`.

    `writes` must not include the requests that have been undone.
    """

    def __init__(self, request, writes, now):
        self.now = now
        self.own = [write for write in writes if write.request == request]
        self.start = self.own[0].before
        self.later = [
            write
            for write in writes
            if write.request != request and write.second > self.own[0].second
        ]
        row_ids = sorted({row_id for write in self.own for row_id in write.changed})
        self.effects = {row_id: Effect(row_id, self.own, self.later, now) for row_id in row_ids}

    @cached_property
    def is_independent(self):
        """Whether the later requests have touched none of the change's rows or their parents."""
        own = set().union(*(write.touched | write.referenced for write in self.own))
        moved_keys = set().union(*(write.moved_keys for write in self.own))
        return not any(own & write.touched or moved_keys & write.referenced for write in self.later)

    def wrong_references(self, result):
        """Yield each reference in `result` that has the wrong parent, with the allowed parents."""
        for link in sorted(result.parents.keys() | self.now.parents.keys()):
            if link[0] in result:
                allowed = self._allowed_parents(link, result)
                if allowed and result.parents.get(link) not in allowed:
                    yield link, allowed

    def _allowed_parents(self, link, result):
        """Return the rows that a reference may lead to. An empty set allows any row, or none."""
        row_id, columns = link

        def parents_in(states):
            return [
                state.parents.get(link)
                for state in states
                if row_id in state
                and all(state[row_id][column] == result[row_id][column] for column in columns)
            ]

        parents = parents_in([self.now])
        if parents:  # The row keeps its parent, unless the change has given it that parent.
            parents += parents_in([self.start])
        elif row_id in self.effects:
            parents = parents_in(
                [self.start, *(write.before for write in self.effects[row_id].writes)]
            )
        if parents and parents[0] is None:  # The reference is empty, or has no parent to keep.
            return set()
        has_dangled = link in self.start.parents and self.start.parents[link] is None
        return set(parents) if has_dangled else set(parents) - {None}

    @cached_property
    def doubtful(self):
        """The rows that may stay, including the blocked ones."""
        doubtful = {
            row_id for row_id, row in self.effects.items() if row.is_blocked or row.is_doubtful
        }
        doubtful |= self._obstructed() & self.effects.keys()
        dependents = defaultdict(set)
        for first, second in permutations(self.effects.values(), 2):
            if _may_depend_on(first, second):
                dependents[second.id].add(first.id)
        pending = list(doubtful)
        while pending:
            found = dependents[pending.pop()] - doubtful
            doubtful |= found
            pending += found
        return doubtful

    def _obstructed(self):
        """Return the rows that would break a constraint, a reference or a tree if all returned."""
        full = self.now.replace({row_id: effect.undone for row_id, effect in self.effects.items()})
        rows = {
            row_id for holders in full.holders.values() if len(holders) > 1 for row_id in holders
        }
        for link, allowed in self.wrong_references(full):
            rows |= {link[0], full.parents.get(link), *allowed}
        moved_keys = set().union(*(write.moved_keys for write in self.later))
        trees = set().union(*(write.renumbered_trees for write in self.later))
        for row_id, effect in self.effects.items():
            returning = {*references_of(row_id.table, effect.undone).items()}
            returning -= {*references_of(row_id.table, effect.now).items()}
            if moved_keys & {key for _, key in returning}:
                rows.add(row_id)
            if effect.is_structural and (
                any(node.table == row_id.table for node in full.broken_nodes())
                or any(image.get("tree_id") in trees for image in effect.images)
            ):
                rows.add(row_id)
        rows |= self._adopting(full, moved_keys)
        return rows

    def _adopting(self, full, moved_keys):
        """Return the rows involved where a reference to a reused key would get another parent."""
        return {
            row_id
            for link, parent in full.parents.items()
            if parent != self.now.parents.get(link, parent)
            and references_of(link[0].table, full[link[0]]).get(link[1]) in moved_keys
            for row_id in (link[0], parent, self.now.parents[link])
        }


def _may_depend_on(row, other):
    """Return whether a conflict on `other` may keep `row` from being undone."""
    is_same_table = row.id.table == other.id.table
    if row.keys & other.keys or (is_same_table and row.is_structural and other.is_structural):
        return True
    if row.id.label == other.id.label and SUBCLASSES.keys() & {row.id.table, other.id.table}:
        return True
    if row.references & other.keys and other.moves_keys:
        return True
    is_bound = row.gives_up_keys or row.id.table in FILE_TABLES
    return is_bound and bool(other.references & row.keys)
