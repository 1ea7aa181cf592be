"""The cursor recognizes blind writes, so Django's hooks see them like any other statement."""

from __future__ import annotations

import datetime as dt
import sqlite3
from contextlib import closing
from decimal import Decimal

import pytest
from django.db import DatabaseError, OperationalError, connection
from django.db.backends.utils import CursorWrapper
from django.db.models import F
from django.db.models.sql.compiler import SQLCompiler, SQLInsertCompiler

from tests.support.backend.blind_models import NamedKey
from tests.support.backend.blind_support import committed
from tests.support.backend.helpers import elsewhere, entries, raw
from tests.support.flushing import drop_tables

pytestmark = [pytest.mark.extended, committed]
VERBS = ["INSERT", "UPDATE", "UPDATE", "UPDATE", "DELETE"]
KINDS = [["BlindInsert"], ["BlindUpdate"], ["BlindUpdate"], ["ChangeWhere"], ["Delete"]]


def write_in_five_ways():
    named = NamedKey.objects.create(name="k")
    named.save()
    NamedKey.objects.filter(pk="k").update(value="a")
    NamedKey.objects.filter(value="a").update(value=F("name"))
    NamedKey.objects.all().delete()


def writes(statements):
    return [verb for sql in statements if (verb := sql.split()[0]) in VERBS]


def test_a_wrapper_of_the_compilers_sees_every_write(monkeypatch, proposed):
    seen = []

    def wrap(original):
        def execute_sql(self, *args, **kwargs):
            seen.append(type(self.query).__name__.removesuffix("Query").upper() or "SELECT")
            return original(self, *args, **kwargs)

        return execute_sql

    for kind in (SQLCompiler, SQLInsertCompiler):
        monkeypatch.setattr(kind, "execute_sql", wrap(kind.execute_sql))
    write_in_five_ways()
    assert (writes(seen), proposed) == (VERBS, KINDS)


def test_a_wrapper_of_the_cursor_sees_every_write(monkeypatch, proposed):
    seen = []
    original = CursorWrapper.execute

    def execute(self, sql, params=None):
        seen.append(sql)
        return original(self, sql, params)

    monkeypatch.setattr(CursorWrapper, "execute", execute)
    write_in_five_ways()
    assert (writes(seen), proposed) == (VERBS, KINDS)


def test_an_execute_wrapper_sees_every_write(proposed):
    seen = []

    def wrapper(execute, sql, *others):
        seen.append(sql)
        return execute(sql, *others)

    with connection.execute_wrapper(wrapper):
        write_in_five_ways()
    assert (writes(seen), proposed) == (VERBS, KINDS)


def test_debug_mode_logs_every_write_and_keeps_blind_writes(settings, proposed):
    settings.DEBUG = True
    connection.queries_log.clear()
    write_in_five_ways()
    assert (writes(query["sql"] for query in connection.queries), proposed) == (VERBS, KINDS)


# -- raw SQL that looks like Django's -----------------------------------------------------------


@pytest.fixture
def make():
    """Yield a function that executes SQL to create tables `t` and `u`. Drop both afterwards."""
    yield lambda script: [raw(sql) for sql in script.split(";")]
    drop_tables("t", "u")


KEY = "id integer PRIMARY KEY AUTOINCREMENT"
PLAIN = f"{KEY}, a text UNIQUE, b integer NOT NULL DEFAULT 7 CHECK (b > 0)"
ID = 'INSERT INTO "t" ("id", "a") VALUES (%s, %s)'
IDS = f"{ID}, (%s, %s)"
AB = 'INSERT INTO "t" ("id", "a", "b") VALUES (%s, %s, %s)'
SET = 'UPDATE "t" SET "a" = %s WHERE "t"."id" IN (%s, %s)'
DELETE = 'DELETE FROM "t" WHERE "t"."id" IN (%s, %s)'
TWO = (IDS, None, "x", None, "y")


