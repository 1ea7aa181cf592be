"""Generates the requests of a seed.

Values come from small sets, so that keys are reused and columns return to earlier values. Each seed
uses only some of the models, and prefers the rows that it has used before to its own degree.
"""

import random
from itertools import count
from typing import NamedTuple

from tests.system.undo_oracle.states import SUBCLASSES, TREE_COLUMNS, RowId, State

CODES = "abcdef"
WORDS = ["red", "green", "blue"]
REQUESTS = 7
THEMES = [
    ["team", "mention", "visit", "note"],
    ["team", "project", "task"],
    ["project", "task", "bug"],
    ["task", "bug", "tag", "note"],
    ["project", "document", "task"],
    ["document"],
    ["page", "article", "restriction"],
    ["category", "project"],
]
PARENTS = {
    "mention": {"team": ["team"]},
    "visit": {"team": ["team"]},
    "note": {"subject": ["team", "task", "tag"]},
    "restriction": {"page": ["page"]},
    "project": {"team": ["team"], "category": ["category", None]},
    "task": {"project": ["project"], "team": ["team", None], "blocker": ["task", None]},
    "document": {"task": ["task"]},
}
PARENTS["bug"] = PARENTS["task"]
CHILDLESS = {"mention", "visit", "note", "restriction", "document"}
CODED = {"team", "project", "tag"}
NODES = {"page", "article", "category"}
ACTIONS = {
    "create": set(PARENTS) | CODED,
    "replace": CODED,
    "upsert": {"team", "tag"},
    "recode": CODED,
    "swap": CODED,
    "tag": {"task", "tag"},
    "upload": {"project", "document"},
    "discard": {"project", "document"},
    "add_node": NODES,
    "move_node": NODES,
}
"""The models to which each special action applies."""
COMMON_ACTIONS = ["edit", "edit", "edit", "increase", "delete", "delete"]


class Step(NamedTuple):
    """A part of a request, during which no other request runs."""

    request: int
    second: int
    is_atomic: bool
    operations: list


def operation(action, **arguments):
    return [action, arguments]


def initial_operations():
    def create(model, number, **values):
        return operation("create", model=model, label=f"{model}{number}", values=values)

    def row(model, number):
        return [model, f"{model}{number}"]

    for tree, leaf in [("page", "article"), ("category", "category")]:
        for number, parent in enumerate([None, None, 0, 0, 1, 2, 2]):
            target = None if parent is None else f"{tree}{parent}"
            model = leaf if number % 2 else tree
            yield operation("add_node", model=model, label=f"{tree}{number}", target=target)
    for number, code in enumerate(CODES[:3]):
        team = row("team", number)
        project = row("project", number)
        task = row("task", number)
        yield create("team", number, code=code)
        yield create("tag", number, code=code)
        yield create("project", number, code=code, team=team, category=row("category", 2 * number))
        yield create("task", number, project=project, team=row("team", 0))
        yield create("bug", number, project=project, blocker=task)
        yield operation("tag", label=task[1], tags=["tag0", f"tag{number}"], how="add")
        yield create("note", number, subject=[team, task, row("tag", 0)][number])
        yield create("mention", number, team=team)
        yield create("visit", number, team=team)
        yield create("restriction", number, page=row("page", 2 * number + 1))
        yield create("document", number, task=task)
    for number, name in enumerate(CODES[:2]):
        for model in ("project", "document"):
            label = f"{model}{number}"
            yield operation("upload", model=model, label=label, name=name, content=f"{label}file")


class NoRows(Exception):
    """The operation needs a row of an empty table."""


