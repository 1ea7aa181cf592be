"""Writes of a block that wait for its commit: the same as if they had been executed, without the write lock."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.db import IntegrityError, OperationalError, connection, transaction
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3.statements import waiting as waiting_writes
from raftdjango.backends.sqlite3.transactions.block import State
from raftdjango.exceptions import ConstraintConflict, TransactionConflict
from raftdjango.models import NamedLock
from raftdjango.writeset import Insert, Update
from tests.backend.block_support import change_elsewhere, create, fails, names
from tests.backend.helpers import elsewhere, entries, raw
from tests.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable


def waiting() -> int:
    """How many changes of the open block wait; they do so without the write lock."""
    transaction = connection.replication.transaction
    count = len(transaction.block.waiting)
    assert transaction.state is (State.READING if count else State.WRITING)
    return count


def balance(name: str = "ada") -> int:
    return Account.objects.get(name=name).balance


class TestWaiting(TransactionTestCase):
    def test_others_write_meanwhile(self) -> None:
        ada = create("ada")
        with entries() as found, transaction.atomic():
            bob = create("bob")
            Booking.objects.create(account=bob, amount=3)
            Account.objects.filter(pk=ada.pk).update(balance=F("balance") + 1)
            assert waiting() == 3
            elsewhere(lambda: create("carl"))
        assert names() == ["ada", "bob", "carl"]
        assert balance() == 1
        assert Booking.objects.get().account == bob
        kinds = [type(operation) for operation in found[-1].operations]
        assert kinds == [Insert, Insert, Update]

    def test_a_signal_handler_cannot_write_during_a_commit_but_can_close(self) -> None:
        ada, send = create("ada"), connection.replication.send

        def interrupted(*arguments, **options):
            outcome = send(*arguments, **options)
            with pytest.raises(OperationalError, match="signal handler"):
                Account.objects.filter(pk=ada.pk).update(balance=7)
            connection.close()
            return outcome

        with mock.patch.object(connection.replication, "send", interrupted), transaction.atomic():
            create("bob")
        assert names() == ["ada", "bob"]

    def test_the_limit_is_of_statements_and_not_of_rows(self) -> None:
        with mock.patch.object(waiting_writes, "STEPS_MAX", 5), transaction.atomic():
            Account.objects.bulk_create([Account(name=f"{n}") for n in range(50)], batch_size=10)
            assert waiting() == 50
            create("one more")
            assert waiting() == 0
        assert Account.objects.count() == 51

    def test_every_row_of_a_batch_is_checked(self):
        raw(
            "CREATE TABLE batch (id integer PRIMARY KEY, name text NOT NULL UNIQUE,"
            " price decimal CHECK (price >= 0))"
        )
        self.addCleanup(raw, "DROP TABLE batch")

        def insert(name, price):
            rows = ", ".join(["(%s, %s, %s)"] * 3)
            with connection.cursor() as cursor:
                cursor.execute(
                    f'INSERT INTO "batch" ("name", "price", "id") VALUES {rows}',
                    ("1", True, None, name, price, None, "last", float("nan"), None),
                )

        for wrong in ((None, 1), ("1", 1), (1, 1), ("x", "-0.5"), ("\ud800", 1)):
            with transaction.atomic(), pytest.raises((IntegrityError, UnicodeEncodeError)):
                insert(*wrong)
        with entries() as found, transaction.atomic():
            insert("é", "2.50")
            assert waiting() == 3
        stored = [("1", 1), ("é", 2.5), ("last", None)]
        assert [each.row[1:] for each in found[-1].operations] == stored
        assert raw("SELECT name, price FROM batch ORDER BY id") == stored

    def test_a_block_reads_its_writes_however_the_table_is_named(self) -> None:
        join = "SELECT slug FROM (SELECT slug, 7 AS balance FROM backend_tag) JOIN backend_account USING (balance)"
        raw(f"CREATE VIEW joined AS {join}")
        self.addCleanup(raw, "DROP VIEW joined")
        Tag.objects.create(slug="x")
        for query in ("SELECT 'x' FROM BACKEND_ACCOUNT", join, "SELECT slug FROM joined"):
            connection.close()
            with transaction.atomic():
                Account.objects.create(name="ada", balance=7)
                assert waiting() == 1
                assert raw(query) == [("x",)], query
                transaction.set_rollback(True)

    def test_a_change_of_the_same_row_is_not_lost(self) -> None:
        ada = create("ada")
        with transaction.atomic():
            Account.objects.filter(pk=ada.pk).update(balance=F("balance") + 1)
            assert waiting() == 1
            change_elsewhere(balance=10)
        assert balance() == 11

    def test_what_was_read_before_holds_when_the_block_writes(self) -> None:
        ada = create("ada")
        with pytest.raises(TransactionConflict), transaction.atomic():
            ada.refresh_from_db()
            change_elsewhere(balance=10)
            ada.balance += 1
            ada.save()
        assert balance() == 10

    def test_what_was_read_before_holds_at_the_commit_where_it_is_changed(self) -> None:
        ada = create("ada")
        with pytest.raises(TransactionConflict), transaction.atomic():
            ada.refresh_from_db()
            ada.balance += 1
            ada.save()
            assert waiting() == 1
            change_elsewhere(balance=10)
        assert balance() == 10

    def test_rows_read_for_update_hold_at_the_commit(self) -> None:
        Tag.objects.create(slug="x")
        client = connection.replication.client
        propose = client.propose

        def too_late(*args: Any, **options: Any) -> Any:
            client.propose = propose
            # As if the claim had ended early: no check rests on it.
            connection.replication.claims.give_back()
            elsewhere(lambda: Tag.objects.all().delete())
            return propose(*args, **options)

        self.addCleanup(client.__dict__.pop, "propose", None)
        with pytest.raises(TransactionConflict), transaction.atomic():
            create("late")
            assert list(Tag.objects.select_for_update())
            assert waiting() == 1
            client.propose = too_late
        assert names() == []

    def test_it_reads_what_it_wrote(self) -> None:
        ada = create("ada")
        with transaction.atomic():
            create("bob")
            assert list(Tag.objects.all()) == []
            assert waiting() == 1, "queries of other tables go on beside it"
            assert names() == ["ada", "bob"]
            assert waiting() == 0
        with transaction.atomic():
            Account.objects.filter(pk=ada.pk).update(balance=5)
            assert balance() == 5
        with transaction.atomic():
            create("carl")
            assert Booking.objects.filter(account__name="carl").count() == 0
            assert waiting() == 0, "a join reads both tables"
        assert names() == ["ada", "bob", "carl"]

    def test_the_driver_reads_it_too(self) -> None:
        count = "SELECT count(*) FROM backend_account"
        looks: list[Callable[[], Any]] = [
            lambda: connection.connection.execute(count).fetchone(),
            lambda: connection.connection.cursor().execute(count).fetchone(),
        ]
        for already, look in enumerate(looks):
            with transaction.atomic():
                create(f"{already}")
                assert waiting() == 1
                assert look() == (already + 1,)

    def test_sqlite_is_asked_of_the_last_write(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            ada = create("ada")
            cursor.execute("SELECT last_insert_rowid(), count(*) FROM backend_tag")
            assert cursor.fetchone() == (ada.pk, 0)

    def test_the_same_row_twice(self) -> None:
        ada = create("ada")
        with transaction.atomic():
            for _ in range(3):
                Account.objects.filter(pk=ada.pk).update(balance=F("balance") + 1)
        assert balance() == 3
        with transaction.atomic():
            bob = create("bob")
            bob.balance = 7
            bob.save()
        assert balance("bob") == 7

    def test_keys_of_ones_own(self) -> None:
        ada = create("ada")
        with transaction.atomic():
            Account.objects.create(pk=ada.pk + 1, name="bob")
            create("carl")
        with transaction.atomic():
            dora = create("dora")
            Account.objects.create(pk=dora.pk + 1, name="eva")
            create("fred")
        assert names() == ["ada", "bob", "carl", "dora", "eva", "fred"]

    def test_savepoints(self) -> None:
        with transaction.atomic():
            create("ada")
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                create("bob")
                1 / 0
            with transaction.atomic():
                create("carl")
            assert waiting() == 2
        assert names() == ["ada", "carl"]
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            create("dora")
            1 / 0
        create("eva")
        assert names() == ["ada", "carl", "eva"]


class TestConstraints(TransactionTestCase):
    """They fail where the statement stands, as on any database."""

    def test_unique_values(self) -> None:
        create("ada")
        with transaction.atomic():
            create("bob")
            fails(lambda: create("ada"))
            fails(lambda: create("bob"))
            create("carl")
        with transaction.atomic():
            Tag.objects.create(slug="x")
            fails(lambda: Tag.objects.create(slug="x"))
        assert names() == ["ada", "bob", "carl"]
        assert Tag.objects.count() == 1

    def test_a_value_that_another_block_takes_first(self) -> None:
        with pytest.raises(ConstraintConflict), transaction.atomic():
            create("ada")
            assert waiting() == 1
            elsewhere(lambda: create("ada"))
        assert names() == ["ada"]

    def test_null(self) -> None:
        ada = create("ada")
        with transaction.atomic():
            create("bob")
            fails(lambda: Account.objects.create(name=None))
            fails(lambda: Account.objects.filter(pk=ada.pk).update(balance=None))
        assert names() == ["ada", "bob"]

    def test_checks(self) -> None:
        with transaction.atomic():
            NamedLock.objects.create(name="x", last_token=1)
            assert waiting() == 1
            fails(lambda: NamedLock.objects.create(name="y", last_token=-1), "CHECK")
        with transaction.atomic():
            NamedLock.objects.filter(pk="x").update(last_token=F("last_token") + 1)
            assert waiting() == 1
            fails(lambda: NamedLock.objects.filter(pk="x").update(last_token=-1), "CHECK")
        assert list(NamedLock.objects.values_list("name", "last_token")) == [("x", 2)]

    def test_checks_compare_by_the_type_of_the_column(self) -> None:
        """Django writes the bounds of a DecimalField as texts."""
        raw("CREATE TABLE priced (name text NOT NULL PRIMARY KEY, p decimal CHECK (p <= '100'))")
        self.addCleanup(raw, "DROP TABLE priced")
        connection.close()
        insert = 'INSERT INTO "priced" ("name", "p") VALUES (%s, %s)'
        with transaction.atomic():
            raw(insert, ("cheap", "99.50"))
            assert waiting() == 1
            fails(lambda: raw(insert, ("dear", "500.10")), "CHECK")
        assert raw("SELECT name FROM priced") == [("cheap",)]

    def test_a_number_is_taken_however_it_is_written(self) -> None:
        raw("CREATE TABLE sizes (name text NOT NULL PRIMARY KEY, size decimal UNIQUE)")
        self.addCleanup(raw, "DROP TABLE sizes")
        connection.close()
        insert = 'INSERT INTO "sizes" ("name", "size") VALUES (%s, %s)'
        with transaction.atomic():
            raw(insert, ("first", "5"))
            assert waiting() == 1
            fails(lambda: raw(insert, ("second", "5.00")))
        assert raw("SELECT name FROM sizes") == [("first",)]

    def test_texts_that_cannot_be_stored(self) -> None:
        with transaction.atomic():
            create("ada")
            with pytest.raises(UnicodeEncodeError), transaction.atomic():
                Booking.objects.create(account_id=1, note="\ud800")
        assert names() == ["ada"]

    def test_foreign_keys_at_the_end(self) -> None:
        with pytest.raises(IntegrityError), transaction.atomic():
            Booking.objects.create(account_id=99)
            assert waiting() == 1
        assert not Booking.objects.exists()
