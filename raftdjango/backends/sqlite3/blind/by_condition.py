"""Turns an UPDATE or DELETE with a condition into one operation, whose rows each node finds itself.

Such a statement never makes other writers wait and never conflicts, however many rows it changes.
Its effect must depend only on the table's rows, in whatever order a node visits them.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

from django.db.backends.sqlite3 import base

from raftdjango.entries import ChangeWhere
from raftdjango.sql import casts
from raftdjango.sql.determinism import SQL_LENGTH_MAX, are_repeatable_parameters, repeatable_change
from raftdjango.sql.quoting import quote
from raftdjango.sql.values import converts_exactly, evaluate, to_number

if TYPE_CHECKING:
    from raftdjango.backends.sqlite3.capture.table_specs import TableSpec
    from raftdjango.entries import Row, Value
    from raftdjango.sql.determinism import RowExpression

_NUMERIC, _REAL, _OTHER = "INTEGER or NUMERIC", "REAL", "TEXT or BLOB"
"""The groups of column affinities that convert values differently."""


class _Clause(NamedTuple):
    """One assignment of an UPDATE, or the condition of an UPDATE or DELETE."""

    column: str
    """The quoted name of the assigned column, or empty for the condition."""
    expression: RowExpression
    had_casts: bool
    conversions: tuple[str, ...]
    """How SQLite would convert each parameter; see `casts.parameter_conversions()`."""


def change_where(spec: TableSpec, sql: str, parameters: Row) -> ChangeWhere | None:
    """Return the operation for an UPDATE or DELETE as Django's compilers write it."""
    update, delete = f"UPDATE {quote(spec.name)} ", f"DELETE FROM {quote(spec.name)}"
    if not sql.startswith((f"{update}SET ", delete)):
        return None
    parsed = _parse(sql[len(update if sql.startswith(update) else delete) :].strip())
    if parsed is None:
        return None
    rewritten, clauses = parsed
    columns = tuple(spec.positions.get(clause.column, -1) for clause in clauses if clause.column)
    if -1 in columns or len(set(columns)) < len(columns):
        return None
    if not spec.unique_columns.isdisjoint(columns):
        return None  # Whether a unique constraint fails depends on the order of the rows.
    if len(parameters) != sum(len(clause.conversions) for clause in clauses):
        return None
    values: list[Value] = []
    for clause in clauses:
        own = _convert(
            spec, clause, parameters[len(values) : len(values) + len(clause.conversions)]
        )
        if own is None:
            return None
        values.extend(own)
    return ChangeWhere(spec.table, columns, rewritten, tuple(values))


@lru_cache(maxsize=256)
def _parse(sql: str) -> tuple[str, tuple[_Clause, ...]] | None:
    """Return what follows the table's name, rewritten for the applier, and its clauses."""
    sql = base.FORMAT_QMARK_REGEX.sub("?", sql).replace("%%", "%")
    if len(sql) > SQL_LENGTH_MAX:
        return None
    text = casts.without_casts(sql)
    expressions = repeatable_change(text)
    if expressions is None:
        return None
    clauses = []
    # Going backwards keeps the offsets of the remaining expressions valid while the text grows.
    for column, expression in reversed(expressions):
        start, end = expression.start, expression.end
        original, plain = sql[start:end], text[start:end]
        # Casts can be dropped only from assigned arithmetic. In a comparison, a cast also makes
        # SQLite convert the other side to a number.
        is_copy = expression.names and not expression.has_arithmetic
        if original != plain and (not column or is_copy or not casts.is_arithmetic(plain)):
            return None
        if column and expression.has_arithmetic:
            if not casts.yields_number(plain):
                return None
            # Versions of SQLite disagree on how to store -0.0. Adding 0 changes only that number.
            text = f"{text[:start]}({plain}) + 0 {text[end:]}"
        conversions = casts.parameter_conversions(original)
        clauses.append(_Clause(column, expression, original != plain, conversions))
    return text, tuple(reversed(clauses))


def _convert(spec: TableSpec, clause: _Clause, parameters: Row) -> Row | None:
    """Return a clause's parameters, with the conversions to numbers that SQLite would make.

    Return None if versions of SQLite may disagree, for example when a float becomes a text.
    """
    column, expression, had_casts, _ = clause
    names = expression.names - {quote(spec.name)}
    if not names <= spec.positions.keys():
        return None
    target = _affinity(spec, column) if column else None
    sources = {_affinity(spec, name) for name in names}
    involved = sources | {target} - {None}
    if involved and _OTHER not in involved:
        if target is _NUMERIC and _REAL in sources and not expression.has_arithmetic:
            return None
        numbers = _to_numbers(clause, parameters)
        if numbers is None or expression.has_arithmetic or not column:
            return numbers
        return tuple(map(_whole_float_to_integer, numbers))
    if had_casts:
        return None
    if expression.is_parameter and type(parameters[0]) is not float:
        return parameters
    if expression.may_convert or (column and len(involved) > 1):
        return None
    return parameters if are_repeatable_parameters(parameters) else None


def _affinity(spec: TableSpec, quoted_column: str) -> str:
    position = spec.positions[quoted_column]
    if position in spec.real:
        return _REAL
    return _NUMERIC if position in spec.numeric else _OTHER


def _to_numbers(clause: _Clause, parameters: Row) -> Row | None:
    """Convert the parameters of a clause over numeric columns, or return None if that is unsafe."""
    numbers: list[Value] = []
    for value, conversion in zip(parameters, clause.conversions, strict=True):
        if conversion == casts.BY_COLUMN:
            numbers.append(to_number(value))
        elif conversion:
            numbers.append(evaluate(f"CAST(? AS {conversion})", (value,)))
        elif isinstance(value, str | bytes) and (
            clause.had_casts or not converts_exactly(str(value))
        ):
            return None
        else:
            numbers.append(value)
    return tuple(numbers)


def _whole_float_to_integer(value: Value) -> Value:
    """Make a whole float an integer, so that all versions of SQLite store the same value."""
    if type(value) is float and value.is_integer() and abs(value) < 2**63:
        return int(value)
    return value
