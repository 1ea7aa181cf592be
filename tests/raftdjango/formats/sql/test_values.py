"""Python's values are converted as the driver and SQLite convert them."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftdjango.formats.sql.values import NotBindable, adapt_row, bound_row, is_number


@pytest.mark.parametrize("value", [2**63, -(2**63) - 1, object(), [1], 1j])
def test_unbindable_value_is_not_adapted_and_cannot_be_bound(value):
    assert adapt_row([value])[0] is value
    with pytest.raises(NotBindable):
        bound_row([value])


def test_adapting_copies_a_buffer_that_may_change():
    buffer = bytearray(b"a")
    row = adapt_row([buffer, memoryview(buffer), True])
    buffer[0] = 0
    assert repr(row) == "(b'a', b'a', 1)"


@given(st.text("019.eE+-x_ \t\n", max_size=7))
def test_a_text_is_a_number_if_a_numeric_column_converts_it(text):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("CREATE TABLE t (a NUMERIC)")
        connection.execute("INSERT INTO t VALUES (?)", (text,))
        (stored,) = connection.execute("SELECT a FROM t").fetchone()
    assert is_number(text) is not isinstance(stored, str)