def new(*values, sql=ID):
    """Return one INSERT per value, leaving SQLite to choose the primary key."""
    return [(sql, None, value) for value in values]


PROGRAMS = {
    "rows": (PLAIN, TWO, (ID, 9, "z"), *new("w"), (IDS, None, "u", 5, "v")),
    "mixed keys": (PLAIN, (f"{IDS}, (%s, %s)", None, "x", 50, "y", None, "z")),
    "odd keys": (PLAIN, *[(ID, key, repr(key)) for key in ("5", 6.0, -1, 0, "x", 1.5, b"7", 5)]),
    "constraints": (PLAIN, TWO, *new("x", "x"), (AB, 5, 5, None), (AB, 5, 5, 0), (IDS, 5, 5, 6, 5)),
    "parameters": (PLAIN, (ID, 1), (ID, 1, 2, 3), *new(2**63, [1], "a\0b"), (SET, 1)),
    "a surrogate": (PLAIN, TWO, *new("\ud800"), (SET, "\ud800", 1, 9), (DELETE, "\ud800", 1)),
    "names": (
        PLAIN,
        *new("x", sql=ID.replace('"a"', '"A"')),
        *new("y", sql=ID.replace('"t"', '"T"')),
        *new("z", sql=ID.replace('"a"', '"c"')),
        *new("z", sql=ID.replace('"t"', '"missing"')),
        *new("z", sql=f'{ID} RETURNING "t"."b", "t"."id", "t"."b"'),
    ),
    "updates": (PLAIN, TWO, (SET, "z", 1, 9), (SET, "w", 1, 2), (SET, 3, "1", 1.0), (SET, 1, 8, 9)),
    "deletes": (PLAIN, TWO, (DELETE, 1, "1"), (DELETE, None, 9), ('DELETE FROM "t"',)),
    "no AUTOINCREMENT": ("id integer PRIMARY KEY, a", TWO, (DELETE, 2, 2), *new("z"), (ID, 9, "w")),
    "a text key": ("id text PRIMARY KEY, a", (ID, "k", 1), (ID, "l", 2), (SET, 3, "k", "l")),
    "numbers for a text key": ("id text PRIMARY KEY, a", (ID, 1, 1), (SET, 3, 1, "1")),
    "no rowid": ("id int PRIMARY KEY, a) WITHOUT ROWID --", (ID, 5, "x"), *new("y")),
    "strict": (f"{KEY}, a integer) STRICT --", *new("1", "x", 1.5), (SET, "x", 1, 2)),
    "a late parent": (f"{KEY}, a REFERENCES t", (IDS, 1, 2, 2, None), *new(99), (DELETE, 2, 1)),
    "a cascade": (f"{KEY}, a REFERENCES t ON DELETE CASCADE", *new(None, 1), (DELETE, 2, 1)),
    "a restriction": (f"{KEY}, a REFERENCES t ON DELETE RESTRICT", *new(None, 1), (DELETE, 2, 1)),
    **{
        f"returning {declared}": (
            f"{KEY}, a {declared}, b AS (a)",
            *new(*values, sql=f'{ID} RETURNING "t"."a", "t"."b"'),
        )
        for declared, values in {
            "text": [1, 1.5, b"x", None],
            "real": [1.5, "2.5", "x"],
            "decimal": [Decimal("1.50"), Decimal("2.00")],
            "bool": [True, 0],
            "date": [dt.date(2024, 5, 6)],
            "datetime": ["2024-05-06 07:08:09"],
        }.items()
    },
}


def result_of(cursor, sql, params, *, has_rowid):
    """Return the statement's row count, last rowid, description and rows, or its error."""
    try:
        cursor.execute(sql, params)
        names = cursor.description
        rows = cursor.fetchall()
    except Exception as error:
        cause = error.__cause__ if isinstance(error, DatabaseError) else error
        return type(error).__name__, str(error), type(cause)
    key = has_rowid and sql.startswith("INSERT") and cursor.lastrowid
    return cursor.rowcount, key, names, repr(rows)


