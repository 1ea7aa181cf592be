"""Apply the rules in `tolerance.py` to a sequence of migrations.

Rendering historical models is slow, so the operations are examined once for all databases that have
the same history. The routers then select the effects for each database.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from django.db import connections, migrations, router
from django.db.migrations.operations import fields, models

from .history import key_of
from .reports import to_json
from .schema import (
    column_label,
    is_migrated,
    own_table,
    stored_columns,
    table_label,
)
from .tolerance import RULES, Change

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from .history import MigrationHistory
    from .reports import Column, Step, Tables


@dataclass
class Effect:
    """What one operation does in the databases in which it runs."""

    runs_in: Callable[[str], bool]
    hazard: str | None
    creates: str | None = None
    drops: str | None = None
    dropped_field: Any = None
    operation: Any = None
    added: Sequence[Column] = ()
    removed: Sequence[Column] = ()
    """If the operation renames columns, these correspond to the columns in `added`."""


class Effects:
    """The effects of a sequence of migrations on old code that uses the given tables."""

    def __init__(self, sequence: Iterable[Migration], state: ProjectState, used: Tables) -> None:
        self._used = used
        self._apps_out_of_sync: set[str] = set()
        """The apps whose historical models may no longer match their tables."""
        state = state.clone()
        self._effects = {key_of(item): list(self._examine(item, state)) for item in sequence}

    def of(self, migration: Migration, alias: str) -> list[Effect]:
        """Return the effects of a migration in one database."""
        return [effect for effect in self._effects[key_of(migration)] if effect.runs_in(alias)]

    def hazard(self, migration: Migration, alias: str) -> str | None:
        """Return the first reason why a migration would break the old code, if there is any."""
        return next((effect.hazard for effect in self.of(migration, alias) if effect.hazard), None)

    def _examine(self, migration: Migration, state: ProjectState) -> Iterator[Effect]:
        if type(migration).apply is not migrations.Migration.apply:
            yield Effect(
                lambda _alias: True, "The migration overrides apply(), so its effect is unknown."
            )
        yield from self._examine_operations(migration.operations, migration.app_label, state)

    def _examine_operations(
        self, operations: Iterable[Any], app: str, state: ProjectState
    ) -> Iterator[Effect]:
        for operation in operations:
            if operation_class(operation) in RULES:
                yield self._apply_rule(operation, app, state)
                continue
            if type(operation) is migrations.SeparateDatabaseAndState:
                yield from self._examine_operations(
                    operation.database_operations, app, state.clone()
                )
                self._apps_out_of_sync.add(app)
            else:
                yield _unknown_effect(operation, app)
            operation.state_forwards(app, state)

    def _apply_rule(self, operation: Any, app: str, state: ProjectState) -> Effect:
        old_name, new_name = model_names(operation)
        old_model = find_model(state, app, old_name)
        operation.state_forwards(app, state)
        change = Change(operation, old_model, find_model(state, app, new_name), self._used)
        model = old_model or change.new_model
        if model._meta.swapped or not model._meta.managed:
            return Effect(lambda _alias: False, None)
        effect = Effect(
            partial(is_migrated, model),
            RULES[operation_class(operation)](change),
            operation=operation,
        )
        if app in self._apps_out_of_sync and old_model and change.is_table_used:
            # SQLite rebuilds a table from the historical model, and drops any other columns.
            effect.hazard = effect.hazard or (
                f"{change.label} changes after a SeparateDatabaseAndState operation, so the "
                "effect on its table is unknown."
            )
        _note_data(effect, change)
        _note_columns(effect, change)
        return effect


def operation_class(operation: Any) -> type:
    """Return an operation's class. Our own subclasses differ only in where they run."""
    actual = type(operation)
    return actual.__bases__[0] if actual.__module__.startswith("raftdjango.") else actual


def database_operations(operations: Iterable[Any]) -> Iterator[Any]:
    """Yield the operations that run in the database, including nested operations."""
    for operation in operations:
        if type(operation) is migrations.SeparateDatabaseAndState:
            yield from database_operations(operation.database_operations)
        else:
            yield operation


def _unknown_effect(operation: Any, app: str) -> Effect:
    hazard = f"The effect of {type(operation).__name__} on older code is unknown."
    if type(operation) in {migrations.RunPython, migrations.RunSQL}:
        return Effect(
            lambda alias: router.allow_migrate(alias, app, **operation.hints),
            hazard,
            operation=operation,
        )
    return Effect(lambda _alias: True, hazard, operation=operation)


def model_names(operation: Any) -> tuple[str, str]:
    """Return the name of an operation's model before and after the operation."""
    if isinstance(operation, migrations.RenameModel):
        return operation.old_name, operation.new_name
    name = getattr(operation, "model_name", None) or operation.name
    return name, name


def find_model(state: ProjectState, app: str, name: str) -> Any:
    """Return a historical model, or None if it does not exist."""
    return state.apps.get_model(app, name) if (app, name.lower()) in state.models else None


def _note_data(effect: Effect, change: Change) -> None:
    """Record which table or column an operation creates or drops."""
    operation = change.operation
    if isinstance(operation, migrations.CreateModel):
        effect.creates = table_label(change.new_model)
    elif isinstance(operation, migrations.DeleteModel):
        effect.drops = table_label(change.old_model)
    elif isinstance(operation, migrations.AddField):
        effect.creates = _data_label(change.new_model._meta.get_field(operation.name))
    elif isinstance(operation, migrations.RemoveField):
        effect.dropped_field = change.old_model._meta.get_field(operation.name)
        effect.drops = _data_label(effect.dropped_field)
    elif isinstance(operation, migrations.AlterOrderWithRespectTo):
        if not change.old_model._meta.order_with_respect_to:
            effect.creates = f"the column {change.label}._order"
        elif not operation.order_with_respect_to:
            effect.drops = f"the column {change.label}._order"


def _note_columns(effect: Effect, change: Change) -> None:
    before = stored_columns(change.old_model) if change.old_model else []
    after = stored_columns(change.new_model) if change.new_model else []
    effect.added = [column for column in after if column not in before]
    effect.removed = [column for column in before if column not in after]


def _data_label(field: Any) -> str | None:
    has_data = own_table(field) if field.many_to_many else field.column and not field.generated
    return column_label(field) if has_data else None


def only_changes_models(migration: Migration) -> bool:
    """Return whether a migration consists only of Django's model and field operations.

    Such a migration can always run in a transaction, whereas custom code or SQL may rely on
    `atomic = False`.
    """
    builtin_modules = {fields.__name__, models.__name__}
    return all(type(operation).__module__ in builtin_modules for operation in migration.operations)


def new_step(history: MigrationHistory, migration: Migration, alias: str) -> Step:
    """Return a forward step that has no hazard and drops nothing."""
    connection = connections[alias]
    if hasattr(connection, "replication"):
        is_atomic = migration.atomic or only_changes_models(migration)
    else:
        is_atomic = migration.atomic and connection.features.can_rollback_ddl
    return {
        "alias": alias,
        "app": migration.app_label,
        "name": migration.name,
        "is_backward": False,
        "hazard": None,
        "is_atomic": is_atomic,
        "records": to_json(history.records(key_of(migration))),
        "drops": [],
        "runs_code": _runs_code(migration, alias),
    }


def _runs_code(migration: Migration, alias: str) -> bool:
    return any(
        operation_class(operation) not in RULES
        and _unknown_effect(operation, migration.app_label).runs_in(alias)
        for operation in database_operations(migration.operations)
    )
