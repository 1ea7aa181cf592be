"""Django's SQL compilers, with three things added.

* A row whose key SQLite chooses has a parameter for it, NULL at first, so that a replay can give the same key.
* `Now()` in a write becomes a value, so that the write need not be executed, and is the same in a replay.
* `select_for_update()` locks rows: see `statements/for_update.py`.
"""

from __future__ import annotations

from decimal import Decimal
from functools import partial
from itertools import accumulate, chain
from typing import TYPE_CHECKING, Any

from django.db.backends.utils import strip_quotes
from django.db.models import AutoField, BigAutoField, Func, SmallAutoField, Subquery
from django.db.models.expressions import DatabaseDefault
from django.db.models.functions import Now
from django.db.models.sql import Query, compiler
from django.db.models.sql.compiler import SQLAggregateCompiler
from django.utils.functional import cached_property

from raftdjango.backends.sqlite3.keys import ToldKeys
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.row_locks import SQLCompiler
from raftdjango.sql.pinning import builtin

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = [
    "SQLAggregateCompiler",
    "SQLCompiler",
    "SQLDeleteCompiler",
    "SQLInsertCompiler",
    "SQLUpdateCompiler",
]

ORDINARY_KEYS = frozenset({AutoField, BigAutoField, SmallAutoField})
_PLAIN = frozenset({type(None), bool, int, float, str, bytes, Decimal})
_PLACEHOLDER_HOOKS = ("get_placeholder", "get_placeholder_sql")  # Django 6.1 has renamed it.
_NOW = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW')"
"""Django's SQL for `Now()`."""
_OPAQUE = (Func, Subquery, Query)
"""Inside these the time is a literal: a function's template may repeat an argument, and a subquery has a
compiler of its own."""


class _NowAsValue:
    """Compiles `Now()` in a write to the present time."""

    _is_inside = False

    @cached_property
    def _now(self) -> str:
        """One time for the whole statement, as SQLite has it."""
        return str(builtin().execute(f"SELECT {_NOW % ()}").fetchone()[0])

    def compile(self, node: Any) -> Any:
        """As Django's, but the present time for `Now()`."""
        if self._is_inside or not isinstance(node, _OPAQUE):
            return super().compile(node)  # type: ignore[misc]
        self._is_inside = True
        try:
            sql, parameters = super().compile(node)  # type: ignore[misc]
        finally:
            self._is_inside = False
        if sql == _NOW:
            return "%s", [self._now]
        return (sql.replace(_NOW, f"'{self._now}'") if _NOW in sql else sql), parameters


class SQLInsertCompiler(_NowAsValue, compiler.SQLInsertCompiler):
    """INSERT."""

    connection: Any
    query: Any
    _key_field: Any = None
    """Whose values this statement leaves to the database; the last of its fields from then on."""
    _made: Any = None
    key_places: Sequence[int] = ()
    """Where these keys are among the parameters of the SQL that was made last."""

    def execute_sql(self, returning_fields: Any = None) -> Any:  # type: ignore[override]
        """Insert the rows."""
        self.connection.ensure_connection()
        transaction = replication_of(self.connection).transaction
        insert = partial(super().execute_sql, returning_fields)
        self._key_field = self._field_without_key() if transaction.pins_keys else None
        if self._key_field is None:
            return insert()
        self.query.fields = [*self.query.fields, self._key_field]
        # Now, while the transaction can yield: the fields' `pre_save()` may take long.
        self.returning_fields = returning_fields
        self._made = self.as_sql()
        return transaction.keeping_keys(insert, self._told_keys)

    def _told_keys(self, rows: Sequence[Sequence[Any]]) -> ToldKeys:
        field, returned = self._key_field, list(self.returning_fields or ())
        # A row factory may make anything.
        rows = [row for row in rows if isinstance(row, tuple | list)]
        keys = [row[place] for place, each in enumerate(returned) if each is field for row in rows]
        if type(field) not in ORDINARY_KEYS:
            keys = [field.get_db_prep_value(key, self.connection) for key in keys]
        places = self.key_places
        by_place = zip(places, keys, strict=True) if len(keys) == len(places) else ()
        return ToldKeys(self._made[-1][0], strip_quotes(self.query.get_meta().db_table), by_place)

    def _field_without_key(self) -> Any:
        """The auto field whose values this statement leaves to the database."""
        field = self.query.model._meta.concrete_model._meta.auto_field
        if field is None or id(field) in map(id, self.query.fields):
            return None
        # A subclass may store something else, which SQLite does not count up.
        ordinary = type(field) in ORDINARY_KEYS or field.db_type(self.connection) == "integer"
        return field if ordinary else None

    def as_sql(self) -> Any:  # type: ignore[override]
        """As Django's; `bulk_create()` has all its SQL made before its first INSERT takes the lock."""
        return self._made or self.connection.ops.bulk.sql_of(self, super().as_sql)

    def pre_save_val(self, field: Any, obj: Any) -> Any:
        """As Django's, but a default with `Now()` is written out: Django 6 would leave it to the table."""
        value = super().pre_save_val(field, obj)
        if type(value) is DatabaseDefault and hasattr(default := field.db_default, "flatten"):
            return default if Now in map(type, default.flatten()) else value
        return value

    def assemble_as_sql(self, fields: Any, value_rows: Any) -> Any:
        """As Django's, with NULL for the key that SQLite chooses."""
        if self._key_field is None:
            return super().assemble_as_sql(fields, value_rows)
        assert fields[-1] is self._key_field
        rows: Any = [[*row[:-1], None] for row in value_rows]
        placeholders: Any = [("%s",) * len(fields)] * len(rows)
        # Django's method takes a sixth of `bulk_create()`'s time, so plain values go past it.
        has_hooks = any(hasattr(field, name) for field in fields for name in _PLACEHOLDER_HOOKS)
        if has_hooks or not _PLAIN.issuperset(map(type, chain.from_iterable(rows))):
            placeholders, rows = super().assemble_as_sql(fields, rows)
        self.key_places = [end - 1 for end in accumulate(map(len, rows))]
        return placeholders, rows


class SQLUpdateCompiler(_NowAsValue, compiler.SQLUpdateCompiler):
    """UPDATE."""


class SQLDeleteCompiler(_NowAsValue, compiler.SQLDeleteCompiler):
    """DELETE."""
