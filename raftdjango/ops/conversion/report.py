"""The effects that a move to SQLite has on a project."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from django.apps import apps

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names, objects_of
from raftdjango.ops.conversion.columns import stored_fields, value_field

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.tables import Table
    from raftdjango.ops.conversion.target import Target

NAMES_SHOWN_MAX = 8

EXACT_DIGITS = 15
"""The number of significant decimal digits that always survive in a double-precision float."""

_GENERAL = [
    "The lookups contains, startswith and endswith ignore the case of ASCII letters.",
    "iexact, icontains, Lower() and Upper() handle only ASCII letters, so 'É' does not match 'é'.",
    "Text is sorted by code point, so 'Z' comes before 'a'.",
    "The database does not enforce max_length or max_digits. Forms and full_clean() still do.",
]
_BY_VENDOR = {
    "postgresql": [
        "NULL comes first in ascending order, instead of last.",
        "distinct() does not accept field names.",
    ],
    "mysql": ["Exact lookups and unique constraints distinguish case and accents."],
}
_BY_FIELD_TYPE = {
    "DecimalField": "Sum() and F() use floating-point arithmetic for decimals: {fields}.",
    "JSONField": (
        "The JSON lookups contains and contained_by are not supported, and comparing whole "
        "objects depends on the order of their keys: {fields}."
    ),
}


@dataclass
class Report:
    """The findings about one database. Each finding consists of complete sentences."""

    errors: list[str] = field(default_factory=list)
    """Problems that prevent the copy."""
    changes: list[str] = field(default_factory=list)
    """Existing data that the copy changes or omits."""
    differences: list[str] = field(default_factory=list)
    """Ways in which the project will behave differently."""
    next_steps: list[str] = field(default_factory=list)
    """What the user must do after adopting the file."""
    row_count: int = 0

    @property
    def changes_data(self) -> bool:
        """Whether the copy changes or omits data, and therefore needs the user's consent."""
        return bool(self.changes)

    def lines(self) -> list[str]:
        """Return the report as text, with the most serious findings last."""
        lines = [
            *_section("SQLite behaves differently:", self.differences),
            *_section("After you switch:", self.next_steps),
            *_section("The copy changes or omits data:", self.changes),
            *self.error_lines(),
        ]
        if not self.errors and not self.changes:
            lines.append(f"SQLite keeps every value in {count_of(self.row_count, 'row')}.")
        return lines

    def error_lines(self) -> list[str]:
        """Return only the problems that prevent the copy."""
        return _section("The database cannot be copied until you fix these problems:", self.errors)


def _section(title: str, findings: list[str]) -> list[str]:
    if not findings:
        return []
    return [title, *(f"  * {finding}" for finding in findings)]


def count_of(count: int, noun: str) -> str:
    """Return a phrase such as "1 row" or "2,000 rows"."""
    return f"1 {noun}" if count == 1 else f"{count:,} {noun}s"


def abbreviate(names: list[str]) -> str:
    """Join the first few names, and count the rest."""
    shown = ", ".join(names[:NAMES_SHOWN_MAX])
    hidden_count = len(names) - NAMES_SHOWN_MAX
    return f"{shown} and {hidden_count} more" if hidden_count > 0 else shown


def describe_error(error: BaseException) -> str:
    """Return an exception's type and the first line of its message."""
    message = str(error).strip().partition("\n")[0]
    return f"{type(error).__name__}: {message}"


def describe_differences(tables: list[Table], source: Source, target: Target) -> Iterator[str]:
    """Describe how the project's behavior changes, apart from changes to existing values."""
    if source.connection.vendor != "sqlite":
        yield from _GENERAL
        yield from _BY_VENDOR.get(source.connection.vendor, [])
        yield from _field_differences(tables)
    if apps.is_installed("django.contrib.postgres"):
        yield "The search, lookups and aggregates of django.contrib.postgres do not work."
    for table in tables:
        for name in _lost_constraints(table, source, target):
            yield (
                f"{table.model._meta.label}: the constraint {name} is not enforced, because the "
                "migrations do not create it on SQLite."
            )
    yield from _lost_objects(source, target)


def _field_differences(tables: list[Table]) -> Iterator[str]:
    fields_by_type: dict[str, list[Any]] = {}
    for table in tables:
        for stored in stored_fields(table.model):
            fields_by_type.setdefault(value_field(stored).get_internal_type(), []).append(stored)
    for kind, template in _BY_FIELD_TYPE.items():
        if fields := fields_by_type.get(kind):
            yield template.format(fields=abbreviate(list(map(str, fields))))
    for decimal in fields_by_type.get("DecimalField", []):
        digits = value_field(decimal).max_digits
        if digits is None or digits > EXACT_DIGITS:
            yield (
                f"{decimal} has max_digits={digits}, but future values may be rounded to "
                f"{EXACT_DIGITS} significant digits."
            )


def _lost_constraints(table: Table, source: Source, target: Target) -> Iterator[str]:
    """Yield the source's constraints that SQLite does not have, including hand-made constraints."""
    sql = " ".join(str(item.sql) for item in objects_of(target.sqlite, table.target_name))
    declared = {constraint.name for constraint in table.model._meta.constraints}
    kept = _constraints(target.connection, table.target_name).values()
    for name, signature in _constraints(source.connection, table.source_name).items():
        # The constraints that Django generates for fields have different names in each database.
        has_equivalent = name not in declared and signature in kept
        if quote(name) not in sql and not has_equivalent:
            yield name


def _constraints(connection: BaseDatabaseWrapper, table: str) -> dict[str, tuple[str, set[str]]]:
    """Return the kind and the columns of each constraint, except the primary key."""
    with connection.cursor() as cursor:
        constraints: dict[str, Any] = connection.introspection.get_constraints(cursor, table)
    signatures = {}
    for name, details in sorted(constraints.items()):
        kinds = ("primary_key", "unique", "foreign_key", "check", "index")
        kind = next(filter(details.get, kinds), "exclusion")
        if kind not in {"primary_key", "index"}:
            signatures[name] = (kind, set(details["columns"]))
    return signatures


def _lost_objects(source: Source, target: Target) -> Iterator[str]:
    existing = set(names(target.sqlite, "view", "trigger"))
    objects = {
        "views": sorted(source.views),
        "triggers": source.triggers(),
        "sequences": source.standalone_sequences(),
    }
    for kind, source_names in objects.items():
        if lost := [name for name in source_names if name not in existing]:
            yield f"These {kind} are not copied: {', '.join(lost)}."
    if not source.is_fully_supported:
        yield (
            f"Triggers and sequences are not copied from {source.connection.display_name}, so new "
            "rows may reuse the primary keys of deleted rows. The copy may be inconsistent if the "
            "database is written to during the conversion."
        )
