"""Find the model changes that have no migration, and that would make the code's queries fail.

A gap stops a deploy only if it is certain, because there is no option to override the error.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections, migrations, router
from django.db.migrations.loader import MigrationLoader

from raftdjango.conf import is_shard

from .schema import (
    by_table,
    column_label,
    columns_of,
    constraint_of,
    is_library,
    migrated_columns,
    table_label,
)
from .separation import (
    Prediction,
    is_known,
    separating_apps,
)
from .steps import database_operations

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from .reports import (
        Constraint,
        DatabaseState,
        Gap,
        GapKind,
    )


class ModelCheck:
    """Compares the real models with the columns that one database will have after `migrate`."""

    def __init__(
        self,
        alias: str,
        database: DatabaseState,
        pending: list[Migration],
        before: ProjectState,
        after: ProjectState,
    ) -> None:
        self._alias = alias
        self._existing = database["tables"]
        self._not_null = database["not_null"]
        self._pending = pending
        self._needed = columns_of(apps, alias)
        self._before = migrated_columns(before, alias)
        self._after = migrated_columns(after, alias)
        self._separating_apps = separating_apps(pending)
        self._prediction: Prediction | None = None
        if self._separating_apps:
            self._adopt(Prediction(alias, database, pending, before))
        self._new_columns = self._after.keys() - self._before.keys()

    def _adopt(self, prediction: Prediction) -> None:
        """Examine the predicted columns as if the migrations had been applied."""
        self._prediction = prediction
        self._before = self._after
        self._existing = {table: list(columns) for table, columns in prediction.tables.items()}
        if connections[self._alias].vendor == "sqlite":
            self._not_null = {
                table: {name: constraint for name, constraint in columns.items() if constraint}
                for table, columns in prediction.tables.items()
            }

    def find_gaps(self) -> Iterator[Gap]:
        """Yield the columns that the models need, but that will not exist."""
        tables = {*self._existing, *(table for table, _ in self._new_columns)}
        for (table, column), field in self._needed.items():
            if self._will_exist(table, column) or not self._is_stored_here(field.model):
                continue
            has_migration = (table, column) in self._after
            if has_migration and table not in tables and is_shard(self._alias):
                continue  # See `management/database_migration.py`.
            yield {
                "kind": "missing",
                "alias": self._alias,
                "app": field.model._meta.app_label,
                "table": table,
                "column": column,
                "label": column_label(field) if table in tables else table_label(field.model),
                "is_certain": self._is_certain(field, has_table=table in tables),
                "has_migration": has_migration,
                "is_separated": field.model._meta.app_label in self._separating_apps,
            }

    def find_rejected_inserts(self) -> Iterator[Gap]:
        """Yield the `NOT NULL` columns whose fields have been removed, or now allow NULL."""
        before = by_table(self._before)
        after = by_table(self._after)
        for table, fields in by_table(self._needed).items():
            model = next(iter(fields.values())).model
            if not self._is_stored_here(model):
                continue
            for column in sorted({*after[table], *self._not_null.get(table, ())}):
                migrated = constraint_of(after[table].get(column))
                constraint, is_certain = self._predict(
                    model, column, constraint_of(before[table].get(column)), migrated
                )
                if kind := _conflict(fields.get(column), constraint):
                    field = fields.get(column) or after[table].get(column)
                    yield {
                        "kind": kind,
                        "alias": self._alias,
                        "app": model._meta.app_label,
                        "table": table,
                        "column": column,
                        "label": column_label(field) if field else f"the column {table}.{column}",
                        "is_certain": is_certain and '"' not in "".join([column, *fields]),
                        "has_migration": not _conflict(fields.get(column), migrated),
                        "is_separated": model._meta.app_label in self._separating_apps,
                    }

    def _predict(
        self, model: Any, column: str, before: Constraint | None, after: Constraint | None
    ) -> tuple[Constraint | None, bool]:
        """Return a column's constraint after `migrate`, and whether a conflict is certain to fail.

        `before` and `after` are the constraints according to the historical models.
        """
        app = model._meta.app_config
        # The project may never write to a library's model, and cannot add its migration.
        is_certain = self._is_predictable(app) and not is_library(app)
        if before != after:
            return after, is_certain
        if model._meta.db_table not in self._not_null:
            return after, False
        actual = self._not_null[model._meta.db_table].get(column)
        # If a migration rebuilds the table, the column follows the historical model.
        return actual, is_certain and (actual == after or not self._may_rebuild(model))

    def _may_rebuild(self, model: Any) -> bool:
        if self._prediction:
            return model._meta.db_table in self._prediction.uncertain
        return any(item.app_label == model._meta.app_label for item in self._pending)

    def _will_exist(self, table: str, column: str) -> bool:
        if (table, column) in self._new_columns:
            return True
        is_dropped = (table, column) in self._before and (table, column) not in self._after
        return not is_dropped and self._exists(table, column.lower())

    def _exists(self, table: str, column: str) -> bool:
        if column == "rowid" and connections[self._alias].vendor == "sqlite":
            # `SELECT *` omits this implicit column, which is the key of a full-text table.
            return table in self._existing
        return column in self._existing.get(table, ())

    def _is_stored_here(self, model: Any) -> bool:
        meta = model._meta
        # Introspection does not find a table whose name is quoted or includes a schema.
        if meta.required_db_vendor or meta.required_db_features or '"' in meta.db_table:
            return False
        try:
            return router.db_for_write(meta.auto_created or model) == self._alias
        except Exception:  # A router may need an instance, a request or a current shard.
            return is_shard(self._alias)

    def _is_certain(self, field: Any, *, has_table: bool) -> bool:
        app = field.model._meta.app_config
        if not self._is_predictable(app):
            return False
        if self._prediction and self._may_rebuild(field.model):
            return False
        if has_table:
            return not self._is_unlisted(field)
        if app.label in self._separating_apps:
            # If the model has moved, the code of its previous app may rename the table.
            return not any(map(_has_own_code, self._pending))
        # A library may define a model that the project never uses, or create its table itself.
        return not is_library(app)

    def _is_predictable(self, app: Any) -> bool:
        if app is None or MigrationLoader.migrations_module(app.label)[0] is None:
            return False
        return not any(_may_change_columns(migration, app.label) for migration in self._pending)

    def _is_unlisted(self, field: Any) -> bool:
        """Return whether a column could exist although `SELECT *` does not list that name."""
        limit = connections[self._alias].ops.max_name_length()
        is_truncated = limit is not None and len(field.column) > limit
        is_custom = not type(field).db_type.__module__.startswith("django.")
        return is_truncated or is_custom or '"' in field.column


def _conflict(field: Any, constraint: Constraint | None) -> GapKind | None:
    """Return why a constraint would reject inserts. `field` is None if it has been removed."""
    if field is None or field.generated:
        return "omitted" if constraint == "required" else None
    return "null" if constraint and field.null else None


def _may_change_columns(migration: Migration, app: str) -> bool:
    """Return whether a migration may make an app's tables differ from its historical models."""
    if migration.app_label == app:
        overrides_apply = type(migration).apply is not migrations.Migration.apply
        return overrides_apply or not all(is_known(item, app) for item in migration.operations)
    operations = database_operations(migration.operations)
    return any(isinstance(item, migrations.RunSQL) and item.sql for item in operations)


def _has_own_code(migration: Migration) -> bool:
    app = migration.app_label
    return not is_library(apps.get_app_config(app)) and _may_change_columns(migration, app)
