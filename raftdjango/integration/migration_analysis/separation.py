"""Predict the columns after migrations that change the models and the tables separately.

After `SeparateDatabaseAndState`, the historical models no longer describe the tables. The
prediction therefore starts from the actual columns, and follows only the database operations.
Custom code and SQL are assumed to do what their state operations declare.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import migrations

from .schema import constraints_of, is_library
from .steps import find_model, model_names, operation_class
from .tolerance import RULES, changed_arguments

if TYPE_CHECKING:
    from collections.abc import Iterable

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from .reports import Constraint, DatabaseState

NEVER_REBUILD = (
    migrations.AddIndex,
    migrations.AlterModelManagers,
    migrations.AlterModelOptions,
    migrations.CreateModel,
    migrations.DeleteModel,
    migrations.RemoveIndex,
)


def separate_operations(operation: Any, app: str) -> list[Any] | None:
    """Return the database operations of a separated change, if the effect of all is known."""
    # A library's migrations have been tested, and examining them would slow down a first deploy.
    if is_library(apps.get_app_config(app)):
        return None
    if type(operation) is migrations.RunSQL and not operation.sql:
        return []
    if type(operation) is not migrations.SeparateDatabaseAndState:
        return None
    nested = list(operation.database_operations)
    return nested if all(is_known(item, app) for item in nested) else None


def is_known(operation: Any, app: str) -> bool:
    """Return whether an operation's effect on the columns can be predicted."""
    return operation_class(operation) in RULES or separate_operations(operation, app) is not None


def separating_apps(pending: Iterable[Migration]) -> set[str]:
    """Return the apps whose migrations need a `Prediction`."""
    return {
        migration.app_label
        for migration in pending
        for operation in migration.operations
        if separate_operations(operation, migration.app_label) is not None
    }


class Prediction:
    """The columns of one database after the given migrations. This renders many models."""

    def __init__(
        self, alias: str, database: DatabaseState, pending: Iterable[Migration], state: ProjectState
    ) -> None:
        self._alias = alias
        self.tables: dict[str, dict[str, Constraint | None]] = {
            table: {name: database["not_null"].get(table, {}).get(name) for name in columns}
            for table, columns in database["tables"].items()
        }
        self.uncertain: set[str] = set()
        """The tables that Django may rebuild from a model which does not describe them."""
        state = state.clone()
        for migration in pending:
            self._follow(migration.operations, migration.app_label, state)

    def _follow(self, operations: Iterable[Any], app: str, state: ProjectState) -> None:
        for operation in operations:
            nested = separate_operations(operation, app)
            if nested is None:
                self._apply(operation, app, state)
            else:
                self._follow(nested, app, state.clone())
                operation.state_forwards(app, state)

    def _apply(self, operation: Any, app: str, state: ProjectState) -> None:
        before = constraints_of(state, self._alias)
        rebuilt = _tables_at_risk(operation, app, state, before)
        self.uncertain.update(name for name in rebuilt if self.tables.get(name) != before.get(name))
        operation.state_forwards(app, state)
        if isinstance(operation, migrations.AlterModelOptions):
            return  # A model that becomes unmanaged keeps its table.
        after = constraints_of(state, self._alias)
        for table in before.keys() - after.keys():
            self.tables.pop(table, None)
        for table, new in after.items():
            old = before.get(table, {})
            for column in old.keys() - new.keys():
                self.tables.get(table, {}).pop(column, None)
            if changed := new.items() - old.items():
                self.tables.setdefault(table, {}).update(changed)


def _tables_at_risk(
    operation: Any, app: str, state: ProjectState, all_tables: Iterable[str]
) -> Iterable[str]:
    """Return the tables that Django might rebuild for an operation on SQLite."""
    kind = operation_class(operation)
    if kind not in RULES or kind in NEVER_REBUILD:
        return []
    model = find_model(state, app, model_names(operation)[0])
    if _is_made_in_place(operation, model):
        return []
    if kind is migrations.RenameModel or (kind is migrations.AlterField and operation.field.unique):
        return all_tables  # The tables that refer to the model may change too.
    return [model._meta.db_table]


def _is_made_in_place(operation: Any, model: Any) -> bool:
    if isinstance(operation, migrations.AlterField):
        old = model._meta.get_field(operation.name)
        new = operation.field.clone()
        new.set_attributes_from_name(operation.name)
        return changed_arguments(old, new) <= set(new.non_db_attrs) - {"db_column"}
    if isinstance(operation, migrations.AddField):
        field = operation.field
        defaults = {"auto_now", "auto_now_add", "db_default", "default"}
        return field.null and not field.unique and defaults.isdisjoint(field.deconstruct()[3])
    return False
