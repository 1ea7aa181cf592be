"""Django's SQL compilers, with five things added.

* A row whose key the database would choose says so: by a key that is NULL (`statements/keys.py`).
* The text of an ordinary INSERT comes from a cache, and is the same as Django's.
* `Now()` in a write becomes a value, so that the write need not be executed, and is the same in a replay.
* Outside of blocks, a statement of known rows and literal values goes to the applier without being
  executed here (`blind`).
* Rows read with `select_for_update()` are noted, to be checked when the block commits.

Rows are captured by triggers, so a statement that none of this concerns needs nothing from here.
"""

from __future__ import annotations

import datetime as dt
import sqlite3
from decimal import Decimal
from functools import lru_cache
from itertools import chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from django.core.exceptions import EmptyResultSet
from django.db import transaction
from django.db.backends.sqlite3.operations import DatabaseOperations
from django.db.models import NOT_PROVIDED, AutoField, BigAutoField, Func, SmallAutoField, Subquery
from django.db.models.expressions import DatabaseDefault
from django.db.models.functions import Now
from django.db.models.sql import Query, compiler
from django.db.models.sql.compiler import SQLAggregateCompiler
from django.db.models.sql.constants import MULTI, NO_RESULTS, ROW_COUNT
from django.utils.functional import cached_property

from raftdjango.backends.sqlite3.statements import blind
from raftdjango.backends.sqlite3.statements.facts import SQLITES_OWN
from raftdjango.backends.sqlite3.statements.for_update import SQLCompiler
from raftdjango.backends.sqlite3.statements.where import change_where
from raftdjango.backends.sqlite3.transactions import commit, pieces
from raftdjango.writeset import WHERE_LEVEL, ChangeWhere
from raftdjango.writeset.pinning import builtin

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.writeset import BlindInsert, Verdict

__all__ = [
    "SQLAggregateCompiler",
    "SQLCompiler",
    "SQLDeleteCompiler",
    "SQLInsertCompiler",
    "SQLUpdateCompiler",
]

LEVEL_OF_KEYS = 2
"""From which the applier chooses keys; before it, such a row is written here first."""
ANSWERS = frozenset({ROW_COUNT, NO_RESULTS})
"""What may be asked of a blind statement."""
SCHEMA_ATTEMPTS = 3
"""How often a blind statement is made anew for a schema that moved, before it is executed here."""
ORDINARY_KEYS = frozenset({AutoField, BigAutoField, SmallAutoField})
PLAIN = frozenset(
    {type(None), bool, int, float, str, bytes, Decimal, dt.date, dt.datetime, dt.time}
)
"""Types of values that can be nothing but a parameter."""
_HAS_RETURNING = sqlite3.sqlite_version_info >= (3, 35)
_NOW = "STRFTIME('%%Y-%%m-%%d %%H:%%M:%%f', 'NOW')"
"""Django's SQL for `Now()`."""
_OPAQUE = (Func, Subquery, Query)
"""Inside these the time is a literal: a function's template may repeat an argument, and a subquery has a
compiler of its own."""
_SIZED = frozenset({str, bytes, memoryview})
_COLUMN, _COLUMN_AND_CLASS = attrgetter("column"), attrgetter("column", "__class__")


class InsertText(NamedTuple):
    """What the INSERTs of the same fields have in common."""

    columns: tuple[str, ...]
    head: str
    tail: str
    row: tuple[str, ...]
    """The placeholders of a row of plain values; none where a field may write its own."""

    def sql(self, placeholders: Sequence[Sequence[str]], rows: Sequence[Sequence[Any]]) -> Any:
        """The statement for these rows, as `as_sql()` gives it."""
        values = "), (".join(map(", ".join, placeholders))
        return [(self.head + values + self.tail, tuple(chain.from_iterable(rows)))]


