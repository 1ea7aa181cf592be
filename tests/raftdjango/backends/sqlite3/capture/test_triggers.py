"""Tests that the log entry contains every row change in order, exactly as SQLite stored it."""

from __future__ import annotations

import datetime as dt
import decimal
import uuid

import pytest
from django.db import connection, models, transaction
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3.capture.journal import changes_between
from raftdjango.backends.sqlite3.capture.triggers import KEPT_TABLES_MAX, WIDTH_MIN
from raftdjango.formats.entries import Delete, Insert, Update, Value
from tests.support.backend.helpers import elsewhere, entries, kinds, only, raw
from tests.support.backend.models import Account, Booking, Reading, Tag
from tests.support.flushing import drop_tables

# All tests run in verify mode, in which the applier compares its tables with the local
# transaction's tables.


class TestRows(TransactionTestCase):
    def test_orm_cascade_is_captured(self) -> None:
        ada = Account.objects.create(name="ada")
        Booking.objects.create(account=ada)
        with entries() as found:
            ada.delete()
        assert sorted(kinds(*found)) == ["Delete", "Delete"]

    def test_database_foreign_key_actions_are_captured(self) -> None:
        self.make(
            "CREATE TABLE parent (id INTEGER PRIMARY KEY)",
            "CREATE TABLE child (id INTEGER PRIMARY KEY,"
            " parent_id REFERENCES parent (id) ON DELETE CASCADE)",
            "CREATE TABLE loose (id INTEGER PRIMARY KEY,"
            " parent_id REFERENCES parent (id) ON DELETE SET NULL)",
        )
        raw("INSERT INTO parent VALUES (1)")
        raw("INSERT INTO child VALUES (1, 1), (2, 1)")
        raw("INSERT INTO loose VALUES (1, 1)")
        with entries() as found:
            raw("DELETE FROM parent")
        assert sorted(kinds(*found)) == ["Delete", "Delete", "Delete", "Update"]
        assert elsewhere(lambda: raw("SELECT * FROM loose")) == [(1, None)]
        drop_tables("loose", "child", "parent")

    def make(self, *statements: str) -> None:
        for statement in statements:
            raw(statement)

    def test_replace_journals_the_row_it_deletes(self) -> None:
        ada = Account.objects.create(name="ada")
        with entries() as found:
            raw("INSERT OR REPLACE INTO backend_account VALUES (77, 'ada', 3)")
        deleted, inserted = only(found)
        assert isinstance(deleted, Delete)
        assert deleted.key == (ada.pk,)
        assert isinstance(inserted, Insert)
        assert inserted.row == (77, "ada", 3)

    def test_upsert_is_an_update(self) -> None:
        Account.objects.create(name="ada", balance=1)
        with entries() as found:
            Account.objects.bulk_create(
                [Account(name="ada", balance=5), Account(name="bob", balance=6)],
                update_conflicts=True,
                unique_fields=["name"],
                update_fields=["balance"],
            )
        assert kinds(*found) == ["Update", "Insert"]

    def test_or_ignore_journals_nothing_for_what_it_ignores(self) -> None:
        Account.objects.create(name="ada")
        with entries() as found:
            Account.objects.bulk_create(
                [Account(name="ada"), Account(name="bob")], ignore_conflicts=True
            )
        assert kinds(*found) == ["Insert"]

    def test_unique_values_can_be_swapped(self) -> None:
        """The updates are valid only in this order."""
        for name in ("a", "b"):
            Account.objects.create(name=name)
        with transaction.atomic():
            Account.objects.filter(name="a").update(name="c")
            Account.objects.filter(name="b").update(name="a")
            Account.objects.filter(name="c").update(name="b")
        assert sorted(Account.objects.values_list("name", flat=True)) == ["a", "b"]

    def test_primary_key_change_is_captured(self) -> None:
        Tag.objects.create(slug="old")
        with entries() as found:
            Tag.objects.filter(slug="old").update(slug=models.functions.Lower(models.Value("NEW")))
        (update,) = only(found)
        assert isinstance(update, Update)
        assert update.key == ("old",)
        assert update.changes == ((0, "new"),)

    def test_many_to_many_changes_are_captured(self) -> None:
        ada, bob = (Account.objects.create(name=name) for name in ("ada", "bob"))
        tag = Tag.objects.create(slug="x")
        with entries() as found:
            tag.accounts.set([ada, bob])
            tag.accounts.set([bob])
        assert [kinds(write_set) for write_set in found] == [["Insert", "Insert"], ["Delete"]]

    def test_executemany_captures_every_row(self) -> None:
        with entries() as found, connection.cursor() as cursor:
            cursor.executemany(
                "INSERT INTO backend_account (name, balance) VALUES (%s, %s)",
                ((name, 1) for name in ("ada", "bob")),
            )
            assert cursor.rowcount == 2
        assert kinds(*found) == ["Insert", "Insert"]

    def test_captured_writes_give_returning_rows_rowcount_and_lastrowid(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO backend_account VALUES (7, 'ada', 0) RETURNING name")
            assert cursor.fetchall() == [("ada",)]
            assert cursor.lastrowid == 7
            cursor.execute("UPDATE backend_account SET balance = 1 RETURNING id, balance")
            assert cursor.fetchone() == (7, 1)
            assert cursor.fetchone() is None
            assert cursor.rowcount == 1
            cursor.execute("DELETE FROM backend_account")
            assert cursor.rowcount == 1
            assert cursor.description is None

    def test_an_update_with_a_cte_is_captured(self) -> None:
        Account.objects.create(name="ada")
        raw("WITH x AS (SELECT 5 AS n) UPDATE backend_account SET balance = (SELECT n FROM x)")
        assert Account.objects.get().balance == 5


class TestValues(TransactionTestCase):
    def test_every_storage_class_is_preserved(self) -> None:
        values = {
            "number": 1e308,
            "text": "\x00 ünïcode \U0001f600",
            "data": bytes(range(256)),
            "amount": decimal.Decimal("123456789.125"),
            "at": dt.datetime(2024, 2, 29, 23, 59, 59, 999999, tzinfo=dt.UTC),
            "uuid": uuid.UUID(int=2**128 - 1),
            "extra": {"a": [1, None, "x"]},
        }
        with transaction.atomic():
            pk = Reading.objects.create(**values).pk
            Reading.objects.filter(pk=pk).update(number=F("number") / 2)
        reading = elsewhere(lambda: Reading.objects.get(pk=pk))
        values["number"] = 5e307
        for name, value in values.items():
            assert getattr(reading, name) == value
        assert reading.doubled == 1e308

    def test_values_in_an_untyped_column_are_preserved(self) -> None:
        raw("CREATE TABLE loose (id INTEGER PRIMARY KEY, a)")
        values = [None, 0, 2**63 - 1, -(2**63), 1.0, -0.0, float("inf"), "", "1", b"", b"\xff"]
        with transaction.atomic():
            for number, value in enumerate(values):
                raw("INSERT INTO loose VALUES (%s, %s)", [number, value])
        found = elsewhere(lambda: raw("SELECT a FROM loose ORDER BY id"))
        for expected, (value,) in zip(values, found, strict=True):
            assert repr(value) == repr(expected)
        for number, value in enumerate(reversed(values)):
            raw("UPDATE loose SET a = %s WHERE id = %s", [value, number])
        found = elsewhere(lambda: raw("SELECT a FROM loose ORDER BY id DESC"))
        for expected, (value,) in zip(values, found, strict=True):
            assert repr(value) == repr(expected)
        raw("DROP TABLE loose")


class TestTables(TransactionTestCase):
    def test_table_wider_than_the_journal_is_captured(self) -> None:
        width = WIDTH_MIN * 3
        columns = ", ".join(f"c{n} INTEGER" for n in range(width))
        raw(f"CREATE TABLE wide (id INTEGER PRIMARY KEY, {columns})")
        marks = ", ".join("%s" for _ in range(width + 1))
        for key in (1, 2):
            with transaction.atomic():
                raw(f"INSERT INTO wide VALUES ({marks})", [key, *range(width)])
                raw(f"UPDATE wide SET c{width - 1} = -1 WHERE id = {key}")
        rows = elsewhere(lambda: raw("SELECT * FROM wide"))
        assert rows == [(key, *range(width - 1), -1) for key in (1, 2)]
        raw("DROP TABLE wide")

    def test_capture_works_beyond_the_limit_of_cached_tables(self) -> None:
        count = KEPT_TABLES_MAX + 3
        names = [f"many_{n}" for n in range(count)]
        self.addCleanup(drop_tables, *names)
        with transaction.atomic():
            for name in names:
                raw(f"CREATE TABLE {name} (id INTEGER PRIMARY KEY, a)")
        for turn in range(3):
            with transaction.atomic():
                for name in names:
                    raw(f"INSERT INTO {name} VALUES ({turn}, 0)")
        counts = elsewhere(lambda: [raw(f"SELECT count(*) FROM {name}") for name in names])
        assert counts == [[(3,)]] * count

    def test_a_table_without_rowid_and_with_odd_names_is_captured(self) -> None:
        raw('CREATE TABLE "odd ""name" ("the key" TEXT PRIMARY KEY, "select" TEXT) WITHOUT ROWID')
        raw("INSERT INTO \"odd \"\"name\" VALUES ('a', 'b')")
        raw('UPDATE "odd ""name" SET "select" = \'c\'')
        assert elsewhere(lambda: raw('SELECT * FROM "odd ""name"')) == [("a", "c")]
        raw('DROP TABLE "odd ""name"')

    def test_capture_follows_a_schema_change_by_another_connection(self) -> None:
        """The old capture triggers must not fire, and the new table must get its own."""
        raw("CREATE TABLE other (id INTEGER PRIMARY KEY, a)")
        for _ in range(2):
            with transaction.atomic():
                raw("INSERT INTO other (a) VALUES (1)")

        def remake() -> None:
            raw("ALTER TABLE other RENAME TO gone")
            raw("CREATE TABLE other (b, a, id INTEGER PRIMARY KEY)")

        elsewhere(remake)
        with entries() as found, transaction.atomic():
            raw("INSERT INTO other (a, b) VALUES (1, 2)")
            raw("UPDATE gone SET a = 5 WHERE id = 1")
        insert, update = only(found)
        assert insert.row == (2, 1, 1)
        assert update.table.name == "gone"
        for name in ("other", "gone"):
            raw(f"DROP TABLE {name}")


@pytest.mark.parametrize(
    ("old", "new", "changed"),
    [
        (1, 1, False),
        (None, None, False),
        (1.5, 1.5, False),
        (0.0, 0.0, False),
        (0.0, -0.0, True),
        (1, 1.0, True),
        ("a", b"a", True),
        (None, 0, True),
        ("a", "b", True),
    ],
)
def test_value_counts_as_changed_if_sqlite_would_store_it_differently(
    old: Value, new: Value, changed: bool
) -> None:
    assert bool(changes_between((1, old), (1, new))) is changed
