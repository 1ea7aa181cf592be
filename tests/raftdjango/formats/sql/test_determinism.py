"""Tests of which queries and parameters are deterministic enough for the applier to repeat."""

from __future__ import annotations

import random
import sqlite3

import pytest

from raftdjango.formats.entries.rows import rows_digest
from raftdjango.formats.sql.determinism import (
    are_deterministic_parameters,
    is_deterministic_query,
    without_converters,
)

DJANGO = [
    'SELECT "t"."id", "t"."x" FROM "t" WHERE "t"."id" = 3 LIMIT 21',
    'SELECT 1 AS "a" FROM "t" WHERE "t"."x" = 2 LIMIT 1',
    'SELECT 1 FROM "t" LIMIT 1',
    'SELECT COUNT(*) AS "__count" FROM "t" WHERE "t"."x" > 1',
    'SELECT COUNT("t"."x") AS "n" FROM "t"',
    'SELECT "t"."id", "t"."x" FROM "t" WHERE ("t"."x" IN (1, 2) AND NOT ("t"."x" IS NULL))'
    ' ORDER BY "t"."x" ASC',
    'SELECT CASE WHEN "t"."x" = 1 THEN \'one\' ELSE NULL END AS "c" FROM "t"',
    'SELECT COALESCE("y"."x", 0) AS "c" FROM "main"."t" AS "y"',
    "select * from t where x between 1 and 3",
    "SELECT t.*, t.x FROM t WHERE x IS NOT NULL ORDER BY t.id DESC",
    "SELECT y.x FROM t y WHERE y.x <> 1 LIMIT 7",
]


@pytest.mark.parametrize("sql", DJANGO)
def test_simple_queries_are_repeatable(sql):
    assert is_deterministic_query(sql)


@pytest.mark.parametrize("sql", DJANGO)
def test_repeatable_query_does_not_depend_on_how_rows_are_stored(sql):
    found = set()
    for seed in range(8):
        chance = random.Random(seed)
        connection = sqlite3.connect(":memory:")
        connection.execute("CREATE TABLE t (id integer PRIMARY KEY, x)")
        for n in chance.sample(range(12), 12):
            connection.execute("INSERT INTO t VALUES (?, ?)", (n, n % 4 or None))
        for text in ("t (x)", "t (x DESC, id)"):
            if chance.random() < 0.5:
                connection.execute(f"CREATE INDEX i{chance.getrandbits(40)} ON {text}")
        if chance.random() < 0.5:
            connection.execute("ANALYZE")
        cursor = connection.execute(sql)
        columns = len(cursor.description)
        found.add(rows_digest(cursor.fetchall()))
        found.add(rows_digest(connection.execute(without_converters(sql, columns)).fetchall()))
        connection.close()
    assert len(found) == 1


