"""Reports the constraints, database objects and queries that behave differently on SQLite."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names, objects_of
from raftdjango.ops.conversion.columns import stored_fields, value_field
from raftdjango.ops.conversion.report import abbreviate

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.tables import Table
    from raftdjango.ops.conversion.target import Target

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
        for field in stored_fields(table.model):
            fields_by_type.setdefault(value_field(field).get_internal_type(), []).append(field)
    for kind, template in _BY_FIELD_TYPE.items():
        if fields := fields_by_type.get(kind):
            yield template.format(fields=abbreviate(list(map(str, fields))))
    for field in fields_by_type.get("DecimalField", []):
        digits = value_field(field).max_digits
        if digits is None or digits > EXACT_DIGITS:
            yield (
                f"{field} has max_digits={digits}, but future values may be rounded to "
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
