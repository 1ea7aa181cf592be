"""Describes what a step did, from the rows before and after it."""

from collections import defaultdict
from functools import cached_property

from tests.system.undo_oracle.states import (
    AUTO_NOW,
    FOREIGN_KEYS,
    NEVER_UNDONE,
    PRIMARY_KEYS,
    TREE_COLUMNS,
    RowId,
    changed_columns,
    keys_of,
    references_of,
)


class Write:
    def __init__(self, step, before, after, touches):
        self.request = step.request
        self.second = step.second
        self.before = before
        self.after = after
        self.is_plain_update = [name for name, _ in step.operations] in (["edit"], ["increase"])
        self.changed = {
            row_id: changed_columns(before.get(row_id), after.get(row_id))
            for row_id in before.differences(after)
            if row_id.table != NEVER_UNDONE
        }
        self.touches = defaultdict(set)
        """How the step has addressed each row: "save", "assign", "position" or "read"."""
        self.assigned = defaultdict(set)
        for table, label, kind, columns in touches:
            self.touches[RowId(table, label)].add(kind)
            self.assigned[RowId(table, label)].update(columns)
        self.rows = self.changed.keys() | self.touches.keys()

    def images(self, row_id):
        return [state[row_id] for state in (self.before, self.after) if row_id in state]

    def altered(self, row_id):
        return self.changed.get(row_id, set()) - {AUTO_NOW}

    def confirms(self, row_id):
        """Return whether the step has saved an object without changing any of its tables."""
        is_altered = any(
            self.altered(other) for other in self.changed if other.label == row_id.label
        )
        return self.touches.get(row_id) == {"save"} and not is_altered

    def may_have_named(self, row_id):
        """Return the columns of one of its rows that the log may show as deliberately set."""
        neighbors = [other for other in self.touches if other.table == row_id.table]
        if not self.altered(row_id) and any("save" in self.touches[other] for other in neighbors):
            return set().union(*self.images(row_id))
        columns = self.altered(row_id).union(*(self.assigned[other] for other in neighbors))
        if not self.is_plain_update:  # Django and treebeard add statements of their own.
            columns |= {*FOREIGN_KEYS.get(row_id.table, ()), *TREE_COLUMNS.get(row_id.table, ())}
        return columns

    def changes_primary_key(self, row_id):
        is_update = len(self.images(row_id)) == 2
        return is_update and PRIMARY_KEYS[row_id.table] in self.altered(row_id)

    def is_structural(self, row_id):
        return bool(self.altered(row_id) & TREE_COLUMNS.get(row_id.table, set()))

    @cached_property
    def moved_keys(self):
        """The keys that the step has taken or given up."""
        return {
            key
            for row_id in self.changed
            for key in keys_of(row_id.table, self.before.get(row_id))
            ^ keys_of(row_id.table, self.after.get(row_id))
        }

    @cached_property
    def renumbered_trees(self):
        return {
            image["tree_id"]
            for row_id in self.changed
            if row_id.table == "category" and self.is_structural(row_id)
            for image in self.images(row_id)
        }

    @cached_property
    def touched(self):
        """The rows that the step has addressed, their keys, and the sibling orders it relied on."""
        touched = {*self.rows, *self.renumbered_trees}
        for row_id in self.rows:
            touched.update(*(keys_of(row_id.table, image) for image in self.images(row_id)))
            if self.is_structural(row_id) or "position" in self.touches.get(row_id, ()):
                for state in (self.before, self.after):
                    if row_id in state:
                        touched.add(("children", row_id.table, state.tree_parent(row_id)))
        return touched

    @cached_property
    def referenced(self):
        """The keys and rows to which the step's rows refer."""
        referenced = set()
        for row_id in self.rows:
            for image in self.images(row_id):
                referenced.update(references_of(row_id.table, image).values())
            referenced |= {self.before.tree_parent(row_id), self.after.tree_parent(row_id)}
        return referenced - {None}
