"""Django's SQL compilers, extended in three ways.

* An INSERT includes a parameter for the auto-increment primary key. The parameter is NULL on the
  first execution, and a replay passes the key that SQLite generated.
* `Now()` in a write is replaced with the current time, so that the statement can be a blind write
  and has the same effect in a replay.
* `select_for_update()` locks rows. See `row_locks.py`.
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
from raftdjango.formats.sql.values import evaluate

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = [
    "SQLAggregateCompiler",
    "SQLCompiler",
    "SQLDeleteCompiler",
    "SQLInsertCompiler",
    "SQLUpdateCompiler",
]

BUILTIN_AUTO_FIELDS = frozenset({AutoField, BigAutoField, SmallAutoField})
_PLAIN_TYPES = frozenset({type(None), bool, int, float, str, bytes, Decimal})
_PLACEHOLDER_HOOKS = ("get_placeholder", "get_placeholder_sql")  # Renamed in Django 6.1.
_NOW_SQL = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW')"
"""The SQL that Django generates for `Now()`."""
_OPAQUE_NODES = (Func, Subquery, Query)
"""Expression types in which a nested `Now()` is replaced with a literal instead of a parameter.

A function's template may repeat an argument, and a subquery uses a separate compiler.
"""


class _NowAsValueMixin:
    """A compiler mixin that replaces `Now()` with the current time."""

    _in_opaque_node = False

    @cached_property
    def _current_time(self) -> str:
        """The current time, cached because SQLite also uses one time for the whole statement."""
        return str(evaluate(_NOW_SQL % ()))

    def compile(self, node: Any) -> Any:
        """Compile an expression, replacing any `Now()` in it with the current time."""
        if self._in_opaque_node or not isinstance(node, _OPAQUE_NODES):
            return super().compile(node)  # type: ignore[misc]
        self._in_opaque_node = True
        try:
            sql, parameters = super().compile(node)  # type: ignore[misc]
        finally:
            self._in_opaque_node = False
        if sql == _NOW_SQL:
            return "%s", [self._current_time]
        if _NOW_SQL in sql:
            sql = sql.replace(_NOW_SQL, f"'{self._current_time}'")
        return sql, parameters


class SQLInsertCompiler(_NowAsValueMixin, compiler.SQLInsertCompiler):
    """An INSERT compiler that adds a parameter for each row's auto-increment primary key."""

    connection: Any
    query: Any
    _key_field: Any = None
    """The auto field that is appended to the query's fields. SQLite generates its values."""
    _precompiled_sql: Any = None
    key_positions: Sequence[int] = ()
    """The positions of the primary key parameters in the most recently compiled statement."""

    def execute_sql(self, returning_fields: Any = None) -> Any:  # type: ignore[override]
        """Insert the rows, and report the generated primary keys to the transaction."""
        if is_shard(self.connection.alias):
            check_insert(self.query, self.connection.alias)
        self.connection.ensure_connection()
        transaction = replication_of(self.connection).transaction
        insert = partial(super().execute_sql, returning_fields)
        self._key_field = self._omitted_auto_field() if transaction.router.pins_keys else None
        if self._key_field is None:
            return insert()
        self.query.fields = [*self.query.fields, self._key_field]
        # Compile now, while the transaction can still yield the write lock, because the fields'
        # `pre_save()` methods may be slow.
        self.returning_fields = returning_fields
        self._precompiled_sql = self.as_sql()
        return transaction.insert_and_pin_keys(insert, self._returned_keys)

    def _returned_keys(self, rows: Sequence[Sequence[Any]]) -> ReturnedKeys:
        keys = self._extract_keys(rows)
        positions = self.key_positions
        keys_by_position = zip(positions, keys, strict=True) if len(keys) == len(positions) else ()
        sql = self._precompiled_sql[-1][0]
        return ReturnedKeys(sql, strip_quotes(self.query.get_meta().db_table), keys_by_position)

    def _extract_keys(self, rows: Sequence[Sequence[Any]]) -> list[Any]:
        """Return the generated primary keys in the result rows, as database values."""
        key_field = self._key_field
        # A custom row factory may return rows of any type.
        rows = [row for row in rows if isinstance(row, (tuple, list))]
        keys = []
        for column, field in enumerate(self.returning_fields or ()):
            if field is key_field:
                keys += [row[column] for row in rows]
        if type(key_field) not in BUILTIN_AUTO_FIELDS:
            keys = [key_field.get_db_prep_value(key, self.connection) for key in keys]
        return keys

    def _omitted_auto_field(self) -> Any:
        """Return the model's auto field if this statement lets SQLite generate its values."""
        field = self.query.model._meta.concrete_model._meta.auto_field
        if field is None or id(field) in map(id, self.query.fields):
            return None
        # A subclass may use a different column type, which SQLite does not auto-increment.
        if type(field) in BUILTIN_AUTO_FIELDS or field.db_type(self.connection) == "integer":
            return field
        return None

    def as_sql(self) -> Any:  # type: ignore[override]
        """Return the SQL, which `execute_sql()` or `BulkCreate` may have compiled in advance."""
        return self._precompiled_sql or self.connection.ops.bulk.sql_for_batch(self, super().as_sql)

    def pre_save_val(self, field: Any, obj: Any) -> Any:
        """Return the value to insert for a field.

        A `db_default` that contains `Now()` is inlined, so that `compile()` can replace the time.
        """
        value = super().pre_save_val(field, obj)
        if type(value) is expressions.DatabaseDefault:
            default = field.db_default
            if hasattr(default, "flatten") and Now in map(type, default.flatten()):
                return default
        return value

    def assemble_as_sql(self, fields: Any, value_rows: Any) -> Any:
        """Return the placeholders and parameters, using NULL for each key that SQLite generates."""
        if self._key_field is None:
            return super().assemble_as_sql(fields, value_rows)
        assert fields[-1] is self._key_field
        rows: Any = [[*row[:-1], None] for row in value_rows]
        placeholders: Any = [("%s",) * len(fields)] * len(rows)
        # Django's implementation accounts for a sixth of the time spent in `bulk_create()`, so skip
        # it if all values are plain.
        has_hooks = any(any(map(hasattr, fields, repeat(name))) for name in _PLACEHOLDER_HOOKS)
        if has_hooks or not _PLAIN_TYPES.issuperset(map(type, chain.from_iterable(rows))):
            placeholders, rows = super().assemble_as_sql(fields, rows)
        self.key_positions = [end - 1 for end in accumulate(map(len, rows))]
        return placeholders, rows


class SQLUpdateCompiler(_NowAsValueMixin, compiler.SQLUpdateCompiler):
    """An UPDATE compiler that replaces `Now()` with the current time."""

    query: Any

    def as_sql(self) -> Any:  # type: ignore[override]
        """Return the SQL. On a shard, reject objects and primary keys from other shards."""
        alias = self.connection.alias
        if is_shard(alias):
            check_update(self.query, alias)
        return super().as_sql()


class SQLDeleteCompiler(_NowAsValueMixin, compiler.SQLDeleteCompiler):
    """A DELETE compiler that replaces `Now()` with the current time."""
