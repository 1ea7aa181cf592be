"""An UPDATE or DELETE with a condition, as one operation: each node finds the rows by itself.

Such a statement keeps no other writer waiting, however many rows it changes, and meets no conflict.  Its effect
must be a function of the rows, in whatever order a node meets them.  What is not surely so is executed here,
and its rows travel.
"""

from __future__ import annotations

import re
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

from django.db.backends.sqlite3.base import FORMAT_QMARK_REGEX

from raftdjango.backends.sqlite3.blind.by_key import (
    NAME,
    NUMERIC,
    REAL,
    NotLiteral,
    numbers_in,
    storage_row,
)
from raftdjango.entries import ChangeWhere
from raftdjango.sql.determinism import is_exact, may_be_parameters, repeatable_change
from raftdjango.sql.pinning import builtin

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.sqlite3.blind.by_key import Quoted
    from raftdjango.entries import Row, Value
    from raftdjango.sql.determinism import Term

_CAST_PARAMETER = r"CAST\(\? AS (?P<type>NUMERIC|REAL)\)"
_CAST = re.compile(rf"{_CAST_PARAMETER}|CAST(?=\(\()| AS NUMERIC(?=\))")
"""What Django puts around decimal values and calculations.  The log takes no casts."""
_ARITHMETIC = re.compile(rf"(?:{NAME}|[-+*?().\d ])++")
"""Only here may casts go.  In a comparison they also make a number of the other side."""
_COMPARISON = (
    rf"(?:^|\(|\b(?:AND|OR|WHEN) )(?:{NAME}\.)?{NAME} "
    r"(?:(?:[<>]=?|=) \?|BETWEEN \? AND \?|IN \(\?(?:, \?)*+\))(?=$|\)| (?:AND|OR|THEN)\b)"
)
_PARAMETERS = re.compile(rf"(?P<compared>{_COMPARISON})|{_CAST_PARAMETER}|\?")
_TOKEN = re.compile(rf"{NAME}|'[^']*'|\w+|\S")
BY_COLUMN = "by column"


class Expression(NamedTuple):
    """What a statement assigns to a column, or its condition."""

    column: str
    """Quoted; empty for the condition."""
    term: Term
    had_casts: bool
    conversions: tuple[str, ...]
    """What SQLite makes of each parameter: the type of its cast, `BY_COLUMN` if it is stored in a column or
    compared with one, or empty if that is not known."""


def change_where(quoted: Quoted, sql: str, parameters: Sequence[Any]) -> ChangeWhere | None:
    """The statement, as Django's compilers write it, as an operation; None: execute it."""
    update, delete = f"UPDATE {quoted.table} SET ", f"DELETE FROM {quoted.table}"
    if not sql.startswith((update, delete)):
        return None
    read = _read(sql[len(update) - 4 if sql.startswith(update) else len(delete) :].strip())
    if read is None:
        return None
    text, expressions = read
    columns = tuple(quoted.positions.get(each.column, -1) for each in expressions if each.column)
    if -1 in columns or len(set(columns)) < len(columns):
        return None
    if not quoted.spec.kept_unique.isdisjoint(columns):
        return None  # Whether a unique value is taken meanwhile depends on the order.
    if len(parameters) != sum(each.term.parameters for each in expressions):
        return None
    try:
        given = storage_row(parameters)
    except NotLiteral:
        return None
    values: list[Value] = []
    for each in expressions:
        own = _values(quoted, each, given[len(values) : len(values) + each.term.parameters])
        if own is None:
            return None
        values.extend(own)
    return ChangeWhere(quoted.source, columns, text, tuple(values))


