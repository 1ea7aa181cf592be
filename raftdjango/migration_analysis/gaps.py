"""Find the model changes that have no migration, and that would make the code's queries fail.

A gap stops a deploy only if it is certain, because there is no option to override the error.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import connections, migrations, router
from django.db.migrations.loader import MigrationLoader

from raftdjango.conf import is_shard
from raftdjango.migration_analysis.schema import column_label, columns_of, table_label
from raftdjango.migration_analysis.steps import database_operations, operation_class
from raftdjango.migration_analysis.tolerance import RULES

if TYPE_CHECKING:
    from collections.abc import Iterator

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from raftdjango.migration_analysis.reports import DatabaseState, Gap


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
        self._pending = pending
        self._needed = columns_of(apps, alias)
        self._before = _migrated_columns(before, alias)
        self._after = _migrated_columns(after, alias)
        self._new_columns = self._after.keys() - self._before.keys()

    def find_gaps(self) -> Iterator[Gap]:
        """Yield the columns that the models need, but that will not exist."""
        tables = {*self._existing, *(table for table, _ in self._new_columns)}
        for (table, column), field in self._needed.items():
            if self._will_exist(table, column) or not self._is_stored_here(field.model):
                continue
            has_migration = (table, column) in self._after
            if has_migration and table not in tables and is_shard(self._alias):
                continue  # See `management/late_apps.py`.
            yield {
                "alias": self._alias,
                "app": field.model._meta.app_label,
                "table": table,
                "column": column,
                "label": column_label(field) if table in tables else table_label(field.model),
                "is_certain": self._is_certain(field, has_table=table in tables),
                "has_migration": has_migration,
            }

    def find_abandoned_columns(self) -> Iterator[str]:
        """Yield a warning for each required column whose field was removed from its model."""
        tables = {table for table, _ in self._needed}
        for (table, column), field in self._after.items():
            is_optional = field.null or field.has_db_default() or field.generated
            if table in tables and (table, column) not in self._needed and not is_optional:
                yield (
                    f"The required field {field} was removed without a migration, so inserts may "
                    "fail. Run 'manage.py makemigrations', and add the migration to Git."
                )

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
        if app is None or MigrationLoader.migrations_module(app.label)[0] is None:
            return False
        if any(_may_add_columns(migration, app.label) for migration in self._pending):
            return False
        if has_table:
            return not self._is_unlisted(field)
        # A library may define a model that the project never uses, or create its table itself.
        return "site-packages" not in Path(app.path).parts

    def _is_unlisted(self, field: Any) -> bool:
        """Return whether a column could exist although `SELECT *` does not list that name."""
        limit = connections[self._alias].ops.max_name_length()
        is_truncated = limit is not None and len(field.column) > limit
        is_custom = not type(field).db_type.__module__.startswith("django.")
        return is_truncated or is_custom or '"' in field.column


def _migrated_columns(state: ProjectState, alias: str) -> dict[tuple[str, str], Any]:
    return {
        name: field
        for name, field in columns_of(state.apps, alias).items()
        if field.model._meta.app_label not in state.real_apps
    }


def _may_add_columns(migration: Migration, app: str) -> bool:
    """Return whether a migration may give an app columns that its historical models don't have."""
    if migration.app_label == app:
        return any(operation_class(item) not in RULES for item in migration.operations)
    operations = database_operations(migration.operations)
    return any(isinstance(operation, migrations.RunSQL) for operation in operations)
