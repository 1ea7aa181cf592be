"""Raw SQL through a cursor."""

from __future__ import annotations

from django.db import connection
from django.db.transaction import atomic

from benchmarks.sweep.case import POSTGRESQL, SQLITE, case, timed
from benchmarks.sweep.project.data import add_authors, add_readings, reading_totals

SQL = "raw SQL"
INSERT = "INSERT INTO sweep_reading (author_id, value, note) VALUES (%s, %s, %s)"
COPY = (
    "INSERT INTO sweep_reading (author_id, value, note) "
    "SELECT author_id, value + 1, note FROM sweep_reading"
)


def parameters(count: int) -> list[tuple[int, int, str]]:
    return [(1, n, f"Reading {n}") for n in range(count)]


@case(SQL, "`execute()` of an `INSERT`, {size} times", size=10, baseline=POSTGRESQL)
def execute(size: int) -> object:
    add_authors()
    with timed(), connection.cursor() as cursor:
        for row in parameters(size):
            cursor.execute(INSERT, row)
    return reading_totals()


@case(SQL, "`execute()` of {size} `INSERT`s in `atomic()`", size=1000, baseline=SQLITE)
def execute_in_atomic(size: int) -> object:
    add_authors()
    rows = parameters(size)
    with timed(), atomic(), connection.cursor() as cursor:
        for row in rows:
            cursor.execute(INSERT, row)
    return reading_totals()


@case(SQL, "`execute()` of {size} `SELECT`s in `atomic()`", size=1000, baseline=SQLITE)
def select_in_atomic(size: int) -> object:
    add_readings(size)
    total = 0
    with timed(), atomic(), connection.cursor() as cursor:
        for n in range(size):
            cursor.execute("SELECT value FROM sweep_reading WHERE id = %s", [n + 1])
            total += cursor.fetchone()[0]
    return total


@case(SQL, "`executemany()` of {size} `INSERT`s in `atomic()`", size=5000, baseline=SQLITE)
def executemany(size: int) -> object:
    add_authors()
    rows = parameters(size)
    with timed(), atomic(), connection.cursor() as cursor:
        cursor.executemany(INSERT, rows)
    return reading_totals()


@case(SQL, "`executemany()` of {size} `UPDATE`s in `atomic()`", size=5000, baseline=SQLITE)
def executemany_updates(size: int) -> object:
    add_readings(size)
    rows = [(2 * n, n + 1) for n in range(size)]
    with timed(), atomic(), connection.cursor() as cursor:
        cursor.executemany("UPDATE sweep_reading SET value = %s WHERE id = %s", rows)
    return reading_totals()


@case(SQL, "`executemany()` of {size} `DELETE`s in nested `atomic()`", size=5000, baseline=SQLITE)
def executemany_deletes(size: int) -> object:
    add_readings(size)
    keys = [(n + 1,) for n in range(size)]
    with timed(), atomic(), atomic(), connection.cursor() as cursor:
        cursor.executemany("DELETE FROM sweep_reading WHERE id = %s", keys)
    return reading_totals()


@case(SQL, "`INSERT ... SELECT` of {size} rows", size=10_000, baseline=SQLITE)
def insert_select(size: int) -> object:
    add_readings(size)
    with timed(), connection.cursor() as cursor:
        cursor.execute(COPY)
    return reading_totals()


@case(SQL, "`INSERT ... SELECT` of {size} rows in `atomic()`", size=10_000, baseline=SQLITE)
def insert_select_in_atomic(size: int) -> object:
    add_readings(size)
    with timed(), atomic(), connection.cursor() as cursor:
        cursor.execute(COPY)
    return reading_totals()


@case(SQL, "`fetchall()` of {size} rows", size=10_000, baseline=SQLITE)
def fetchall(size: int) -> object:
    add_readings(size)
    with timed(), connection.cursor() as cursor:
        cursor.execute("SELECT id, value, note FROM sweep_reading ORDER BY id")
        rows = cursor.fetchall()
    return len(rows), rows[-1]


@case(SQL, "Iterate over a cursor with {size} rows", size=10_000, baseline=SQLITE)
def iterate_cursor(size: int) -> object:
    add_readings(size)
    with timed(), connection.cursor() as cursor:
        cursor.execute("SELECT value FROM sweep_reading")
        return sum(value for (value,) in cursor)