@pytest.mark.parametrize(
    "sql",
    [
        "",
        "DELETE FROM t",
        "VALUES (1)",
        "PRAGMA user_version = 3",
        "SELECT a FROM t; DELETE FROM t",
        "SELECT a FROM t;",
        "SELECT a FROM t -- comment",
        "SELECT a /* comment */ FROM t",
        "WITH x AS (SELECT 1) SELECT * FROM x",
        # The choice of rows, or the choice among equal values, is unspecified.
        "SELECT DISTINCT a FROM t",
        "SELECT a FROM t GROUP BY a",
        "SELECT a FROM t UNION SELECT a FROM t",
        "SELECT a FROM t LIMIT 5 OFFSET 3",
        "SELECT a FROM t LIMIT 3, 4",
        "SELECT a FROM t LIMIT ?",
        "SELECT a FROM (SELECT a FROM t LIMIT 1)",
        # With several tables, the cost of repeating the query may be the product of their sizes.
        'SELECT "t"."a" FROM "t" INNER JOIN "u" ON ("t"."id" = "u"."t_id")',
        'SELECT "t"."a" FROM "t" LEFT OUTER JOIN "u" ON ("t"."id" = "u"."t_id")',
        "SELECT a FROM t CROSS JOIN u",
        "SELECT a FROM t JOIN u USING (id)",
        "SELECT a FROM t, u",
        "SELECT a FROM t x, u",
        "SELECT a FROM t AS x, u",
        "SELECT a FROM main.t, u",
        "SELECT a FROM main.t AS x, u",
        "SELECT a FROM (t)",
        "SELECT a FROM (t, u)",
        "SELECT a FROM t x y",
        'SELECT "a" FROM "t" WHERE EXISTS(SELECT 1 AS "a" FROM "u" LIMIT 1)',
        'SELECT "a" FROM "t" WHERE "a" IN (SELECT U0."a" FROM "u" U0)',
        "SELECT a FROM t WHERE a IN u",
        'SELECT a FROM t WHERE a NOT IN "u"',
        "SELECT a FROM (SELECT a FROM t) s",
        "SELECT COUNT(*) FROM (SELECT a FROM t) s",
        "SELECT COUNT(*) FROM t, u",
        "SELECT 1",
        "SELECT a FROM t WHERE a IN (SELECT a FROM u LIMIT 1)",
        "SELECT (SELECT a FROM t)",
        "SELECT a FROM t WHERE a = (SELECT b FROM u)",
        "SELECT a FROM t, (SELECT 1)",
        "SELECT count(*), a FROM t",
        "SELECT a, COUNT(*) FROM t",
        "SELECT COALESCE(COUNT(*), 0) FROM t",
        "SELECT count(DISTINCT a) FROM t",
        "SELECT max(a) FROM t",
        "SELECT sum(a) FROM t",
        "SELECT group_concat(a) FROM t",
        "SELECT count(*) OVER () FROM t",
        # Unsupported functions and operators.
        "SELECT random()",
        'SELECT "random"()',
        "SELECT current_timestamp",
        "SELECT date('now')",
        "SELECT a FROM t WHERE a LIKE ?",
        "SELECT a FROM t WHERE a COLLATE NOCASE = ?",
        "SELECT CAST(a AS TEXT) FROM t",
        "SELECT a || b FROM t",
        "SELECT a + 1 FROM t",
        "SELECT a * b FROM t",
        "SELECT a -> b FROM t",
        "SELECT a << 2 FROM t",
        # Inexact numbers.
        "SELECT 1.5 FROM t",
        "SELECT .5 FROM t",
        "SELECT 1e3 FROM t",
        "SELECT 0x10 FROM t",
        "SELECT a FROM t WHERE a = '1.5'",
        'SELECT a FROM t WHERE "1.5" = a',
        "SELECT a FROM t WHERE 1234567890123456789 = a",
        # Tables and columns that are not part of the user's schema.
        "SELECT name FROM sqlite_master",
        'SELECT a FROM "raftdjango_state"',
        "SELECT a FROM pragma_table_list",
        "SELECT a FROM json_each(b)",
        "SELECT rowid FROM t",
        "SELECT a FROM temp.x",
        # Queries that are not parsed at all.
        "SELECT a FROM t WHERE a = ?1",
        "SELECT a FROM t WHERE a = :a",
        "SELECT [a] FROM t",
        "SELECT `a` FROM t",
        "SELECT ä FROM t",
        "SELECT a FROM t WHERE (a",
        "SELECT a FROM t)",
        "SELECT " + "a, " * 40_000 + "a FROM t",
    ],
)
def test_other_queries_are_not_repeatable(sql):
    assert not is_deterministic_query(sql)


@pytest.mark.parametrize("text", ["1.5", " 2.", "1e3", "-.5", "12345678901234567890"])
def test_text_that_may_become_an_inexact_number_is_not_repeatable(text):
    assert not are_deterministic_parameters((text,))


@pytest.mark.parametrize(
    ("sql", "accepted"),
    [
        ("SELECT x'00ff' FROM t", True),
        ("SELECT x'1e05' FROM t", False),
        ("SELECT x'1e05''a' FROM t", True),
        ("SELECT a\vFROM t", True),
        ("\ufeffSELECT a FROM t", False),
        ('SELECT "" FROM t', False),
        ("SELECT 1_0 FROM t", False),
    ],
)
def test_edge_cases_are_classified_as_in_earlier_releases(sql, accepted):
    """Nodes of earlier releases classify these queries this way, and all nodes must agree."""
    assert is_deterministic_query(sql) is accepted


def test_a_float_cannot_be_a_parameter():
    assert are_deterministic_parameters((None, 1, "a", "12", "1.5x", b"1.5", "2026-01-02", ""))
    assert not are_deterministic_parameters((1, 1.5))


def test_a_text_that_begins_with_a_million_digits_is_no_number():
    """A pattern that backtracks over the digits would take hours."""
    assert are_deterministic_parameters(("1" * 10**6 + "x",))
