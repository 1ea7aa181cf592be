"""Finds out which tables a migration's own code uses, and refuses rows that it may have spoiled.

Django's operations on the schema do the same to each row of any database. Other code does not: on
the earlier database it meets other rows than it did on the cluster, and may choose other keys and
values. Only its author knows whether that matters. But SQLite can tell where it changes keys, and
keys are all by which rows are matched.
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

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.deleted_rows import ordinary_tables
from raftdjango.ops.text.times import format_time
from raftdjango.sql.schema import fold_case

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from django.db.migrations import Migration
    from django.db.migrations.state import ProjectState

    from raftdjango.ops.missing_rows.plan import Plan

_WRITES = {sqlite3.SQLITE_INSERT, sqlite3.SQLITE_UPDATE, sqlite3.SQLITE_DELETE}


@dataclass
class Effect:
    """What one migration has done to the earlier database. Tables have their folded, last names."""

    migration: str
    applied_ms: int
    """When the cluster had it."""
    is_opaque: bool
    """Whether the cluster may have run code that is not among its operations."""
    used: set[str] = field(default_factory=set)
    """The tables that its code has read or written, or would have if they had matching rows."""
    rekeyed: set[str] = field(default_factory=set)
    """The tables in which it adds or deletes rows, or changes their keys."""


class _Editor(DatabaseSchemaEditor):
    connection: ObservedDatabase

    def execute(self, *args: Any, **kwargs: Any) -> None:
        """Leave out the SQL of Django's operations, but not that of a callable default."""
        accesses = self.connection.accesses
        count = len(accesses)
        super().execute(*args, **kwargs)
        while self.connection.is_in_schema_operation and len(accesses) > count:
            accesses.popitem()


class ObservedDatabase(DatabaseWrapper):
    """An ordinary SQLite database that notes what migrations do to it."""

    SchemaEditorClass = _Editor

    def __init__(self, settings_dict: dict[str, Any], alias: str) -> None:
        super().__init__(settings_dict, alias)
        self.effects: list[Effect] = []
        self.accesses: dict[tuple[int, str, str], None] = {}
        """What the present operation has done, in order: SQLite's action, a table and a column."""
        self.is_in_schema_operation = False

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        """Open the file. The authorizer does not see a statement that comes from the cache."""
        connection = super().get_new_connection({**conn_params, "cached_statements": 0})
        connection.set_authorizer(self._authorize)
        return connection

    def observe(self, migration: Migration, effect: Effect) -> None:
        """Have a migration fill in `effect` when it is applied."""
        self.effects.append(effect)
        observed: list[Any] = list(map(copy, migration.operations))
        for stand_in, operation in zip(observed, migration.operations, strict=True):
            stand_in.database_forwards = partial(self._run, operation, effect)
        migration.operations = observed

    def _authorize(self, action: int, first: str | None, second: str | None, *_: object) -> int:
        if action == sqlite3.SQLITE_ALTER_TABLE:
            self.accesses[action, fold_case(second or ""), ""] = None
        elif action == sqlite3.SQLITE_READ or action in _WRITES:
            self.accesses[action, fold_case(first or ""), fold_case(second or "")] = None
        return sqlite3.SQLITE_OK

    def _tables(self) -> dict[str, set[str]]:
        """Return the columns of each table's key."""
        self.ensure_connection()
        tables = ordinary_tables(self.connection, "main")
        return {name: {"rowid", *map(fold_case, each.key_names)} for name, each in tables.items()}

    def _run(
        self,
        operation: Any,
        effect: Effect,
        app_label: str,
        editor: _Editor,
        old: ProjectState,
        new: ProjectState,
    ) -> None:
        before = self._tables()
        self.is_in_schema_operation = type(operation).__module__ in {
            fields.__name__,
            models.__name__,
        }
        self.accesses.clear()
        operation.database_forwards(app_label, editor, old, new)
        after = self._tables()
        keys = after | before
        for action, table, column in self.accesses:
            if table in keys:
                effect.used.add(table)
                if action in _WRITES and (action != sqlite3.SQLITE_UPDATE or column in keys[table]):
                    effect.rekeyed.add(table)
        if not isinstance(operation, fields.RenameField):
            effect.rekeyed.update(after.keys() & _with_another_key(old, new))
        for each in self.effects:
            for tables in (each.used, each.rekeyed):
                if tables & (before.keys() - after.keys()):  # They may have been renamed.
                    tables.update(after.keys() - before.keys())


def _with_another_key(old: ProjectState, new: ProjectState) -> Iterator[str]:
    """Yield the tables of the models whose primary key is another field now."""
    for label in old.models.keys() & new.models.keys():
        before, after = (
            {name for name, each in state.models[label].fields.items() if each.primary_key}
            for state in (old, new)
        )
        if before != after:
            yield fold_case(new.apps.get_model(*label)._meta.db_table)


def check_effects(effects: Sequence[Effect], plan: Plan, *, is_trusted: bool) -> None:
    """Raise `OperationAborted` unless the plan's rows are what the migrations would have made."""
    sources, parents = plan.sources(), plan.parents()
    for effect in reversed(effects):
        # Code that reads these rows and adds others elsewhere may have moved them there.
        moved = effect.rekeyed if effect.used & sources else set()
        if tables := effect.rekeyed & (sources | parents) or moved:
            reason = gettext(
                "The migration %(name)s adds or deletes rows in %(tables)s, or changes their keys. "
                "So the earlier rows cannot be matched with today's, and some might come back "
                "twice or not at all."
            )
            names = {"name": effect.migration, "tables": ", ".join(sorted(tables))}
            raise _refusal(reason % names, effect, by_hand())
    unknown = [each for each in effects if each.used or each.is_opaque]
    if unknown and not is_trusted:
        reason = gettext(
            "These migrations have code of their own, which may do something else to the earlier "
            "database than it did on the cluster: %(names)s."
        )
        otherwise = gettext(
            "Read them. If they leave %(tables)s alone, or convert each row there without regard "
            "to other rows, add --trust-migrations."
        )
        raise _refusal(
            reason % {"names": ", ".join(each.migration for each in unknown)},
            unknown[-1],
            otherwise % {"tables": ", ".join(sorted(sources))},
        )


def by_hand() -> str:
    """Return the advice for rows that cannot be taken through the migrations."""
    return gettext(
        "Write the earlier database to a file (manage.py raftctl backup FILE --as-of TIME), give "
        "it today's tables, keys and django_migrations, and name that file in place of --as-of."
    )


def _refusal(reason: str, last: Effect, otherwise: str) -> OperationAborted:
    return OperationAborted(
        gettext(
            "%(why)s Nothing was changed.\n"
            "  * If the rows were deleted after %(name)s, which ran at %(time)s: Choose a moment "
            "between that and the deletion.\n"
            "  * Otherwise: %(otherwise)s"
        )
        % {
            "why": reason,
            "name": last.migration,
            "time": format_time(last.applied_ms),
            "otherwise": otherwise,
        }
    )
