"""Records which tables a migration's custom code uses, and decides whether a restore is safe.

Django's schema operations transform every row in the same way on any database. Custom code, such as
`RunPython` and `RunSQL`, may not. The earlier database contains different rows than the cluster did
when the migration ran, so the code may generate different keys and values. There are two cases:

* Rows are matched only by primary key. If SQLite's authorizer shows that the code inserts rows,
  deletes rows or changes keys in a relevant table, the restore is always aborted.
* Otherwise, only the migration's author can judge whether the result is correct, so the operator
  must pass `--trust-migrations`.
"""

from __future__ import annotations

import sqlite3
from copy import copy
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db.backends.sqlite3.base import DatabaseWrapper
from django.db.backends.sqlite3.schema import DatabaseSchemaEditor
from django.db.migrations.operations import fields, models
from django.utils.translation import gettext

from raftdjango.formats.sql.schema import fold_case
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.scratch_tables import ordinary_tables
from raftdjango.ops.text.times import format_time
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from raftdjango.ops.missing_rows.plan import RowPlan

_WRITE_ACTIONS = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}
_SCHEMA_OPERATION_MODULES = {fields.__name__, models.__name__}


@dataclass
class Effect:
    """The effect of one migration on the earlier database.

    Table names are case-folded. If a table was renamed afterwards, its new name is included.
    """

    migration: str
    applied_ms: int
    """The time at which the migration was applied on the cluster."""
    is_opaque: bool
    """Whether the cluster may have run code that is not among the migration's operations."""
    used_tables: set[str] = field(default_factory=set)
    """Tables that the migration's custom code reads or writes, even if no rows match."""
    rekeyed_tables: set[str] = field(default_factory=set)
    """Tables in which the migration inserts rows, deletes rows or changes primary keys."""


class _ObservedSchemaEditor(DatabaseSchemaEditor):
    connection: ObservedDatabase

    def execute(self, *args: Any, **kwargs: Any) -> None:
        """Execute a statement. During a schema operation, do not record its table accesses.

        Queries made by a callable field default bypass this method, so they remain recorded.
        """
        accesses = self.connection.accesses
        previous_count = len(accesses)
        super().execute(*args, **kwargs)
        while self.connection.is_in_schema_operation and len(accesses) > previous_count:
            accesses.popitem()


class ObservedDatabase(DatabaseWrapper):
    """An ordinary SQLite connection that also records the effects of migrations."""

    SchemaEditorClass = _ObservedSchemaEditor

    def __init__(self, settings_dict: dict[str, Any], alias: str) -> None:
        super().__init__(settings_dict, alias)
        self.effects: list[Effect] = []
        self.accesses: dict[tuple[int, str, str], None] = {}
        """An ordered set of the current operation's accesses, as (action, table, column)."""
        self.is_in_schema_operation = False

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Open a connection with an authorizer that records table accesses."""
        # Disable the statement cache, because the authorizer is not called for cached statements.
        connection = super().get_new_connection({**conn_params, "cached_statements": 0})
        connection.set_authorizer(self._authorize)
        return connection

    def observe(self, migration: Migration, effect: Effect) -> None:
        """Wrap the migration's operations so that they update `effect` when they run."""
        self.effects.append(effect)
        wrappers: list[Any] = list(map(copy, migration.operations))
        for wrapper, operation in zip(wrappers, migration.operations, strict=True):
            wrapper.database_forwards = partial(self._run_operation, operation, effect)
        migration.operations = wrappers

    def _authorize(
        self, action: int, first_argument: str | None, second_argument: str | None, *_: object
    ) -> int:
        if action == sqlite3.SQLITE_ALTER_TABLE:
            self.accesses[action, fold_case(second_argument or ""), ""] = None
        elif action == sqlite3.SQLITE_READ or action in _WRITE_ACTIONS:
            self.accesses[
                action, fold_case(first_argument or ""), fold_case(second_argument or "")
            ] = None
        return sqlite3.SQLITE_OK

    def _key_columns(self) -> dict[str, set[str]]:
        """Return the primary key columns of each table, including "rowid"."""
        self.ensure_connection()
        tables = ordinary_tables(self.connection, "main")
        return {name: {"rowid", *map(fold_case, table.key_names)} for name, table in tables.items()}

    def _run_operation(
        self,
        operation: Any,
        effect: Effect,
        app_label: str,
        editor: _ObservedSchemaEditor,
        from_state: ProjectState,
        to_state: ProjectState,
    ) -> None:
        keys_before = self._key_columns()
        self.is_in_schema_operation = type(operation).__module__ in _SCHEMA_OPERATION_MODULES
        self.accesses.clear()
        operation.database_forwards(app_label, editor, from_state, to_state)
        keys_after = self._key_columns()
        self._record_accesses(effect, keys_after | keys_before)
        if not isinstance(operation, fields.RenameField):
            effect.rekeyed_tables.update(
                keys_after.keys() & _tables_with_new_key(from_state, to_state)
            )
        self._follow_renames(
            removed=keys_before.keys() - keys_after.keys(),
            added=keys_after.keys() - keys_before.keys(),
        )

    def _record_accesses(self, effect: Effect, key_columns: dict[str, set[str]]) -> None:
        for action, table, column in self.accesses:
            if table not in key_columns:
                continue
            effect.used_tables.add(table)
            is_non_key_update = action == sqlite3.SQLITE_UPDATE and column not in key_columns[table]
            if action in _WRITE_ACTIONS and not is_non_key_update:
                effect.rekeyed_tables.add(table)

    def _follow_renames(self, *, removed: set[str], added: set[str]) -> None:
        """Copy the effects from removed tables to added tables, in case a table was renamed."""
        for effect in self.effects:
            for tables in (effect.used_tables, effect.rekeyed_tables):
                if tables & removed:
                    tables.update(added)


