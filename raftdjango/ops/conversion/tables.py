"""Decides which tables are copied, and reports the data that is not.

A table is copied if a model describes its columns and the project's migrations create it on
SQLite. Every other table or column that holds data is reported, so that nothing is lost silently.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import router
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder

from raftdjango.ops.conversion.columns import stored_fields, value_field
from raftdjango.ops.conversion.migrating import cache_tables
from raftdjango.ops.conversion.report import abbreviate, count_of

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.models import Model

    from raftdjango.ops.conversion.report import Report
    from raftdjango.ops.conversion.source import Source
    from raftdjango.ops.conversion.target import Target

SEARCH_INDEXES = {
    "wagtailsearch.IndexEntry": "wagtail_update_index",
    "modelsearch.IndexEntry": "rebuild_modelsearch_index",
}
"""Models that hold derived data in a vendor-specific form, and the commands that rebuild it."""
UNSUPPORTED_PACKAGES = ("django.contrib.postgres.", "django.contrib.gis.")


@dataclass(frozen=True)
class Table:
    """A model, and the name of its table in each database."""

    model: type[Model]
    source_name: str
    target_name: str


def project_errors(source: Source) -> Iterator[str]:
    """Describe the problems that make it pointless to build the schema."""
    alias = source.connection.alias
    executor = MigrationExecutor(source.connection)
    if plan := executor.migration_plan(executor.loader.graph.leaf_nodes()):
        names = abbreviate([str(migration) for migration, _ in plan])
        yield (
            f"The source database has unapplied migrations: {names}. Apply them with the current "
            f"settings: python manage.py migrate --database {alias}"
        )
    for model in _models(alias):
        if _is_required(model):
            yield from _unsupported_fields(model)


def _unsupported_fields(model: type[Model]) -> Iterator[str]:
    for field in stored_fields(model):
        field_class = type(value_field(field))
        if any(base.__module__.startswith(UNSUPPORTED_PACKAGES) for base in field_class.__mro__):
            yield (
                f"{field}: SQLite does not support {field_class.__name__}. Move the data to a "
                "portable field, such as a JSONField, and remove this field. Apply these "
                "migrations to the source database."
            )


def _models(alias: str) -> list[type[Model]]:
    """Return the database's models. Managed models come first, in case two share a table."""
    models = [
        model
        for model in apps.get_models(include_auto_created=True)
        if not model._meta.proxy
        and model._meta.label not in SEARCH_INDEXES
        and router.allow_migrate_model(alias, _owner(model))
    ]
    return sorted(models, key=lambda model: not model._meta.managed)


def _owner(model: type[Model]) -> type[Model]:
    """Return the model that declares a many-to-many table, or any other model itself."""
    owner: object = model._meta.auto_created
    return owner if isinstance(owner, type) else model


def _is_required(model: type[Model]) -> bool:
    """Return whether the model must have a table in both databases."""
    meta = _owner(model)._meta
    return meta.managed and not meta.required_db_vendor and not meta.required_db_features


def choose_tables(source: Source, target: Target, report: Report) -> list[Table]:
    """Return the tables to copy, and add the remaining tables to the report."""
    tables: dict[str, Table] = {}
    history: Any = MigrationRecorder.Migration
    for model in [*_models(source.connection.alias), history]:
        meta = model._meta
        name = source.catalog_name(meta.db_table)
        table = Table(model, name, target.table_names.get(meta.label, meta.db_table))
        if name in source.tables and table.target_name in target.tables:
            tables.setdefault(name, table)
        elif _is_required(model) and model is not history:
            report.errors.append(_describe_mismatch(meta.label))
    disposable = {*cache_tables(), *_skip_search_indexes(source, target, report)}
    _report_omitted_tables(source.tables - tables.keys() - disposable, source, report)
    report.errors += _snapshot_errors(set(tables), source)
    return [table for table in tables.values() if _check_columns(table, source, target, report)]


def _snapshot_errors(names: set[str], source: Source) -> Iterator[str]:
    for name in sorted(names.intersection(source.tables_outside_snapshot())):
        quoted = source.connection.ops.quote_name(name)
        # The statement resets the row format, because InnoDB rejects MyISAM's ROW_FORMAT=FIXED.
        yield (
            f"The table {name} does not use InnoDB, so it cannot be read from a consistent "
            "snapshot. Change its storage engine in the source database: "
            f"ALTER TABLE {quoted} ENGINE=InnoDB ROW_FORMAT=DYNAMIC;"
        )


def _skip_search_indexes(source: Source, target: Target, report: Report) -> Iterator[str]:
    for label, command in SEARCH_INDEXES.items():
        name = target.table_names.get(label, "")
        if name in source.tables & target.tables:
            target.clear(name)
            report.next_steps.append(
                "Searches find nothing until you rebuild the search index, whose format depends "
                f"on the database: python manage.py {command}"
            )
            yield name


def _report_omitted_tables(names: set[str], source: Source, report: Report) -> None:
    for name in sorted(names):
        count = source.count_if_readable(name)
        size = "unreadable" if count is None else count_of(count, "row")
        findings = report.differences if count == 0 else report.changes
        findings.append(
            f"The table {name} ({size}) is not copied, because it has no managed model on SQLite."
        )
    if hidden := source.hidden_tables():
        report.changes.append(f"Tables in other schemas are not copied: {abbreviate(hidden)}.")
    if versioned := source.versioned_tables:
        report.changes.append(
            f"The history of these system-versioned tables is not copied: {abbreviate(versioned)}."
        )


def _check_columns(table: Table, source: Source, target: Target, report: Report) -> bool:
    """Report the columns that don't match the model, and return whether the table can be copied."""
    fields = {source.catalog_name(field.column): field for field in stored_fields(table.model)}
    source_columns = source.columns(table.source_name)
    target_columns = target.columns(table.target_name)
    for name in sorted(source_columns - fields.keys()):
        if count := source.count(table.source_name, name):
            report.changes.append(
                f"The column {table.source_name}.{name} ({count_of(count, 'value')}) is not "
                f"copied, because {table.model._meta.label} has no field for it."
            )
    errors = [
        _describe_mismatch(str(field))
        for name, field in fields.items()
        if name not in source_columns or field.column not in target_columns
    ]
    # Columns without a field are checked too, because Django's introspection reads a whole row.
    errors += [
        f"The column {table.source_name}.{name} has a negative time or a time of 24 hours or more "
        f"in {count_of(count, 'row')}, for example {example}. Django can read only times of day. "
        "In the source database, replace these values, or migrate the column to text."
        for name, count, example in source.invalid_times(table.source_name)
    ]
    report.errors += errors
    return not errors


def _describe_mismatch(label: str) -> str:
    return (
        f"{label} is missing from the source database, or the migrations do not create it on "
        "SQLite. Run 'python manage.py makemigrations' and 'python manage.py migrate "
        "--run-syncdb' with the current settings, and check that no migration skips it on SQLite."
    )