@lru_cache(maxsize=256)
def _read(sql: str) -> tuple[str, tuple[Expression, ...]] | None:
    """What follows the table's name, as the applier is to execute it, and its expressions."""
    sql = FORMAT_QMARK_REGEX.sub("?", sql).replace("%%", "%")
    # Of the same length, so that each expression has the same place in both.
    text = _CAST.sub(lambda cast: ("?" if cast["type"] else "").ljust(len(cast[0])), sql)
    found = repeatable_change(text)
    if found is None:
        return None
    assignments, condition = found
    terms = [(f'"{name}"', term) for name, term in assignments]
    expressions = []
    for column, term in terms if condition is None else [*terms, ("", condition)]:
        before, after = sql[term.start : term.end], text[term.start : term.end]
        had_casts = before != after
        is_arithmetic = _ARITHMETIC.fullmatch(after) and (term.calculates or not term.names)
        conversions = _conversions(before.strip())
        if (had_casts and not (column and is_arithmetic)) or len(conversions) != term.parameters:
            return None
        expressions.append(Expression(column, term, had_casts, conversions))
    for _, term in reversed(terms):
        if term.calculates:
            if not _ends_in_calculation(text[term.start : term.end]):
                return None
            # Versions of SQLite do not agree on how to store -0.0, and adding 0 changes no other number.
            text = f"{text[: term.start]}({text[term.start : term.end]}) + 0 {text[term.end :]}"
    return text, tuple(expressions)


def _ends_in_calculation(sql: str) -> bool:
    """Whether the expression comes to a number for sure, unlike `COALESCE(a - 1, b)` or `+a`."""
    depth, before, operators, others = 0, "(", [], []
    for part in _TOKEN.findall(sql):
        depth += (part == "(") - (part == ")")
        if part in {"+", "-", "*"} and before not in {"(", ",", "+", "-", "*"}:
            operators.append(depth)
        elif part not in {"(", ")"}:
            others.append(depth)
        before = part
    return bool(operators) and min(operators) <= min(others, default=0)


def _conversions(sql: str) -> tuple[str, ...]:
    """See `Expression.conversions`."""
    if sql == "?":
        return (BY_COLUMN,)
    found: list[str] = []
    for match in _PARAMETERS.finditer(sql):
        found += [BY_COLUMN if match["compared"] else match["type"] or ""] * match[0].count("?")
    return tuple(found)


def _values(quoted: Quoted, expression: Expression, given: Row) -> Row | None:
    """The expression's parameters, with numbers for texts where SQLite would make some.

    None: versions of SQLite may not agree, as on the last digits of a number that becomes a text.
    """
    column, term, had_casts, _ = expression
    names = {f'"{name}"' for name in term.names} - {quoted.table}
    if not names <= quoted.positions.keys():
        return None
    affinity = quoted.affinity(quoted.positions[column]) if column else ""
    affinities = {quoted.affinity(quoted.positions[name]) for name in names}
    involved = affinities | {affinity} - {""}
    if involved and involved <= {NUMERIC, REAL}:
        if affinity == NUMERIC and REAL in affinities and not term.calculates:
            return None
        numbers = _numbers(expression, given)
        if numbers is None or term.calculates or not column:
            return numbers
        return tuple(map(_stored, numbers))
    if had_casts:
        return None
    if term.is_value and type(given[0]) is not float:
        return given
    if term.relates or (affinity and len(involved) > 1) or not may_be_parameters(given):
        return None
    return given


def _numbers(expression: Expression, given: Row) -> Row | None:
    """The parameters of an expression over numeric columns, converted here; None if that is in doubt."""
    numbers: list[Value] = []
    for value, conversion in zip(given, expression.conversions, strict=True):
        if conversion == BY_COLUMN:
            numbers += numbers_in((value,), (0,))
        elif conversion:
            numbers += builtin().execute(f"SELECT CAST(? AS {conversion})", (value,)).fetchone()
        elif isinstance(value, str | bytes) and (expression.had_casts or not is_exact(str(value))):
            return None
        else:
            numbers.append(value)
    return tuple(numbers)


def _stored(value: Value) -> Value:
    """As all versions of SQLite store it in a numeric column, where floats that are whole become integers."""
    is_whole = type(value) is float and value.is_integer() and abs(value) < 2**63
    return int(value) if is_whole else value  # type: ignore[arg-type]