@lru_cache(maxsize=1_000)
def _insert_text(
    table: str,
    fields: tuple[tuple[str, type], ...],
    returning: tuple[str, ...],
) -> InsertText:
    """`fields`: the column and the class of each."""
    quote = DatabaseOperations(None).quote_name  # type: ignore[arg-type]
    names = ", ".join(quote(column) for column, _ in fields)
    answers = ", ".join(f"{quote(table)}.{quote(column)}" for column in returning)
    # Django's versions call the method differently.
    is_plain = not any("placeholder" in name for _, kind in fields for name in dir(kind))
    return InsertText(
        tuple(column for column, _ in fields),
        f"INSERT INTO {quote(table)} ({names}) VALUES (",
        f") RETURNING {answers}" if returning else ")",
        ("%s",) * len(fields) if is_plain else (),
    )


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
    _rows: tuple[tuple[str, ...], list[list[Any]]] | None = None
    """Columns and parameters of the objects prepared last, when these are nothing but values."""
    _made: Any = None
    """What was prepared to be read here, for Django's own method to execute: SQL, or the text for `_rows`."""

    def execute_sql(self, returning_fields: Any = None) -> Any:  # type: ignore[override]
        """Insert the rows."""
        replication: Replication = self.connection.replication
        is_alone = replication.in_true_autocommit()
        if not is_alone and replication.nested.keeps_rows:
            return super().execute_sql(returning_fields)
        self._key_field = self._field_without_key()
        if self._key_field is not None:
            self.query.fields = [*self.query.fields, self._key_field]
        self.returning_fields = returning_fields
        if not is_alone:
            self._made = self.connection.ops.bulk.sql_of(self)
            return super().execute_sql(returning_fields)
        self._made = self._prepare()
        if (count := len(self.query.objs)) > 1 and pieces.is_large(count, self._size()):
            # Only blocks travel in pieces, and Django 6 opens none for a single batch.
            with transaction.atomic(using=self.connection.alias):
                return super().execute_sql(returning_fields)
        for _ in range(SCHEMA_ATTEMPTS):
            operations = self._operations(replication)
            if not operations:
                break
            verdict = commit.propose_blind(replication, operations)
            if verdict is not None:
                self._made = None
                return self._answer(operations, verdict)
        return super().execute_sql(returning_fields)

    def _field_without_key(self) -> Any:
        """The auto field whose values this statement leaves to the database."""
        field = self.query.model._meta.auto_field
        if field is None or id(field) in map(id, self.query.fields):
            return None
        # A subclass may store something else, which SQLite does not count up.
        ordinary = type(field) in ORDINARY_KEYS or field.db_type(self.connection) == "integer"
        return field if ordinary else None

    def as_sql(self) -> Any:  # type: ignore[override]
        """The same as Django's, but for `Now()`."""
        made, self._made = self._made or self._prepare(), None
        if not isinstance(made, InsertText):
            return made
        assert self._rows
        return made.sql([made.row] * len(self._rows[1]), self._rows[1])

    def _prepare(self) -> Any:
        """Ask the fields for their values, once.  The SQL; if all are plain values, only its text."""
        query, key, self._rows = self.query, self._key_field, None
        fields = query.fields
        if query.on_conflict is not None or not fields or not _HAS_RETURNING:
            return super().as_sql()
        for field in fields:
            if field.db_default is not NOT_PROVIDED:
                return super().as_sql()  # Django's versions treat these differently.
        text = _insert_text(
            query.model._meta.db_table,
            tuple(map(_COLUMN_AND_CLASS, fields)),
            tuple(map(_COLUMN, self.returning_fields or ())),
        )
        given, rows, is_plain = fields if key is None else fields[:-1], [], bool(text.row)
        read, prepare = super().pre_save_val, self.prepare_value
        for obj in query.objs:
            row = [prepare(field, read(field, obj)) for field in given]
            is_plain = is_plain and PLAIN.issuperset(map(type, row))
            if key is not None:
                row.append(None)
            rows.append(row)
        if not is_plain:
            return text.sql(*self.assemble_as_sql(fields, rows))
        self._rows = text.columns, rows
        return text

    def pre_save_val(self, field: Any, obj: Any) -> Any:
        """As Django's, but a default with `Now()` is written out: Django 6 would leave it to the table."""
        value = super().pre_save_val(field, obj)
        default = field.db_default
        if type(value) is DatabaseDefault and hasattr(default, "flatten"):
            return default if Now in map(type, default.flatten()) else value
        return value

    def assemble_as_sql(self, fields: Any, value_rows: Any) -> Any:
        """Placeholders and parameters; remembered when all are values."""
        if self._key_field is not None:
            assert fields[-1] is self._key_field
            value_rows = [[*row[:-1], None] for row in value_rows]
        placeholder_rows, param_rows = super().assemble_as_sql(fields, value_rows)
        plain = ("%s",) * len(fields)
        literal = fields[0] is not None and all(
            tuple(placeholders) == plain and len(parameters) == len(plain)
            for placeholders, parameters in zip(placeholder_rows, param_rows, strict=True)
        )
        # A copy: Django goes on to append to its list.
        self._rows = (tuple(map(_COLUMN, fields)), list(param_rows)) if literal else None
        return placeholder_rows, param_rows

    def bytes_to_commit(self) -> int:
        """What the rows of the SQL made last add to the write-set at least.

        0 where they may be ignored, or undone by a block around `bulk_create()`.
        """
        is_alone = self.connection.commit_on_exit and len(self.connection.atomic_blocks) == 1
        return self._size() if is_alone and self.query.on_conflict is None else 0

    def _size(self) -> int:
        if self._rows is None:
            return 0
        columns, rows = self._rows
        return len(columns) * len(rows) + sum(
            [len(each) for row in rows for each in row if type(each) in _SIZED]
        )

    def _operations(self, replication: Replication) -> tuple[BlindInsert, ...]:
        """The rows as blind operations; empty if the statement needs executing."""
        if self._rows is None or self.query.on_conflict is not None:
            return ()
        columns, rows = self._rows
        if self._key_field is not None and replication.client.level() < LEVEL_OF_KEYS:
            return ()
        shape = replication.insert_shape(self.query.model._meta.db_table, columns)
        if shape is None:
            return ()
        is_known = self._key_field is None and self._known_keys() is not None
        returning = () if is_known else tuple(map(_COLUMN, self.returning_fields or ()))
        operations = []
        for row in rows:
            if (operation := blind.insert_operation(shape, row, returning)) is None:
                return ()
            operations.append(operation)
        return tuple(operations)

    def _returns_key_alone(self) -> bool:
        auto_field, asked = self.query.model._meta.auto_field, self.returning_fields or ()
        return auto_field is not None and len(asked) == 1 and asked[0].column == auto_field.column

    def _known_keys(self) -> Any:
        """The answer where it is only the integer key, which is stored as it was given."""
        if self._key_field is not None or not self._returns_key_alone():
            return None
        auto_field = self.query.model._meta.auto_field
        assert self._rows
        columns, rows = self._rows
        place = columns.index(auto_field.column)
        keys = [row[place] for row in rows]
        return [(key,) for key in keys] if all(type(key) is int for key in keys) else None

    def _answer(self, operations: tuple[BlindInsert, ...], verdict: Verdict) -> Any:
        """What a blind insert gives to user code."""
        if not self.returning_fields:
            return []
        if type(self._key_field) in ORDINARY_KEYS and self._returns_key_alone():
            return list(verdict.rows)  # Integers, for which Django has no converters.
        table = operations[0].table
        answer = self._known_keys()
        if answer is None:
            order = blind.returned_order(table, [field.column for field in self.returning_fields])
            declared = [field.db_type(self.connection) for field in self.returning_fields]
            answer = [
                tuple(
                    as_driver_returns(row[i], kind) for i, kind in zip(order, declared, strict=True)
                )
                for row in verdict.rows
            ]
        cols = [field.get_col(table.name) for field in self.returning_fields]
        if converters := self.get_converters(cols):
            answer = self.apply_converters(answer, converters)
        return list(answer)


