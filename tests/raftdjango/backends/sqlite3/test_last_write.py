"""`last_insert_rowid()` and `changes()` return the same values as on stock SQLite, or fail."""

from __future__ import annotations

import random
import sqlite3
from contextlib import closing, nullcontext, suppress

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models.expressions import RawSQL

from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import BlindInsert
from tests.support.backend.helpers import entries, raw
from tests.support.backend.models import Account, Tag
from tests.support.flushing import dropping_new_objects

SCHEMA = (
    'CREATE TABLE "item" (id INTEGER PRIMARY KEY AUTOINCREMENT, n INTEGER)',
    "CREATE TABLE part (id INTEGER PRIMARY KEY, n UNIQUE)",
    "CREATE TABLE log (id INTEGER PRIMARY KEY, what)",
    "CREATE VIRTUAL TABLE found USING fts5 (what)",
    "CREATE TRIGGER logged AFTER INSERT ON part BEGIN INSERT INTO log (what) VALUES (0); END",
)
VALUES = "SELECT last_insert_rowid(), changes()"
WRITES = (
    # The first three statements are blind writes, unless they are in a transaction.
    'INSERT INTO "item" ("id", "n") VALUES (NULL, %s)',
    'UPDATE "item" SET "n" = %s WHERE "item"."n" > 1',
    'DELETE FROM "item" WHERE "item"."n" = %s',
    "INSERT INTO part (n) VALUES (%s)",
    "INSERT OR IGNORE INTO part (n) VALUES (%s)",
    "INSERT INTO part (n) VALUES (%s) ON CONFLICT (n) DO UPDATE SET n = n",
    "WITH v (n) AS (SELECT %s) DELETE FROM part WHERE n < (SELECT n FROM v)",
    "INSERT INTO found (what) VALUES (%s)",
    "INSERT INTO log (what) VALUES (last_insert_rowid() || ' ' || changes() || ' ' || %s)",
)


@pytest.mark.django_db(transaction=True)
@pytest.mark.parametrize("seed", range(3))
def test_values_match_stock_sqlite(seed):
    rng = random.Random(seed)
    with (
        dropping_new_objects(),
        closing(sqlite3.connect(":memory:", isolation_level=None)) as stock,
    ):
        for sql in (*SCHEMA, "INSERT INTO part (n) VALUES (0)"):
            stock.execute(sql)
            raw(sql)
        for _ in range(25):
            in_block = rng.random() < 0.4
            with transaction.atomic() if in_block else nullcontext():
                for sql in rng.choices(WRITES, k=rng.randrange(3)):
                    params = (rng.randrange(5),)
                    with suppress(sqlite3.IntegrityError):
                        stock.execute(sql.replace("%s", "?"), params)
                    with suppress(IntegrityError), connection.cursor() as cursor:
                        cursor.execute(sql, params)
                    if in_block and rng.random() < 0.5:
                        connection.replication.transaction.yield_lock()
                assert raw(VALUES) == stock.execute(VALUES).fetchall()
            assert raw(VALUES) == stock.execute(VALUES).fetchall()
        query = "SELECT * FROM log"
        assert raw(query) == stock.execute(query).fetchall()


@pytest.mark.django_db(transaction=True)
def test_values_describe_a_blind_insert():
    with entries() as made:
        key = Account.objects.create(name="ada").pk
    assert type(made[0].operations[0]) is BlindInsert
    assert raw(VALUES) == [(key, 1)]
    assert connection.connection.execute(VALUES).fetchall() == [(key, 1)]


@pytest.mark.django_db(transaction=True)
def test_hidden_rowid_of_a_blind_insert_needs_a_transaction():
    Tag.objects.create(slug="first")
    assert raw("SELECT changes()") == [(1,)]
    with pytest.raises(NotReplicable, match=r"last_insert_rowid\(\) is unknown.*atomic"):
        raw(VALUES)
    with transaction.atomic():
        Tag.objects.create(slug="second")
        assert raw(VALUES) == raw("SELECT rowid, 1 FROM backend_tag WHERE slug = 'second'")


@pytest.mark.django_db(transaction=True)
def test_failed_blind_write_does_not_report_the_previous_write():
    key = Account.objects.create(name="ada").pk
    with pytest.raises(IntegrityError):
        Account.objects.create(pk=key, name="bob")
    with pytest.raises(NotReplicable, match=r"changes\(\) is unknown"):
        raw("SELECT changes()")


@pytest.mark.django_db(transaction=True)
def test_iterator_needs_a_transaction_to_read_the_values():
    rowids = Account.objects.values_list(RawSQL("last_insert_rowid()", []), flat=True)
    key = Account.objects.create(name="ada").pk
    with pytest.raises(NotReplicable, match="atomic"):
        list(rowids.iterator())
    with transaction.atomic():
        assert list(rowids.iterator()) == [key]


@pytest.mark.django_db
def test_total_changes_is_rejected():
    with pytest.raises(NotReplicable, match=r"cursor\.rowcount"):
        raw("SELECT total_changes()")
    assert raw("WITH total_changes (n) AS (SELECT 7) SELECT n FROM total_changes") == [(7,)]
