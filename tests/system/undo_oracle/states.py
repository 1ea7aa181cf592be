"""The rows of the site at one moment, with their unique values and references.

The schema is written out here, so that the judge cannot inherit a mistake in reading the models.
"""

from collections import Counter, defaultdict
from functools import cached_property
from typing import NamedTuple

AUTO_NOW = "modified"
NEVER_UNDONE = "session"
PATH_STEP = 4
SUBCLASSES = {"bug": "task", "article": "page"}
FILE_TABLES = {"upload", "logo"}
TREE_COLUMNS = {
    "page": {"path", "depth", "numchild"},
    "category": {"tree_id", "lft", "rgt", "depth"},
}
PRIMARY_KEYS = defaultdict(
    lambda: "id",
    team="code",
    bug="task_ptr_id",
    article="page_ptr_id",
    upload="name",
    logo="name",
    session="session_key",
)
UNIQUE = {
    "project": ["code"],
    "tag": ["code"],
    "page": ["path"],
    "task_tags": ["task_id", "tag_id"],
}
FOREIGN_KEYS = {
    "mention": {"team_id": ("team", "code")},
    "visit": {"team_id": ("team", "code")},
    "article": {"page_ptr_id": ("page", "id")},
    "restriction": {"page_id": ("page", "id")},
    "project": {
        "team_id": ("team", "code"),
        "category_id": ("category", "id"),
        "file": ("logo", "name"),
    },
    "task": {
        "project_id": ("project", "code"),
        "team_id": ("team", "code"),
        "blocker_id": ("task", "id"),
    },
    "bug": {"task_ptr_id": ("task", "id")},
    "task_tags": {"task_id": ("task", "id"), "tag_id": ("tag", "id")},
    "document": {"task_id": ("task", "id"), "file": ("upload", "name")},
}
GENERIC = ("content_type_id", "object_id")
PATH = ("path",)
NESTING = ("tree_id", "lft", "rgt")


class RowId(NamedTuple):
    """Identifies a row even if its key changes, or passes to another row."""

    table: str
    label: str

    def __repr__(self):
        return f"{self.table}:{self.label}"


class Key(NamedTuple):
    """A value that only one row can have at a time."""

    table: str
    columns: str
    value: str


def keys_of(table, row):
    if row is None:
        return set()
    groups = [[PRIMARY_KEYS[table]], UNIQUE.get(table)]
    return {
        Key(table, " ".join(columns), " ".join(str(row[column]) for column in columns))
        for columns in filter(None, groups)
    }


def references_of(table, row):
    """Return the keys to which a row refers, by the columns of each reference."""
    if row is None:
        return {}
    references = {
        (column,): Key(*parent, str(row[column]))
        for column, parent in FOREIGN_KEYS.get(table, {}).items()
        if row[column]
    }
    if table == "note":
        parent = row["content_type_id"]
        references[GENERIC] = Key(parent, PRIMARY_KEYS[parent], row["object_id"])
    if table == "page" and len(row["path"]) > PATH_STEP:
        references[PATH] = Key("page", "path", row["path"][:-PATH_STEP])
    return references


def changed_columns(old, new):
    if old is None or new is None:
        return set(old or new or ())
    return {column for column in old if old[column] != new[column]}


class State(dict):
    """Maps each `RowId` to the row's values. A state is never modified."""

    @classmethod
    def parse(cls, rows):
        return cls({RowId(table, label): row for table, label, row in rows})

    def replace(self, rows):
        """Return a state with these rows, in which None stands for a missing row."""
        return State({row_id: row for row_id, row in (self | rows).items() if row is not None})

    def differences(self, other):
        return sorted(
            row_id for row_id in self.keys() | other.keys() if self.get(row_id) != other.get(row_id)
        )

    def table(self, name):
        return {row_id: row for row_id, row in self.items() if row_id.table == name}

    @cached_property
    def holders(self):
        """The rows that have each key. Only a hypothetical state can have several."""
        holders = defaultdict(list)
        for row_id, row in self.items():
            for key in keys_of(row_id.table, row):
                holders[key].append(row_id)
        return dict(holders)

    @cached_property
    def parents(self):
        """The parent of each reference, by its row and columns. None if the reference dangles."""
        parents = {
            (row_id, columns): self.holders.get(key, [None])[0]
            for row_id, row in self.items()
            for columns, key in references_of(row_id.table, row).items()
        }
        for row_id in self.table("category"):
            if ancestors := self._enclosing(row_id):
                parents[row_id, NESTING] = ancestors[-1]
        return parents

    def _enclosing(self, node_id):
        node = self[node_id]
        ancestors = [
            (row["lft"], row_id)
            for row_id, row in self.table("category").items()
            if row["tree_id"] == node["tree_id"] and row["lft"] < node["lft"] < row["rgt"]
        ]
        return [row_id for _, row_id in sorted(ancestors)]

    def tree_parent(self, row_id):
        return self.parents.get((row_id, PATH if row_id.table == "page" else NESTING))

    def broken_nodes(self):
        return [*self._broken_pages(), *self._broken_categories()]

    def _broken_pages(self):
        pages = self.table("page")
        children = Counter(map(self.tree_parent, pages))
        for row_id, row in pages.items():
            depth = len(row["path"]) // PATH_STEP
            is_orphan = depth > 1 and self.tree_parent(row_id) is None
            if is_orphan or (row["depth"], row["numchild"]) != (depth, children[row_id]):
                yield row_id

    def _broken_categories(self):
        categories = self.table("category")
        bounds = defaultdict(list)
        for row in categories.values():
            bounds[row["tree_id"]] += [row["lft"], row["rgt"]]
        for row_id, row in categories.items():
            numbers = sorted(bounds[row["tree_id"]])
            ancestors = [self[ancestor] for ancestor in self._enclosing(row_id)]
            if (
                numbers != list(range(1, len(numbers) + 1))
                or row["depth"] != len(ancestors) + 1
                or (row["depth"] == 1) != (row["lft"] == 1)
                or any(ancestor["rgt"] < row["rgt"] for ancestor in ancestors)
            ):
                yield row_id

    def without_generated_keys(self):
        """Return the rows as texts, with labels and ranks in place of keys and tree positions."""
        return sorted(
            f"{row_id.table} {self._portable(row_id)}"
            for row_id in self
            if row_id.table != NEVER_UNDONE
        )

    def _portable(self, row_id):
        row = dict(self[row_id])
        for columns, key in references_of(row_id.table, row).items():
            natural_key = "" if key.columns in {"id", "path"} else key.value
            row[columns[-1]] = (self.parents[row_id, columns], natural_key)
        if row_id.table in TREE_COLUMNS:
            row["position"] = (self.tree_parent(row_id), self._siblings(row_id).index(row_id))
        return {column: row[column] for column in row if column not in {"id", *PATH, *NESTING}}

    def _siblings(self, node_id):
        parent = self.tree_parent(node_id)
        order = PATH if node_id.table == "page" else NESTING
        return sorted(
            (row_id for row_id in self.table(node_id.table) if self.tree_parent(row_id) == parent),
            key=lambda row_id: [self[row_id][column] for column in order],
        )
