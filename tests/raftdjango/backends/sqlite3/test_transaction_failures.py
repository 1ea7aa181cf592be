"""A transaction continues after a constraint failure, which must recur in its replay."""

from __future__ import annotations

from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction
from django.test import TransactionTestCase

from tests.support.backend.block_support import (
    INSERT,
    create,
    fails,
    give_way,
    many,
    meanwhile,
    names,
)
from tests.support.backend.helpers import entries, kinds, raw
from tests.support.backend.models import Account, Tag
from tests.support.flushing import drop_tables


class Replayed(TransactionTestCase):
    """Every block yields before its commit, so it is replayed."""

    def setUp(self) -> None:
        commit = connection.commit
        self.enterContext(mock.patch.object(connection, "commit", lambda: (give_way(), commit())))


class TestConfirmed(Replayed):
    """A constraint failure that recurs in the replay is confirmed, and is not a conflict."""

    def test_collision_with_the_transactions_own_row_is_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            fails(lambda: create("ada"))
            Tag.objects.create(slug="x")
        assert names() == ["ada"]
        assert Tag.objects.exists()

    def test_collision_with_an_existing_row_is_confirmed(self) -> None:
        create("ada")
        with transaction.atomic():
            fails(lambda: create("ada"))
            create("bob")
        assert names() == ["ada", "bob"]

    def test_failed_get_or_create_is_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            fails(lambda: Account.objects.get_or_create(balance=5, defaults={"name": "ada"}))
            fails(lambda: Account.objects.update_or_create(balance=5, defaults={"name": "ada"}))
            assert Account.objects.get_or_create(name="bob")[1]
            assert not Account.objects.update_or_create(name="bob", defaults={"balance": 3})[1]
        assert names() == ["ada", "bob"]

    def test_several_failures_are_confirmed(self) -> None:
        with transaction.atomic():
            for name in ("ada", "bob", "carl"):
                create(name)
                fails(lambda name=name: create(name))
                Account.objects.filter(name=name).update(balance=7)
            fails(lambda: create("ada"))
        assert names() == ["ada", "bob", "carl"]

    def test_collision_with_a_row_deleted_later_is_confirmed(self) -> None:
        with transaction.atomic():
            ada = create("ada")
            fails(lambda: create("ada"))
            ada.delete()
            create("bob")
        assert names() == ["bob"]

    def test_collision_with_a_row_renamed_later_is_confirmed(self) -> None:
        with transaction.atomic():
            ada = create("ada")
            fails(lambda: create("ada"))
            Account.objects.filter(pk=ada.pk).update(name="eva")
            create("ada")
            fails(lambda: create("eva"))
        assert names() == ["ada", "eva"]

    def test_collision_with_a_row_renamed_earlier_is_confirmed(self) -> None:
        create("ada")
        with transaction.atomic():
            Account.objects.filter(name="ada").update(name="eva")
            fails(lambda: create("eva"))
            create("ada")
        assert names() == ["ada", "eva"]

    def test_collision_with_a_row_rolled_back_later_is_confirmed(self) -> None:
        with transaction.atomic():
            savepoint = connection.savepoint()
            create("ada")
            fails(lambda: create("ada"))
            transaction.savepoint_rollback(savepoint)
            create("ada")
            create("bob")
            fails(lambda: create("bob"))
        assert names() == ["ada", "bob"]

    def test_failures_between_nested_rollbacks_are_confirmed(self) -> None:
        """After each rollback, the journal reuses its positions for other rows."""
        with transaction.atomic():
            create("0")
            for name in ("ada", "bob", "carl"):
                savepoint = connection.savepoint()
                create(f"{name} before")
                inner = connection.savepoint()
                create(name)
                fails(lambda name=name: create(name))
                transaction.savepoint_rollback(inner)
                create(f"{name} after")
                fails(lambda name=name: create(f"{name} before"))
                fails(lambda name=name: create(f"{name} after"))
                transaction.savepoint_rollback(savepoint)
            create("dora")
            fails(lambda: create("0"))
        assert names() == ["0", "dora"]

    def test_a_failure_in_nested_savepoints_is_confirmed(self) -> None:
        with transaction.atomic():
            with transaction.atomic():
                create("ada")
                with transaction.atomic():
                    fails(lambda: create("ada"))
                fails(lambda: Account.objects.bulk_create([Account(name="b"), Account(name="ada")]))
            create("bob")
        assert names() == ["ada", "bob"]

    def test_a_failed_update_is_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            create("bob")
            fails(lambda: Account.objects.filter(name="bob").update(name="ada"))
        assert names() == ["ada", "bob"]

    def test_not_null_and_check_failures_are_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            fails(lambda: Account.objects.filter(name="ada").update(name=None), match="NOT NULL")
            fails(lambda: raw("INSERT INTO backend_reading (extra) VALUES ('{')"), match="CHECK")
        assert names() == ["ada"]

    def test_a_failed_executemany_is_confirmed(self) -> None:
        """Rows written by the earlier parameter sets belong to the failed statement."""

        def insert(*found: str) -> None:
            many(INSERT, *([name] for name in found))

        with transaction.atomic():
            create("ada")
            fails(lambda: insert("bob", "ada"), match="name")
            try:
                insert("carl", "ada")
            except IntegrityError:
                pass
            fails(lambda: create("carl"))
        assert names() == ["ada", "carl"]

    def test_a_failed_insert_or_fail_is_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            for name in ("bob", "carl"):
                with pytest.raises(IntegrityError):
                    raw(
                        "INSERT OR FAIL INTO backend_account (name, balance)"
                        f" VALUES ('{name}', 0), ('ada', 0)"
                    )
            fails(lambda: create("bob"))
        assert names() == ["ada", "bob", "carl"]

    def test_failures_are_confirmed_for_every_storage_class(self) -> None:
        values = "1.5, 'äöü', x'00ff', 10.25, NULL, '0', '{}'"
        with transaction.atomic():
            raw(
                "INSERT INTO backend_reading (id, number, text, data, amount, at, uuid, extra)"
                f" VALUES (1, {values})"
            )
            raw("UPDATE backend_reading SET number = -0.0, data = NULL, text = 1")
            fails(lambda: raw(f"INSERT INTO backend_reading SELECT 1, {values}"), match="id")
            raw("DELETE FROM backend_reading")
            raw("INSERT INTO backend_reading (id) VALUES (1)")
            fails(lambda: raw(f"INSERT INTO backend_reading SELECT 1, {values}"), match="id")
        assert raw("SELECT id, number FROM backend_reading") == [(1, None)]

    def test_a_collision_with_a_replaced_row_is_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            raw("REPLACE INTO backend_account (id, name, balance) VALUES (500, 'ada', 3)")
            fails(lambda: create("ada"))
        assert Account.objects.get().pk == 500

    def test_transaction_with_only_a_failure_proposes_nothing(self) -> None:
        create("ada")
        with entries() as found, transaction.atomic():
            fails(lambda: create("ada"))
        assert not found

    def test_failure_leaves_no_trace_in_the_entry_or_journal(self) -> None:
        with entries() as found, transaction.atomic():
            ada = create("ada")
            fails(lambda: create("ada"))
            ada.delete()
            create("bob")
        (block,) = [write_set for write_set in found if write_set.operations]
        assert kinds(block) == ["Insert", "Delete", "Insert"]
        assert not connection.connection.in_transaction
        assert connection.replication.capture.length() == 0
        with pytest.raises(IntegrityError):
            create("bob")

    def test_forty_failures_are_confirmed(self) -> None:
        with transaction.atomic():
            create("ada")
            for _ in range(40):
                fails(lambda: create("ada"))
        assert names() == ["ada"]