def _tables_with_new_key(from_state: ProjectState, to_state: ProjectState) -> Iterator[str]:
    """Yield the tables of the models whose primary key has moved to a different field."""
    for label in from_state.models.keys() & to_state.models.keys():
        if _key_fields(from_state, label) != _key_fields(to_state, label):
            yield fold_case(to_state.apps.get_model(*label)._meta.db_table)


def _key_fields(state: ProjectState, label: tuple[str, str]) -> set[str]:
    model_fields = state.models[label].fields
    return {name for name, model_field in model_fields.items() if model_field.primary_key}


def check_effects(effects: Sequence[Effect], plan: RowPlan, *, is_trusted: bool) -> None:
    """Raise `OperationAborted` if the migrations may have produced incorrect rows for the plan."""
    source_tables = plan.source_tables()
    parent_tables = plan.parent_tables()
    for effect in reversed(effects):
        _check_keys_unchanged(effect, source_tables, parent_tables)
    custom_effects = [effect for effect in effects if effect.used_tables or effect.is_opaque]
    if custom_effects and not is_trusted:
        reason = gettext(
            "The following migrations contain custom code, which may behave differently on the "
            "earlier database than it did on the cluster: %(names)s."
        ) % {"names": ", ".join(effect.migration for effect in custom_effects)}
        advice = gettext(
            "Review these migrations. If they do not modify %(tables)s, or if they convert each "
            "row independently of all other rows, add --trust-migrations."
        ) % {"tables": ", ".join(sorted(source_tables))}
        raise _unsafe_migration_error(reason, custom_effects[-1], advice)


def _check_keys_unchanged(effect: Effect, source_tables: set[str], parent_tables: set[str]) -> None:
    tables = effect.rekeyed_tables & (source_tables | parent_tables)
    if not tables and effect.used_tables & source_tables:
        # Code that reads the source tables and inserts into other tables may have moved the rows.
        tables = effect.rekeyed_tables
    if tables:
        reason = gettext(
            "The migration %(name)s adds or deletes rows in %(tables)s, or changes primary keys in "
            "these tables. The earlier rows therefore cannot be matched with the current rows, and "
            "some might be restored twice or not at all."
        ) % {"name": effect.migration, "tables": ", ".join(sorted(tables))}
        raise _unsafe_migration_error(reason, effect, manual_migration_advice())


def manual_migration_advice() -> str:
    """Return instructions for restoring rows that cannot be migrated automatically."""
    return gettext(
        "Write the earlier database to a file with '%(export)s'. "
        "Update the tables, primary keys and django_migrations in that file to match the current "
        "database, and then restore from the file instead of using --as-of."
    ) % {"export": command("backup", "FILE", "--as-of", "TIME", "--database", "ALIAS")}


def _unsafe_migration_error(reason: str, last_effect: Effect, advice: str) -> OperationAborted:
    return OperationAborted(
        gettext(
            "%(reason)s Nothing was changed.\n"
            "  * If the rows were deleted after %(name)s, which ran at %(time)s, choose a restore "
            "point between that migration and the deletion.\n"
            "  * Otherwise: %(advice)s"
        )
        % {
            "reason": reason,
            "name": last_effect.migration,
            "time": format_time(last_effect.applied_ms),
            "advice": advice,
        }
    )
