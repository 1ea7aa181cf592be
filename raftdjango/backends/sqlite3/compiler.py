"""Django's SQL compilers, with three additions.

* An INSERT has a parameter for an automatic key. It is NULL at first, and a replay gives the key
  that SQLite chose.
* `Now()` in a write becomes a value, so that the write can be sent unexecuted, and is the same in a
  replay.
* `select_for_update()` locks rows: see `row_locks.py`.
"""

from __future__ import annotations

from decimal import Decimal
from functools import partial
from itertools import accumulate, chain, repeat
from typing import TYPE_CHECKING, Any

from django.db.backends.utils import strip_quotes
from django.db.models import AutoField, BigAutoField, Func, SmallAutoField, Subquery, expressions
from django.db.models.functions import Now
from django.db.models.sql import Query, compiler
from django.db.models.sql.compiler import SQLAggregateCompiler
from django.utils.functional import cached_property

from raftdjango.backends.sqlite3.keys import ReturnedKeys
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.row_locks import SQLCompiler
from raftdjango.backends.sqlite3.shard_limits import check_insert, check_update
from raftdjango.conf import is_shard
from raftdjango.sql.values import evaluate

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
"""Inside these nodes the time becomes a literal and not a parameter: a function's template may
repeat an argument, and a subquery has a compiler of its own.
"""


class _NowAsValue:
    """Compiles `Now()` in a write to the present time."""

    _is_inside = False

    @cached_property
    def _present_time(self) -> str:
        """The present time, read once, since SQLite also gives a whole statement one time."""
        return str(evaluate(_NOW % ()))

    def compile(self, node: Any) -> Any:
        """Compile an expression, and replace `Now()` in it by the present time."""
        if self._is_inside or not isinstance(node, _OPAQUE):
            return super().compile(node)  # type: ignore[misc]
        self._is_inside = True
        try:
            sql, parameters = super().compile(node)  # type: ignore[misc]
        finally:
            self._is_inside = False
        if sql == _NOW:
            return "%s", [self._present_time]
        return (sql.replace(_NOW, f"'{self._present_time}'") if _NOW in sql else sql), parameters


class SQLInsertCompiler(_NowAsValue, compiler.SQLInsertCompiler):
    """Compiles INSERTs, with a parameter for each automatic key."""

    connection: Any
    query: Any
    _key_field: Any = None
    """The auto field whose values SQLite chooses. The compiler appends it to the query's fields."""
    _made: Any = None
    key_places: Sequence[int] = ()
    """The positions of the keys among the parameters of the SQL that was compiled last."""

    def execute_sql(self, returning_fields: Any = None) -> Any:  # type: ignore[override]
        """Insert the rows, and tell the transaction which keys SQLite has chosen for them."""
        if is_shard(self.connection.alias):
            check_insert(self.query, self.connection.alias)
        self.connection.ensure_connection()
        transaction = replication_of(self.connection).transaction
        insert = partial(super().execute_sql, returning_fields)
        self._key_field = self._field_without_key() if transaction.committer.pins_keys else None
        if self._key_field is None:
            return insert()
        self.query.fields = [*self.query.fields, self._key_field]
        # Compile while the transaction can still yield, since the fields' `pre_save()` may take
        # long.
        self.returning_fields = returning_fields
        self._made = self.as_sql()
        return transaction.keeping_keys(insert, self._returned_keys)

    def _returned_keys(self, rows: Sequence[Sequence[Any]]) -> ReturnedKeys:
        field, returned = self._key_field, list(self.returning_fields or ())
        # The project's row factory may return any object.
        rows = [row for row in rows if isinstance(row, (tuple, list))]
        keys = [row[place] for place, each in enumerate(returned) if each is field for row in rows]
        if type(field) not in ORDINARY_KEYS:
            keys = [field.get_db_prep_value(key, self.connection) for key in keys]
        places = self.key_places
        by_place = zip(places, keys, strict=True) if len(keys) == len(places) else ()
        return ReturnedKeys(
            self._made[-1][0], strip_quotes(self.query.get_meta().db_table), by_place
        )

    def _field_without_key(self) -> Any:
        """Return the auto field whose values this statement leaves to SQLite, if there is one."""
        field = self.query.model._meta.concrete_model._meta.auto_field
        if field is None or id(field) in map(id, self.query.fields):
            return None
        # A subclass may store something else, which SQLite does not count up.
        ordinary = type(field) in ORDINARY_KEYS or field.db_type(self.connection) == "integer"
        return field if ordinary else None

    def as_sql(self) -> Any:  # type: ignore[override]
        """Return the SQL, which `execute_sql` or `BulkCreate` may have compiled in advance."""
        return self._made or self.connection.ops.bulk.sql_of(self, super().as_sql)

    def pre_save_val(self, field: Any, obj: Any) -> Any:
        """Return a field's value. A `db_default` with `Now()` is written out, to become a value."""
        value = super().pre_save_val(field, obj)
        is_default = type(value) is expressions.DatabaseDefault
        if is_default and hasattr(default := field.db_default, "flatten"):
            return default if Now in map(type, default.flatten()) else value
        return value

    def assemble_as_sql(self, fields: Any, value_rows: Any) -> Any:
        """Return placeholders and parameters, with NULL for each key that SQLite chooses."""
        if self._key_field is None:
            return super().assemble_as_sql(fields, value_rows)
        assert fields[-1] is self._key_field
        rows: Any = [[*row[:-1], None] for row in value_rows]
        placeholders: Any = [("%s",) * len(fields)] * len(rows)
        # Django's method takes a sixth of `bulk_create()`'s time, so plain values go past it.
        has_hooks = any(any(map(hasattr, fields, repeat(name))) for name in _PLACEHOLDER_HOOKS)
        if has_hooks or not _PLAIN.issuperset(map(type, chain.from_iterable(rows))):
            placeholders, rows = super().assemble_as_sql(fields, rows)
        self.key_places = [end - 1 for end in accumulate(map(len, rows))]
        return placeholders, rows


class SQLUpdateCompiler(_NowAsValue, compiler.SQLUpdateCompiler):
    """Compiles UPDATEs, with a value in place of `Now()`."""

    query: Any

    def as_sql(self) -> Any:  # type: ignore[override]
        """Return the SQL. In a shard, refuse the objects and keys of another."""
        if is_shard(alias := self.connection.alias):
            check_update(self.query, alias)
        return super().as_sql()


class SQLDeleteCompiler(_NowAsValue, compiler.SQLDeleteCompiler):
    """Compiles DELETEs, with a value in place of `Now()`."""
