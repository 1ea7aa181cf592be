"""No captured write stores -0.0 in a numeric column, and a row that has one can still be changed.

Only SQLite 3.55 and later store the sign in such a column. Every version stores it in a column
without a type, so these tests also run with such a column, which they pass off as numeric.
"""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing

import pytest
from django.db import connection, transaction

from raftdjango.backends.sqlite3.capture import negative_zeros, packing, table_specs
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.flushing import dropping_new_objects

ROWS = "SELECT id, number, note FROM item ORDER BY id"
WRITES = (
    "INSERT OR IGNORE INTO item VALUES ({key}, {number}, '')",
    "REPLACE INTO item VALUES ({key}, {number}, 'replaced')",
    "UPDATE item SET number = {number} WHERE id = {key}",
    "UPDATE item SET number = number * -1.0",
    "UPDATE item SET note = note || 'x' WHERE id <= {key}",
    "DELETE FROM item WHERE id = {key}",
)


@pytest.fixture(params=["real", ""], ids=["real", "imitated"])
def create_table(request, monkeypatch, transactional_db):
    if not request.param:
        monkeypatch.setattr(negative_zeros, "STORES_SIGN", True)
        monkeypatch.setattr(table_specs, "_numeric_columns", lambda table: frozenset({1}))
    sql = f"CREATE TABLE item (id INTEGER PRIMARY KEY, number {request.param}, note TEXT)"
    with dropping_new_objects():
        raw(sql)
        yield sql


@pytest.mark.parametrize("seed", range(3))
def test_transactions_store_what_stock_sqlite_does_except_for_the_sign(create_table, seed):
    draw = random.Random(seed)
    with closing(sqlite3.connect(":memory:")) as stock:
        stock.execute(create_table)
        for _ in range(30):
            with transaction.atomic():
                raw(ROWS)
                for write in draw.choices(WRITES, k=draw.randint(1, 4)):
                    number = draw.choice(["-0.0", "0.0", "-1.5", "NULL"])
                    sql = write.format(key=draw.randrange(3), number=number)
                    raw(sql)
                    stock.execute(sql)
            stock.execute("UPDATE item SET number = number + 0.0")
            assert repr(elsewhere(lambda: raw(ROWS))) == repr(stock.execute(ROWS).fetchall())


@pytest.mark.parametrize(
    ("write", "rows"),
    [("UPDATE item SET note = 'new'", [(1, 0.0, "new")]), ("DELETE FROM item", [])],
)
def test_a_row_that_already_has_the_sign_can_be_changed(create_table, monkeypatch, write, rows):
    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(negative_zeros, "STORES_SIGN", False)
        raw("INSERT INTO item SELECT 1, -0.0, ''")
    with transaction.atomic():
        raw(ROWS)
        raw(write)
    assert repr(elsewhere(lambda: raw(ROWS))) == repr(rows)


def test_a_new_negative_zero_is_sent_as_an_ordinary_row(create_table):
    raw("INSERT INTO item SELECT 1, 0.0, ''")
    with entries() as made, transaction.atomic():
        raw("UPDATE item SET number = number * -1.0")
        raw("INSERT INTO item SELECT 2, -0.0, ''")
    assert kinds(*made) == ["Update", "Insert"]


KEYS = [(key,) for key in range(1, 3_001)]
FILL = "INSERT INTO item SELECT value, %s, '' FROM json_each(%s)"


def fill(number):
    with connection.cursor() as cursor:
        cursor.execute(FILL, [number, str([key for (key,) in KEYS])])


def stored_numbers():
    return {repr(number) for _, number, _ in elsewhere(lambda: raw(ROWS))}


def test_a_large_update_lists_no_negative_zero(create_table):
    fill(0.0)
    with entries() as made, transaction.atomic():
        raw("UPDATE item SET number = number * -1.0")
    assert set(kinds(*made)) == {"ChangeWhere"}
    assert stored_numbers() == {"0.0"}


@pytest.mark.parametrize(
    "sql", ["INSERT INTO item VALUES (%s, %s, '')", "UPDATE item SET number = %s WHERE id = %s"]
)
def test_a_large_executemany_sends_no_negative_zero(create_table, sql):
    is_insert = sql.startswith("INSERT")
    if not is_insert:
        fill(1.5)
    with transaction.atomic(), connection.cursor() as cursor:
        raw(ROWS)
        cursor.executemany(sql, [(key, -0.0) if is_insert else (-0.0, key) for (key,) in KEYS])
    assert stored_numbers() == {"0.0"}


def test_packed_rows_with_a_negative_zero_pass_the_verification(create_table, monkeypatch):
    monkeypatch.setattr(packing, "UNPACKED_BYTES_MAX", 8_192)
    with transaction.atomic():
        raw("INSERT INTO item SELECT 0, -0.0, ''")
        fill(1.5)
    assert stored_numbers() == {"0.0", "1.5"}


@pytest.mark.parametrize(("assignment", "count"), [("note = 'new'", 0), ("number = -0.0", 1)])
def test_removing_the_sign_fires_no_extra_trigger(create_table, assignment, count):
    raw("CREATE VIRTUAL TABLE search USING fts5(text)")
    raw(
        "CREATE TRIGGER changed AFTER UPDATE OF number ON item"
        " BEGIN INSERT INTO search (text) VALUES (NEW.note); END"
    )
    with transaction.atomic():
        raw("INSERT INTO item SELECT 1, -0.0, ''")
        raw(f"UPDATE item SET {assignment}")
    assert len(elsewhere(lambda: raw("SELECT text FROM search"))) == count
    assert stored_numbers() == {"0.0"}
