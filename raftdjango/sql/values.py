"""SQLite's storage values, and the conversions between them and Python's objects.

A value is converted twice on its way into a table: the `sqlite3` driver adapts it when it binds a
parameter, and SQLite applies the column's affinity (https://sqlite.org/datatype3.html). This module
does the same for statements that a worker sends to the cluster without executing them.
"""

from __future__ import annotations

import atexit
import re
import sqlite3
from functools import lru_cache
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

Value = None | int | float | str | bytes
Row = tuple[Value, ...]

STORAGE_TYPES = frozenset({type(None), int, float, str, bytes})
"""The Python types of SQLite's five storage classes."""
INTEGER_MIN, INTEGER_MAX = -(2**63), 2**63 - 1
_ALWAYS_BINDABLE = STORAGE_TYPES - {int, float}

# The quantifiers are possessive: backtracking over a long run of digits would take quadratic time.
_NUMBER = re.compile(r"\s*[+-]?(?:\d++\.?\d*+|\.\d+)(?:e[+-]?\d+)?\s*", re.IGNORECASE | re.ASCII)
_INTEGER = re.compile(r"\s*[+-]?\d{1,18}\s*", re.ASCII)


# From Python to SQLite: what the driver does -----------------------------------------------------


class NotBindable(Exception):
    """The driver would refuse a parameter, or only the driver knows how to bind it."""


def storage_row(values: Sequence[Any]) -> Row:
    """Convert subclasses of the storage types, such as `bool`, and byte buffers to those types.

    The driver's adapters are not used. Raise `TypeError` for a value of any other type.
    """
    if STORAGE_TYPES.issuperset(map(type, values)):
        return tuple(values)
    return tuple(map(_storage_value, values))


def adapt_row(values: Sequence[Any]) -> tuple[Any, ...]:
    """Apply the driver's adapters, and convert the results as `storage_row()` does.

    A value that cannot be converted is kept, so that the driver raises its own error for it.
    """
    return tuple([value if type(value) in STORAGE_TYPES else _adapt(value) for value in values])


def bound_row(values: Sequence[Any]) -> Row:
    """Return the values that SQLite would receive for these parameters, or raise `NotBindable`."""
    return tuple(
        [
            value
            if type(value) in _ALWAYS_BINDABLE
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
    if isinstance(value, memoryview) and type(whole := value.obj) is bytes:
        # Django wraps the value of a `BinaryField`, which may be too large to copy.
        return whole if value.c_contiguous and value.nbytes == len(whole) else bytes(value)
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    if value is None:
        return None
    raise TypeError(f"{type(value).__name__} is no SQLite storage class; adapt the value first.")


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
    return bound if bound == bound else None  # SQLite stores a NaN as NULL.


def size_of(values: Sequence[Any]) -> int:
    """Estimate how many bytes the values take in a log entry."""
    return len(values) + sum([len(each) for each in values if type(each) in {str, bytes}])


# From SQLite to Python ---------------------------------------------------------------------------


def converter(declared_type: str) -> Callable[[bytes], Any] | None:
    """Return the driver's converter for columns of `declared_type` (in upper case), if any."""
    return sqlite3.converters.get(declared_type.partition(" ")[0].partition("(")[0])


def fetched_value(value: Value, declared_type: str) -> Any:
    """Return the object that the driver would fetch for `value` in a column of that type."""
    convert = converter(declared_type)
    if value is None or convert is None:
        return value
    return convert(value if isinstance(value, bytes) else str(value).encode())


# Numeric affinity: what SQLite does --------------------------------------------------------------


def is_number(text: str) -> bool:
    """Return whether a numeric column converts `text` to a number."""
    return _NUMBER.fullmatch(text) is not None


def converts_exactly(text: str) -> bool:
    """Return whether `text` is either not a number or an integer of at most 18 digits.

    Versions of SQLite disagree on the last bit when they convert any other text to a number.
    """
    return not is_number(text) or _INTEGER.fullmatch(text) is not None


def to_number(value: Value) -> Value:
    """Convert a numeric text as a numeric column would, and return any other value unchanged.

    This process's SQLite converts it, so that a local query with the same text finds the value.
    """
    return _text_to_number(value) if type(value) is str and is_number(value) else value


def with_numbers(row: Row, positions: Sequence[int]) -> Row:
    """Return `row` with `to_number()` applied to the values at `positions`."""
    values = list(row)
    for position in positions:
        # This repeats `to_number()` to save a call for each value of an INSERT.
        if type(value := row[position]) is str and is_number(value):
            values[position] = _text_to_number(value)
    return tuple(values)


@lru_cache(maxsize=10_000)
def _text_to_number(text: str) -> Value:
    # Only newer versions of SQLite keep the sign of -0.0.
    return evaluate("CAST(? AS NUMERIC)", (text,)) or 0


def evaluate(expression: str, parameters: Sequence[Any] = ()) -> Value:
    """Have SQLite evaluate an expression with its built-in functions, none of them replaced."""
    value: Value = _scratch_connection().execute(f"SELECT {expression}", parameters).fetchone()[0]
    return value


@lru_cache(maxsize=1)
def _scratch_connection() -> sqlite3.Connection:
    # All threads share this connection. From Python 3.12 on they could also share a cached
    # statement and get each other's results: https://github.com/python/cpython/issues/118172
    connection = sqlite3.connect(
        ":memory:", isolation_level=None, check_same_thread=False, cached_statements=0
    )
    atexit.register(connection.close)
    return connection