@pytest.mark.parametrize("program", PROGRAMS.values(), ids=PROGRAMS)
def test_raw_sql_gives_the_same_results_as_stock_sqlite(make, program):
    columns, *statements = program
    # A rowid that is not the primary key differs between nodes.
    has_rowid = columns.startswith("id integer")
    make(f"CREATE TABLE t ({columns})")
    stock = sqlite3.connect(":memory:", detect_types=sqlite3.PARSE_DECLTYPES, isolation_level=None)
    with closing(stock), connection.cursor() as cursor:
        stock.executescript(f"PRAGMA foreign_keys = ON; CREATE TABLE t ({columns})")
        for sql, *params in [*statements, ("SELECT * FROM t ORDER BY id",)]:
            expected = result_of(
                stock.cursor(), sql.replace("%s", "?"), params, has_rowid=has_rowid
            )
            assert result_of(cursor, sql, params, has_rowid=has_rowid) == expected, (sql, params)


def test_raw_sql_in_djangos_form_is_a_blind_write(make, proposed):
    make(f"CREATE TABLE t ({PLAIN})")
    raw(ID, [None, "x"]), raw(SET, ["y", 1, 2]), raw(DELETE, [1, 2])
    assert proposed[1:] == [["BlindInsert"], ["BlindUpdate"], ["BlindDelete"]]


# -- functions that are written in Python -------------------------------------------------------

DAY = "django_date_extract('day', a)"
CALLS = {
    "check": f"CREATE TABLE t ({KEY}, a CHECK (a REGEXP '^2'))",
    "index": f"CREATE TABLE t ({KEY}, a); CREATE INDEX i ON t ({DAY})",
    "partial index": f"CREATE TABLE t ({KEY}, a); CREATE INDEX i ON t (id) WHERE a REGEXP '^2'",
    "generated": f"CREATE TABLE t ({KEY}, a, b AS ({DAY}) STORED)",
    "default": f"CREATE TABLE t ({KEY}, a, b DEFAULT (MD5('x')))",
}


@pytest.mark.parametrize("kind", CALLS)
def test_table_that_calls_python_gets_no_blind_writes(make, proposed, kind):
    make(CALLS[kind])
    proposed.clear()
    raw(ID, [None, "2024-05-06"])
    assert proposed == [["Insert"]]
    if kind != "default":
        raw(SET, ["2024-05-07", 1, 2])
        raw('UPDATE "t" SET "a" = %s', ["2024-05-08"])
        assert proposed[1:] == [["Update"], ["Update"]]
    if "index" in kind:
        raw(DELETE, [1, 2])
        assert proposed[3:] == [["Delete"]]


def test_failing_function_raises_before_proposing(make):
    make(f"CREATE TABLE t ({KEY}, a CHECK ('x' REGEXP a))")
    with entries() as found, pytest.raises(OperationalError, match="function raised"):
        raw(ID, [None, "("])
    assert not found


def test_an_index_that_calls_python_is_seen_by_an_open_connection(make, proposed):
    make(f"CREATE TABLE t ({KEY}, a)")
    raw(ID, [None, "2024-05-06"])
    elsewhere(lambda: raw(f"CREATE INDEX i ON t ({DAY})"))
    raw(ID, [None, "2024-05-07"])
    assert proposed[-1] == ["Insert"]


@pytest.mark.parametrize("action", ["", "ON DELETE CASCADE"])
def test_delete_that_cascades_to_a_python_function_is_not_blind(make, proposed, action):
    make(
        f"CREATE TABLE t ({KEY}, a); CREATE TABLE u ({KEY}, a, t REFERENCES t {action});"
        f"CREATE INDEX i ON u ({DAY})"
    )
    raw(ID, [None, "x"]), raw(DELETE, [1, 2])
    assert proposed[-1] == ["Delete" if action else "BlindDelete"]