def as_driver_returns(value: Any, declared_type: str | None) -> Any:
    """A storage value as the driver gives it for a column of that declared type."""
    if value is None or not declared_type:
        return value
    name = declared_type.partition(" ")[0].partition("(")[0].upper()
    convert = sqlite3.converters.get(name)
    if convert is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())


class _ByKey(_NowAsValue):
    """What UPDATE and DELETE have in common."""

    connection: Any
    query: Any
    _made: Any = None
    """SQL that was made to be read here, for Django's own method to execute."""

    def as_sql(self, *args: Any, **kwargs: Any) -> Any:
        made, self._made = self._made, None
        return made or super().as_sql(*args, **kwargs)  # type: ignore[misc]

    def _by_key(self, result_type: str, read: Any, execute: Any) -> Any:
        """Propose the statement as `read` reads it, or `execute` it."""
        replication: Replication = self.connection.replication
        if not replication.in_true_autocommit():
            return execute(result_type)
        try:
            made = self.as_sql()
        except EmptyResultSet:
            return execute(result_type)
        for _ in range(SCHEMA_ATTEMPTS):
            operation = self._operation(read, *made)
            if operation is None:
                break
            verdict = commit.propose_blind(replication, (operation,))
            if verdict is not None:
                return verdict.row_count if result_type == ROW_COUNT else 0
            if isinstance(operation, ChangeWhere):
                break
        self._made = made
        return execute(result_type)

    def _operation(self, read: Any, sql: str, parameters: Any) -> Any:
        """The statement as a blind operation; None if it is none."""
        replication: Replication = self.connection.replication
        quoted = replication.quoted(self.query.get_meta().db_table)
        if quoted is None or replication.has_triggers(quoted.source.name, in_reach=True):
            return None  # Triggers do what they do on this machine, once.
        if quoted.spec.needs_executing:
            return None
        operation = read(quoted, sql, parameters)
        if operation is not None or replication.client.level() < WHERE_LEVEL:
            return operation
        overrides = replication.transaction.connection.overrides(SQLITES_OWN)
        return None if overrides else change_where(quoted, sql, parameters)


