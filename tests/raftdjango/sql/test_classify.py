"""Statements are classified by their first words."""

from __future__ import annotations

import pytest

from raftdjango.sql.classify import Kind, classify, parse


@pytest.mark.parametrize(
    ("sql", "kind"),
    [
        ("", Kind.READ),
        ("nonsense", Kind.READ),
        ("(SELECT 1)", Kind.READ),
        ("EXPLAIN DELETE FROM t", Kind.READ),
        ("WITH \"delete\" AS (VALUES (')')) SELECT 1", Kind.READ),
        ("WITH a AS (SELECT 1) /* SELECT */ delete FROM t", Kind.WRITE),
        ("; -- SELECT\n insert INTO t VALUES (1)", Kind.WRITE),
        ("\ufeffUPDATE t SET a = 1", Kind.WRITE),
        ("INSERT INTO t SELECT * FROM sqlite_sequence", Kind.WRITE),
        ("DELETE FROM sqlite_sequences", Kind.WRITE),
        ('UPDATE "sqlite_sequence" SET seq = 0', Kind.SEQUENCE),
        ("DELETE FROM [main] . SQLITE_SEQUENCE", Kind.SEQUENCE),
        ("INSERT OR REPLACE INTO sqlite_sequence VALUES ('t', 1)", Kind.SEQUENCE),
        ("DROP TABLE t", Kind.SCHEMA),
        ("ROLLBACK", Kind.TRANSACTION),
        ("ROLLBACK -- TO a", Kind.TRANSACTION),
        ("rollback transaction to a", Kind.ROLLBACK_TO),
        ("VACUUM", Kind.UNSUPPORTED),
    ],
)
def test_statement_is_classified_by_kind(sql, kind):
    assert classify(sql) is kind


@pytest.mark.parametrize(
    ("sql", "mode"),
    [("BEGIN", ""), ("BEGIN TRANSACTION", ""), ("begin immediate;", "IMMEDIATE")],
)
def test_begin_statement_gives_its_transaction_mode(sql, mode):
    assert parse(sql).name == mode


@pytest.mark.parametrize(
    "sql",
    ['SAVEPOINT "A"', "release a ;", "RELEASE SAVEPOINT [a] -- b", "ROLLBACK TO SAVEPOINT 'a'"],
)
def test_savepoint_name_is_unquoted_and_lowercased(sql):
    assert parse(sql).name == "a"


@pytest.mark.parametrize(
    ("sql", "verb", "table"),
    [
        ('INSERT INTO "a""b" ("c") VALUES (%s)', "INSERT", 'a"b'),
        ('UPDATE "A" SET "c" = %s', "UPDATE", "A"),
        ('DELETE FROM "a"', "DELETE", "a"),
        ('INSERT OR IGNORE INTO "a" ("c") VALUES (%s)', "INSERT", ""),
        ('/* traced */ delete from "a"', "DELETE", ""),
        ('WITH b AS (SELECT 1) UPDATE "a" SET c = 1', "UPDATE", ""),
        ("-- nightly\nvacuum;", "VACUUM", ""),
    ],
)
def test_table_is_extracted_only_from_writes_in_djangos_form(sql, verb, table):
    assert (parse(sql).keyword, parse(sql).table) == (verb, table)
