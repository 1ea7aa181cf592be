"""The tables and columns that models use. The models may be real or historical."""

from __future__ import annotations

from collections import defaultdict
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import router
from django.db.models import AutoField

if TYPE_CHECKING:
    from django.apps.registry import Apps
    from django.db.migrations.state import ProjectState

    from .reports import Column, Constraint, Tables


def tables_of(registry: Apps) -> Tables:
    """Return the tables that the models use in any database, including unmanaged tables."""
    tables: Tables = {}
    for model in registry.get_models(include_auto_created=True):
        meta: Any = model._meta
        columns = tables.setdefault(meta.db_table, [])
        columns.extend(field.column for field in meta.local_concrete_fields)
    return tables


def managed_tables() -> list[str]:
    """Return the tables of the real models that migrations manage."""
    models = apps.get_models(include_auto_created=True)
    return [
        model._meta.db_table for model in models if model._meta.managed and not model._meta.proxy
    ]


def columns_of(registry: Apps, alias: str) -> dict[tuple[str, str], Any]:
    """Return the fields that migrations create in a database, by table and column."""
    models: list[Any] = registry.get_models(include_auto_created=True)
    return {
        (model._meta.db_table, field.column): field
        for model in models
        if is_migrated(model, alias)
        for field in model._meta.local_concrete_fields
    }


def migrated_columns(state: ProjectState, alias: str) -> dict[tuple[str, str], Any]:
    """Return `columns_of()` for the apps that have migrations."""
    return {
        name: field
        for name, field in columns_of(state.apps, alias).items()
        if field.model._meta.app_label not in state.real_apps
    }


def by_table(columns: dict[tuple[str, str], Any]) -> defaultdict[str, dict[str, Any]]:
    """Group the result of `columns_of()` by table. The columns are in lowercase."""
    tables: defaultdict[str, dict[str, Any]] = defaultdict(dict)
    for (table, column), field in columns.items():
        tables[table][column.lower()] = field
    return tables


def constraint_of(field: Any) -> Constraint | None:
    """Return the constraint that Django creates for a field, if an insert can violate it."""
    if field is None or field.null or field.generated or isinstance(field, AutoField):
        return None
    return "default" if field.has_db_default() else "required"


def constraints_of(state: ProjectState, alias: str) -> dict[str, dict[str, Constraint | None]]:
    """Return the constraints that historical models define, by table and column."""
    return {
        table: {column: constraint_of(field) for column, field in fields.items()}
        for table, fields in by_table(migrated_columns(state, alias)).items()
    }


def is_library(app: Any) -> bool:
    """Return whether an app is an installed package rather than a part of the project."""
    return "site-packages" in Path(app.path).parts


def stored_columns(model: Any) -> list[Column]:
    """Return the columns of a model and of its automatic many-to-many tables, in lowercase."""
    options = [model._meta]
    for field in model._meta.local_many_to_many:
        # In a historical model, an explicit `through` may still be a string.
        meta = getattr(field.remote_field.through, "_meta", None)
        if meta and meta.auto_created:
            options.append(meta)
    return [
        (meta.db_table.lower(), field.column.lower())
        for meta in options
        for field in meta.local_concrete_fields
    ]


def is_migrated(model: Any, alias: str) -> bool:
    """Return whether migrations change a model's table in a database.

    Unlike Django, this ignores `required_db_features`, which could only be checked with a query.
    """
    owner = model._meta.auto_created or model
    meta = owner._meta
    if meta.proxy or meta.swapped or not meta.managed:
        return False
    return router.allow_migrate_model(alias, owner)


def own_table(field: Any) -> Any:
    """Return the model of the table that Django creates for a many-to-many field, or None."""
    if field.many_to_many and field.remote_field.through._meta.auto_created:
        return field.remote_field.through
    return None


def table_label(model: Any) -> str:
    """Return the name of a model's table for a message."""
    return f"the table of {model._meta.label}"


def column_label(field: Any) -> str:
    """Return the name of a field's column, or of its many-to-many table, for a message."""
    return f"the table of {field}" if field.many_to_many else f"the column {field}"
