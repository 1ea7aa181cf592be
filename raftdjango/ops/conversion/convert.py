"""The steps of a conversion. An inspection takes the same steps, but keeps no rows."""

from __future__ import annotations

import os
import secrets
import sqlite3
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django import db
from django.apps import apps

from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.schema import names, objects_of
from raftdjango.ops.conversion.columns import stored_fields, value_field
from raftdjango.ops.conversion.migrating import build_schema
from raftdjango.ops.conversion.report import Report, abbreviate, count_of, describe_error
from raftdjango.ops.conversion.rows import TableCopier
from raftdjango.ops.conversion.source import open_snapshot
from raftdjango.ops.conversion.tables import choose_tables, project_errors
from raftdjango.ops.conversion.target import create_target
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable, unsynced
from raftdjango.utils.files.scratch import locked_directory, remove_leftovers
from raftdjango.utils.files.temporary import configured_directory, is_usable, temporary_directory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.tables import Table
    from raftdjango.ops.conversion.target import Target

    Say = Callable[[str], object]

ANNOUNCED_ROWS_MIN = 10_000
"""Smaller tables are copied too quickly to need a progress message."""
SQLITE_KEY_MAX = 2**63 - 1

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


def inspect_source(alias: str, say: Say = lambda message: None) -> Report:
    """Try every row on SQLite, and report what a copy would change.

    Only a copy finds all violations of unique constraints and foreign keys. Raise
    `OperationAborted` if the database cannot be reached.
    """
    # The project has no data disk yet, and /tmp may be in memory.
    parent = Path.cwd()
    if configured_directory() or not is_usable(parent):
        parent = temporary_directory()
    remove_leftovers(parent)
    with locked_directory(parent) as directory:
        path = directory / "trial.sqlite3"
        with _abort_on_error(alias, path):
            return _convert(alias, path, say, keep_rows=False)


def copy_to_sqlite(
    alias: str, path: Path, say: Say, *, review: Callable[[Report], None] | None = None
) -> Report:
    """Copy a database to a new SQLite file, which appears only when it is complete and verified.

    The caller is responsible for the user's consent to changed values. It can inspect the source
    first, or raise an exception from `review` to discard the copy. Raise `OperationAborted` if the
    database cannot be copied.
    """
    _check_destination(path)
    unsynced.remove_abandoned(path.parent)
    partial_path = path.with_name(f"{path.name}.{secrets.token_hex(4)}{unsynced.PARTIAL_SUFFIX}")
    with _abort_on_error(alias, path):
        try:
            report = _convert(alias, partial_path, say, keep_rows=True)
            if review:
                review(report)
            if report.errors:
                raise OperationAborted("\n".join(report.error_lines()))
            durable.sync_file(partial_path)
            durable.rename_exclusively(partial_path, path)
        finally:
            unsynced.remove(partial_path)
    say(f"Copied {count_of(report.row_count, 'row')} to {path}.")
    return report


def _check_destination(path: Path) -> None:
    if not path.parent.is_dir():
        raise OperationAborted(f"The directory {path.parent} does not exist. Create it first.")
    names = [str(path), f"{path}-journal"]
    # SQLite would apply a leftover journal to the new file. Apple's SQLite leaves an empty log.
    wal = path.with_name(f"{path.name}-wal")
    if wal.exists() and wal.stat().st_size:
        names.append(str(wal))
    for name in names:
        if os.path.lexists(name):
            raise OperationAborted(f"{name} already exists. Move it away, or choose another name.")


@contextmanager
def _abort_on_error(alias: str, path: Path) -> Iterator[None]:
    try:
        yield
    except db.Error as error:
        raise OperationAborted(
            f"The database {alias!r} could not be read ({describe_error(error)}). Check that it is "
            "running and that the settings give access to all its tables, and try again."
        ) from error
    except (OSError, sqlite3.Error) as error:
        raise OperationAborted(
            f"{path} could not be written ({describe_error(error)}). Fix the cause and try again. "
            "The source database is unchanged."
        ) from error


def _convert(alias: str, path: Path, say: Say, *, keep_rows: bool) -> Report:
    with open_snapshot(alias) as source:
        report = Report(errors=list(project_errors(source)))
        if report.errors:
            return report
        say("Creating the project's tables in SQLite...")
        try:
            schema = build_schema(alias)
        except OperationAborted as error:
            return Report(errors=[str(error)])
        with create_target(path, schema) as target:
            tables = choose_tables(source, target, report)
            report.differences[:0] = describe_differences(tables, source, target)
            counts = {table: source.count(table.source_name) for table in tables}
            with target.suspend_triggers():
                for table, count in counts.items():
                    if count >= ANNOUNCED_ROWS_MIN:
                        say(f"Reading {count:,} rows of {table.model._meta.label}...")
                    _reset(table, source, target, report)
                    TableCopier(table, source, target).run(report, keep_rows=keep_rows)
            if keep_rows and not report.errors:
                report.errors += _final_errors(counts, target)
    return report


def _reset(table: Table, source: Source, target: Target, report: Report) -> None:
    target.clear(table.target_name)
    key = table.model._meta.auto_field
    if key is None:
        return
    last_key = source.last_key(table.source_name, str(key.column))
    if last_key < SQLITE_KEY_MAX:
        target.set_last_key(table.target_name, last_key)
    else:
        quoted = source.connection.ops.quote_name(table.source_name)
        report.errors.append(
            f"{key}: the next auto-increment key is {last_key + 1}, but SQLite's largest key is "
            f"{SQLITE_KEY_MAX}. In the source database, renumber any rows with such large keys, "
            f"and then lower the counter. On MySQL, run: ALTER TABLE {quoted} AUTO_INCREMENT=1;"
        )


def _final_errors(source_counts: dict[Table, int], target: Target) -> Iterator[str]:
    for table, expected in source_counts.items():
        count = target.count(table.target_name)
        if count != expected:
            yield (
                f"The table {table.source_name} has {count_of(expected, 'row')}, but its copy has "
                f"{count:,}. Stop all writes to the source database, and check whether a trigger "
                "changes the table on SQLite."
            )
    yield from target.foreign_key_errors()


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
