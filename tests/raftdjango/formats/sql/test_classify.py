"""Statements are classified by their first words."""

from __future__ import annotations

import pytest

from raftdjango.formats.sql.classify import StatementKind, classify, parse


@pytest.mark.parametrize(
    ("sql", "kind"),
    [
        ("", StatementKind.READ),
        ("nonsense", StatementKind.READ),
        ("(SELECT 1)", StatementKind.READ),
        ("EXPLAIN DELETE FROM t", StatementKind.READ),
        ("WITH \"delete\" AS (VALUES (')')) SELECT 1", StatementKind.READ),
        ("WITH a AS (SELECT 1) /* SELECT */ delete FROM t", StatementKind.WRITE),
        ("; -- SELECT\n insert INTO t VALUES (1)", StatementKind.WRITE),
        ("\ufeffUPDATE t SET a = 1", StatementKind.WRITE),
        ("INSERT INTO t SELECT * FROM sqlite_sequence", StatementKind.WRITE),
        ("DELETE FROM sqlite_sequences", StatementKind.WRITE),
        ('UPDATE "sqlite_sequence" SET seq = 0', StatementKind.SEQUENCE),
        ("DELETE FROM [main] . SQLITE_SEQUENCE", StatementKind.SEQUENCE),
        ("INSERT OR REPLACE INTO sqlite_sequence VALUES ('t', 1)", StatementKind.SEQUENCE),
        ("DROP TABLE t", StatementKind.SCHEMA),
        ("ROLLBACK", StatementKind.TRANSACTION),
        ("ROLLBACK -- TO a", StatementKind.TRANSACTION),
        ("rollback transaction to a", StatementKind.ROLLBACK_TO),
        ("VACUUM", StatementKind.UNSUPPORTED),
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