class TestForeignKeys(Replayed):
    """Immediate foreign keys with actions, which a replay must not carry out twice."""

    def setUp(self) -> None:
        super().setUp()
        raw("CREATE TABLE parent (id INTEGER PRIMARY KEY, code TEXT UNIQUE)")
        raw(
            "CREATE TABLE child (id INTEGER PRIMARY KEY, parent INTEGER"
            " REFERENCES parent (id) ON DELETE CASCADE ON UPDATE CASCADE,"
            " other INTEGER REFERENCES parent (id) ON DELETE SET NULL)"
        )
        raw("INSERT INTO parent VALUES (1, 'a'), (2, 'b'), (3, 'c')")
        raw("INSERT INTO child VALUES (10, 1, 2), (20, 2, 3), (30, 3, 1)")
        self.addCleanup(drop_tables, "parent", "child")

    def test_a_failure_for_a_missing_parent_is_confirmed(self) -> None:
        with transaction.atomic():
            raw("INSERT INTO parent VALUES (4, 'd')")
            raw("DELETE FROM parent WHERE id = 4")
            fails(lambda: raw("INSERT INTO child VALUES (40, 4, NULL)"), match="FOREIGN KEY")
            raw("INSERT INTO parent VALUES (4, 'd')")
        assert raw("SELECT count(*) FROM parent") == [(4,)]

    def test_failures_after_cascades_are_confirmed(self) -> None:
        with transaction.atomic():
            raw("DELETE FROM parent WHERE id = 1")
            raw("UPDATE parent SET id = 7 WHERE id = 2")
            fails(lambda: raw("INSERT INTO parent VALUES (9, 'c')"), match="code")
            fails(lambda: raw("INSERT INTO child VALUES (20, 3, 3)"), match="id")
        assert raw("SELECT * FROM child ORDER BY id") == [(20, 7, 3), (30, 3, None)]

    def test_a_failure_with_deferred_foreign_keys_is_confirmed(self) -> None:
        """The replay defers foreign keys, as the transaction did when the statement failed."""
        with transaction.atomic():
            raw("PRAGMA defer_foreign_keys = ON")
            raw("INSERT INTO child VALUES (40, 4, NULL)")
            fails(
                lambda: many("INSERT INTO child VALUES (%s, %s, NULL)", (50, 5), (40, 5)),
                match="UNIQUE",
            )
            raw("INSERT INTO parent VALUES (4, 'd')")
        assert raw("SELECT parent FROM child WHERE id = 40") == [(4,)]

    def test_a_failure_with_foreign_keys_off_is_confirmed(self) -> None:
        connection.disable_constraint_checking()
        try:
            with transaction.atomic():
                raw("DELETE FROM parent WHERE id = 1")
                fails(lambda: raw("INSERT INTO child VALUES (10, 1, 2)"), match="UNIQUE")
                raw("INSERT INTO parent VALUES (1, 'a')")
        finally:
            connection.enable_constraint_checking()
        assert raw("SELECT count(*) FROM child") == [(3,)]