class Workload:
    def __init__(self, seed):
        self._random = random.Random(seed)
        themes = self._random.sample(THEMES, self._random.choice([1, 2, 4, 8]))
        self._models = [model for theme in themes for model in theme]
        self._repeat_chance = self._random.choice([0.0, 0.4, 0.8])
        self._numbers = count(10)
        self._used = set()
        self._state = State()

    def schedule(self):
        """Yield the request of each step. Up to three requests run at a time."""
        waiting = list(range(1, REQUESTS + 1))
        while waiting:
            size = self._random.choice([1, 1, 2, 3])
            turns = [number for number in waiting[:size] for _ in range(self._random.randint(1, 3))]
            self._random.shuffle(turns)
            yield from turns
            del waiting[:size]

    def step(self, request, second, state):
        self._state = state
        operations = self._operations()
        is_atomic = len(operations) > 1 or self._chance(0.4)
        while is_atomic and self._chance(0.4):
            operations += self._operations()
        return Step(request, second, is_atomic, operations)

    def _operations(self):
        if self._chance(0.05):
            return [operation("log_in", key=self._pick("ab"), data=self._pick(WORDS))]
        model = self._pick(self._models)
        special = [action for action, models in ACTIONS.items() if model in models]
        actions = special if self._chance(0.5) else COMMON_ACTIONS
        try:
            return getattr(self, f"_{self._pick(actions)}")(model)
        except NoRows:
            return []

    def _chance(self, probability):
        return self._random.random() < probability

    def _pick(self, choices):
        return self._random.choice(choices)

    def _new_label(self, model):
        label = f"{model}{next(self._numbers)}"
        self._used.add(label)
        return label

    def _label(self, model):
        labels = sorted(row_id.label for row_id in self._state.table(model))
        if not labels:
            raise NoRows
        used = [label for label in labels if label in self._used]
        label = self._pick(used if used and self._chance(self._repeat_chance) else labels)
        self._used.add(label)
        return label

    def _labels(self, model):
        return sorted({self._label(model) for _ in range(self._pick([1, 1, 1, 2, 4]))})

    def _free(self, table, column):
        """Return the first unused code, which has often been used before."""
        taken = {row[column] for row in self._state.table(table).values()}
        return next((code for code in CODES if code not in taken), CODES[0])

    def _parent(self, models):
        model = self._pick(models)
        return model and [model, self._label(model)]

    def _values(self, model):
        values = {"name": self._pick(WORDS), "count": self._random.randint(1, 3)}
        if model in SUBCLASSES:
            values |= {"body": self._pick(WORDS), "words": self._random.randint(1, 3)}
        return values | {name: self._parent(to) for name, to in PARENTS.get(model, {}).items()}

    def _create(self, model, code=None):
        values = self._values(model)
        if model in CODED:
            values["code"] = code or self._free(model, "code")
        how = "save" if model in SUBCLASSES else self._pick(["save", "bulk", "sql"])
        label = self._new_label(model)
        return [operation("create", model=model, label=label, values=values, how=how)]

    def _replace(self, model):
        """Delete a row and give its code to a new one, in the same transaction."""
        label = self._label(model)
        deletion = operation("delete", model=model, labels=[label], how="each")
        return [deletion, *self._create(model, self._state[RowId(model, label)]["code"])]

    def _upsert(self, model):
        labels = {code: self._new_label(model) for code in self._random.sample(CODES[:4], 2)}
        values = self._pick([{"name": self._pick(WORDS)}, {"count": 2}])
        return [operation("upsert", model=model, labels=labels, values=values)]

    def _edit(self, model):
        how = self._pick(["save", "save", "update_fields", "update", "bulk", "sql"])
        values = list(self._values(model).items())
        size = self._pick([0, 1, 1, 2] if how == "save" else [1, 1, 2])
        values = dict(self._random.sample(values, size))
        return [operation("edit", model=model, labels=self._labels(model), values=values, how=how)]

    def _increase(self, model):
        amount = self._pick([-1, 1])
        return [operation("increase", model=model, labels=self._labels(model), amount=amount)]

    def _recode(self, model):
        code = self._free(model, "code")
        return [operation("recode", model=model, label=self._label(model), code=code)]

    def _swap(self, model):
        labels = [self._label(model), self._label(model)]
        return [operation("swap", model=model, labels=labels)] if len(set(labels)) == 2 else []

    def _tag(self, model):
        how = self._pick(["add", "remove", "set"])
        return [operation("tag", label=self._label("task"), tags=self._labels("tag"), how=how)]

    def _delete(self, model):
        how = self._pick(["each", "queryset", *["sql"] * (model in CHILDLESS)])
        labels = self._labels(model)[:2]
        return [operation("delete", model=model, labels=labels, how=how)]

    def _upload(self, model):
        label = self._label(model)
        name = self._free("logo" if model == "project" else "upload", "name")
        deletes_old = self._chance(0.6)
        if deletes_old and self._chance(0.5):
            name = self._state[RowId(model, label)]["file"] or name
        arguments = {"name": name, "content": self._new_label("file"), "deletes_old": deletes_old}
        return [operation("upload", model=model, label=label, **arguments)]

    def _discard(self, model):
        label = self._label(model)
        return [operation("discard", model=model, label=label, deletes_row=self._chance(0.5))]

    def _add_node(self, model):
        target = self._label(_tree_of(model)) if self._chance(0.85) else None
        position = self._pick(["child", "child", "left", "right"])
        label = self._new_label(model)
        return [operation("add_node", model=model, label=label, target=target, position=position)]

    def _move_node(self, model):
        tree = _tree_of(model)
        arguments = {"label": self._label(tree), "target": self._label(tree)}
        position = self._pick(["first-child", "last-child", "left", "right"])
        return [operation("move_node", model=tree, position=position, **arguments)]


def _tree_of(model):
    return model if model in TREE_COLUMNS else SUBCLASSES[model]
