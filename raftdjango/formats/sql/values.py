"""Conversions between Python objects and SQLite's storage classes.

A value is converted twice before it is stored. The `sqlite3` driver adapts the value when binding
it as a parameter, and SQLite then applies the column's affinity (see
https://sqlite.org/datatype3.html). This module reproduces both conversions for blind writes, which
an application process sends to the cluster without executing them locally.
"""

from __future__ import annotations

import atexit
import os
import re
import sqlite3
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from raftdjango.utils.forks import PerProcess

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

Value = None | int | float | str | bytes
Row = tuple[Value, ...]

STORAGE_TYPES = frozenset({type(None), int, float, str, bytes})
"""The Python types of SQLite's five storage classes."""
INTEGER_MIN = -(2**63)
INTEGER_MAX = 2**63 - 1
_ALWAYS_BINDABLE_TYPES = STORAGE_TYPES - {int, float}
_SIZED_TYPES = frozenset({str, bytes})

# Possessive quantifiers prevent quadratic backtracking on a long run of digits.
_NUMBER_PATTERN = re.compile(
    r"\s*[+-]?(?:\d++\.?\d*+|\.\d+)(?:e[+-]?\d+)?\s*", re.IGNORECASE | re.ASCII
)
_INTEGER_PATTERN = re.compile(r"\s*[+-]?\d{1,18}\s*", re.ASCII)


# Conversion from Python to SQLite ----------------------------------------------------------------


class NotBindable(Exception):
    """Raised for a parameter that the driver would reject, or that only the driver can bind."""


def storage_row(values: Sequence[Any]) -> Row:
    """Convert values to plain storage types without using the driver's adapters.

    Buffers and subclasses of the storage types, such as `bool`, are converted. Raise `TypeError`
    for a value of any other type.
    """
    if STORAGE_TYPES.issuperset(map(type, values)):
        return tuple(values)
    return tuple(map(_storage_value, values))


def adapt_row(values: Sequence[Any]) -> tuple[Any, ...]:
    """Apply the driver's adapters and convert the results to plain storage types.

    A value that cannot be converted is passed through, so that the driver raises its usual error.
    """
    return tuple([value if type(value) in STORAGE_TYPES else _adapt(value) for value in values])


def bound_row(values: Sequence[Any]) -> Row:
    """Return the values that the driver would pass to SQLite for the given parameters.

    Raise `NotBindable` if a parameter has an unsupported type or is an out-of-range integer.
    """
    return tuple(
        [
            value
            if type(value) in _ALWAYS_BINDABLE_TYPES
            or (type(value) is int and INTEGER_MIN <= value <= INTEGER_MAX)
            or (type(value) is float and value == value)
            else _bound_value(value)
            for value in values
        ]
    )


def _storage_value(value: Any) -> Value:
    if isinstance(value, int):
        return int(value)
    if isinstance(value, float):
        return float(value)
    if isinstance(value, str):
        return str.__str__(value)
    if isinstance(value, memoryview) and type(value.obj) is bytes:
        # Django wraps `BinaryField` values in a memoryview. Unwrap it to avoid copying large data.
        underlying = value.obj
        is_complete = value.c_contiguous and value.nbytes == len(underlying)
        return underlying if is_complete else bytes(value)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if value is None:
        return None
    raise TypeError(
        f"SQLite cannot store a value of type {type(value).__name__}. Adapt the value first."
    )


def _adapt(value: Any) -> Any:
    value = sqlite3.adapt(value, sqlite3.PrepareProtocol, value)
    try:
        return _storage_value(value)
    except TypeError:
        return value


def _bound_value(value: Any) -> Value:
    bound: Value = value if type(value) in STORAGE_TYPES else _adapt(value)
    if type(bound) not in STORAGE_TYPES:
        raise NotBindable
    if type(bound) is int and not INTEGER_MIN <= bound <= INTEGER_MAX:
        raise NotBindable
    return bound if bound == bound else None  # SQLite stores NaN as NULL.


def size_of(values: Sequence[Any]) -> int:
    """Estimate the number of bytes that the values occupy in a log entry."""
    return len(values) + sum([len(value) for value in values if type(value) in _SIZED_TYPES])


# Conversion from SQLite to Python ----------------------------------------------------------------


def converter(declared_type: str) -> Callable[[bytes], Any] | None:
    """Return the driver's converter for an uppercase column type, or None if there is none."""
    return sqlite3.converters.get(declared_type.partition(" ")[0].partition("(")[0])


def fetched_value(value: Value, declared_type: str) -> Any:
    """Convert `value` as the driver would when fetching it from a column of `declared_type`."""
    convert = converter(declared_type)
    if value is None or convert is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())


# Numeric affinity --------------------------------------------------------------------------------


def is_number(text: str) -> bool:
    """Return whether a column with numeric affinity would convert `text` to a number."""
    return _NUMBER_PATTERN.fullmatch(text) is not None


def converts_exactly(text: str) -> bool:
    """Return whether all SQLite versions convert `text` identically under numeric affinity.

    This holds for non-numeric text and for integers of up to 18 digits. For other numeric text,
    different versions may produce floats that differ in the last bit.
    """
    return not is_number(text) or _INTEGER_PATTERN.fullmatch(text) is not None


def to_number(value: Value) -> Value:
    """Convert numeric text to a number as SQLite would. Return any other value unchanged.

    The conversion uses the local SQLite library, so that a later local query for the same text
    matches the stored value.
    """
    return _text_to_number(value) if type(value) is str and is_number(value) else value


def with_numbers(row: Row, positions: Sequence[int]) -> Row:
    """Return `row` with `to_number()` applied to the values at `positions`, and without -0.0."""
    values = list(row)
    for position in positions:
        # `to_number()` is inlined here to avoid a function call for every inserted value.
        value = row[position]
        if type(value) is str and is_number(value):
            values[position] = _text_to_number(value)
        elif value == 0:
            values[position] = 0  # Only SQLite 3.55 and later would store the sign of -0.0.
    return tuple(values)


@lru_cache(maxsize=10_000)
def _text_to_number(text: str) -> Value:
    number = evaluate("CAST(? AS NUMERIC)", (text,))
    # Normalize -0.0 to 0, because only newer SQLite versions preserve the sign.
    return number or 0


def evaluate(expression: str, parameters: Sequence[Any] = ()) -> Value:
    """Evaluate an SQL expression on a connection that has SQLite's original built-in functions."""
    connection = _scratch_connection.get()
    value: Value = connection.execute(f"SELECT {expression}", parameters).fetchone()[0]
    return value


def _open_scratch_connection() -> sqlite3.Connection:
    # This connection is shared by all threads, so disable its statement cache. Since Python 3.12,
    # threads that use the same cached statement can receive each other's results. See
    # https://github.com/python/cpython/issues/118172.
    connection = sqlite3.connect(
        ":memory:", isolation_level=None, check_same_thread=False, cached_statements=0
    )
    atexit.register(_close_unless_inherited, connection, os.getpid())
    return connection


def _close_unless_inherited(connection: sqlite3.Connection, owner_pid: int) -> None:
    # Another thread may have held the connection's mutex when this process was forked.
    if os.getpid() == owner_pid:
        connection.close()


_scratch_connection = PerProcess(_open_scratch_connection)