class TestSchema(Replayed):
    """Constraint failures in transactions that change the schema, as migrations do."""

    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(drop_tables, "fresh")

    def test_failures_in_a_table_created_by_the_transaction_are_confirmed(self) -> None:
        with transaction.atomic():
            raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY, old TEXT, name TEXT UNIQUE)")
            raw("INSERT INTO fresh VALUES (1, 'x', 'ada')")
            fails(lambda: raw("INSERT INTO fresh VALUES (2, 'y', 'ada')"))
            raw("ALTER TABLE fresh DROP COLUMN old")
            raw("ALTER TABLE fresh ADD COLUMN more INTEGER DEFAULT 5")
            raw("UPDATE fresh SET more = 6")
            fails(lambda: raw("INSERT INTO fresh VALUES (3, 'ada', 7)"))
        assert raw("SELECT * FROM fresh") == [(1, "ada", 6)]
        with entries() as found:
            raw("UPDATE fresh SET more = abs(8)")
        assert kinds(*found) == ["Update"]

    def test_failed_schema_statement_is_confirmed(self) -> None:
        with transaction.atomic():
            raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY, name TEXT)")
            raw("INSERT INTO fresh VALUES (1, 'ada'), (2, 'ada')")
            fails(lambda: raw("CREATE UNIQUE INDEX fresh_name ON fresh (name)"))
        assert raw("SELECT count(*) FROM fresh") == [(2,)]

    def test_failure_is_confirmed_after_a_concurrent_schema_change(self) -> None:
        with transaction.atomic():
            create("ada")
            fails(lambda: create("ada"))
            meanwhile(lambda: raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY)"))
        assert names() == ["ada"]