class SQLUpdateCompiler(_ByKey, compiler.SQLUpdateCompiler):
    """UPDATE."""

    def execute_sql(self, result_type: Any) -> Any:  # type: ignore[override]
        """Update; answers the number of rows."""
        if self.query.related_updates or result_type not in ANSWERS:
            return super().execute_sql(result_type)
        return self._by_key(result_type, blind.update_operation, super().execute_sql)


class SQLDeleteCompiler(_ByKey, compiler.SQLDeleteCompiler):
    """DELETE."""

    def execute_sql(self, result_type: Any = MULTI, *args: Any, **kwargs: Any) -> Any:
        """Delete; answers the number of rows."""
        if result_type not in ANSWERS:
            return super().execute_sql(result_type, *args, **kwargs)
        if self.connection.replication.begins_block():
            return self._begin_block(result_type)
        return self._by_key(result_type, blind.delete_operation, super().execute_sql)

    def _begin_block(self, result_type: Any) -> Any:
        """As `QuerySet.delete()` does it: perhaps nothing else follows in the block."""
        try:
            made = self.as_sql()
        except EmptyResultSet:
            return super().execute_sql(result_type)
        change = self._operation(lambda *_: None, *made)
        if change is not None:
            count = self.connection.replication.statements.delete_at_commit(*made, change)
            if count is not None:
                return count if result_type == ROW_COUNT else 0
        self._made = made
        return super().execute_sql(result_type)
