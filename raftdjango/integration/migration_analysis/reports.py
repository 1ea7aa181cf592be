"""The results of the analysis, which pass between releases and machines as JSON."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal, NotRequired, TypedDict

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence

Key = tuple[str, str]
"""The app label and the name of a migration."""
Keys = list[list[str]]
"""A list of keys in JSON."""
Column = tuple[str, str]
"""The name of a table and the name of one of its columns."""
Constraint = Literal["required", "default"]
"""Whether a `NOT NULL` column needs a value in every insert, or has a default in the database."""
GapKind = Literal["missing", "null", "omitted"]
"""Whether a column is missing, rejects a field's NULL, or requires a value that no field has."""
Tables = dict[str, list[str]]
"""The names of the columns, by table."""

NAMES_MAX = 5


class MigrationProblem(Exception):
    """The migrations cannot be applied or reversed. The message gives the reason."""


class Step(TypedDict):
    """One migration to apply to one database, or to reverse in it."""

    alias: str
    app: str
    name: str
    is_backward: bool
    hazard: str | None
    """Why the running code breaks once this step is done, or None if it tolerates the step."""
    is_atomic: bool
    records: Keys
    """The rows of `django_migrations` that all exist if and only if the migration is applied."""
    drops: list[str]
    """The data that the step drops, such as "the column shop.Order.note"."""
    runs_code: NotRequired[bool]
    """Whether the step has an operation that may change any rows, such as `RunPython`."""


class Reversal(TypedDict):
    """How to carry out the backward steps."""

    release: str
    """The retained release that has the migrations."""
    commands: list[list[str]]
    """The arguments for each call of that release's manage.py."""


class DatabaseState(TypedDict):
    """The current state of one database."""

    applied: Keys
    """The rows of `django_migrations`, oldest first."""
    tables: Tables
    """The tables that exist, of those that the code to be deployed uses."""
    tables_with_rows: list[str]
    not_null: dict[str, dict[str, Constraint]]
    """The `NOT NULL` columns of those tables. They are only known for SQLite."""
    change_tasks: NotRequired[list[list[str]]]
    """The table and the task of each active `@on_change` subscription."""


class Catalog(TypedDict):
    """The migrations that a release has."""

    aliases: list[str]
    apps: list[str]
    files: Keys
    squashes: list[tuple[list[str], Keys]]
    """Each squashed migration, with the migrations that it replaces."""


class Gap(TypedDict):
    """A column that would not fit its model after `migrate`."""

    kind: GapKind
    alias: str
    app: str
    table: str
    column: str
    label: str
    is_certain: bool
    has_migration: bool
    """Whether the migrations fit the model, so that `makemigrations` would not help."""
    is_separated: bool
    """Whether a pending migration of the app changes its models and its tables separately."""


class Creations(TypedDict):
    """What the pending migrations of one database create. Columns and models are in lowercase."""

    columns: list[list[str]]
    models: list[str]
    code: list[str]
    """A text that identifies each `RunPython` and `RunSQL` operation."""
    duplicates: list[str]
    """A label for each added field whose column or table already exists."""


class PendingReport(TypedDict):
    """The analysis by the code that is to be deployed."""

    catalog: Catalog
    databases: dict[str, DatabaseState]
    tables: Tables
    """The tables that the code's models use."""
    steps: list[Step]
    creations: dict[str, Creations]
    gaps: list[Gap]


class ExtraReport(TypedDict):
    """A retained release's analysis of the applied migrations that the other code is missing."""

    steps: list[Step]
    commands: list[list[str]]
    problem: str | None
    restored: dict[str, list[list[str]]]
    """The table and the name of each column that the steps recreate, by alias."""
    tolerated: Keys
    losses: list[str]
    """The data that the steps would drop, although the other code uses it."""
    is_recreated: bool
    """Whether a pending migration would create a table or column that the steps drop."""


def to_set(keys: Iterable[Sequence[str]]) -> set[Key]:
    """Convert keys from JSON."""
    return {(app, name) for app, name in keys}


def to_json(keys: Iterable[Key]) -> Keys:
    """Convert keys to JSON."""
    return sorted(map(list, keys))


def abbreviate(names: Iterable[str]) -> str:
    """Return a list of distinct names for a message. A long list is cut short."""
    distinct = list(dict.fromkeys(names))
    text = ", ".join(distinct[:NAMES_MAX])
    return f"{text} and {len(distinct) - NAMES_MAX} more" if len(distinct) > NAMES_MAX else text


def format_keys(keys: Iterable[Sequence[str]]) -> str:
    """Return a list of migrations for a message."""
    return abbreviate(sorted(map(".".join, keys)))
