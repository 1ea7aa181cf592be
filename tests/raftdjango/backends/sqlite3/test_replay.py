"""A block that is run again: what its code was told is so in the end, or the block is lost."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

import pytest
from django.db import IntegrityError, OperationalError, connection, transaction
from django.db.models import OuterRef, Subquery
from django.test import TransactionTestCase

from raftdjango.exceptions import NotReplicable, TransactionConflict
from tests.support.backend.block_support import give_way, meanwhile
from tests.support.backend.helpers import elsewhere, far_key, raw
from tests.support.backend.models import Account, Booking, Reading, Tag


class TestAnswers(TransactionTestCase):
    def setUp(self) -> None:
        self.ada = Account.objects.create(name="ada", balance=1)

    def balance(self, name: str = "ada") -> int:
        return Account.objects.get(name=name).balance

    def test_what_a_write_took_from_other_tables_and_was_read_then(self) -> None:
        """The table that is read was changed by the block alone, but from one that others changed."""
        Booking.objects.create(account=self.ada, amount=10)
        last = Booking.objects.filter(account=OuterRef("pk")).order_by("-amount")
        with pytest.raises(TransactionConflict), transaction.atomic():
            Account.objects.update(balance=Subquery(last.values("amount")[:1]))
            ada = Account.objects.get(name="ada")
            assert ada.balance == 10
            give_way()
            elsewhere(lambda: Booking.objects.create(account=self.ada, amount=20))
            ada.balance += 1
            ada.save()
        assert self.balance() == 1

    def test_key_asked_for_after_the_block_was_run_again(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO backend_account (name, balance) VALUES ('eve', 0)")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
            Tag.objects.create(slug="x")
            key = cursor.lastrowid
        assert Account.objects.get(name="eve").pk == key

    def test_key_asked_for_after_the_block(self) -> None:
        cursor = connection.cursor()
        with transaction.atomic():
            cursor.execute("INSERT INTO backend_account (name, balance) VALUES ('eve', 0)")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
        assert Account.objects.get(name="eve").pk == cursor.lastrowid

    def test_count_asked_for_after_the_block_was_run_again(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("UPDATE backend_account SET balance = 5")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
            Tag.objects.create(slug="x")
            count = cursor.rowcount
        assert Account.objects.filter(balance=5).count() == count

    def test_parameters_that_change_later(self) -> None:
        row: list[Any] = ["one", 1]
        with transaction.atomic(), connection.cursor() as cursor:
            for name in ("one", "two"):
                row[0] = name
                cursor.executemany(
                    "INSERT INTO backend_account (name, balance) VALUES (%s, %s)", [row]
                )
            row[:] = ["three", 3]
            give_way()
        assert Account.objects.filter(name__in=("one", "two")).count() == 2

    def test_bytes_that_change_later(self) -> None:
        for make in (bytearray, lambda data: memoryview(bytearray(data))):
            data = make(b"one")
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("INSERT INTO backend_reading (data) VALUES (%s)", [data])
                data[0:3] = b"two"
                give_way()
            assert bytes(Reading.objects.get().data) == b"one", make
            Reading.objects.all().delete()

    def test_chance_that_was_told(self) -> None:
        for text in ("hex(randomblob(8))", "strftime('%%f %%J', 'now')", "RAND()"):
            with suppress(TransactionConflict), transaction.atomic():
                told = raw(f"INSERT INTO backend_reading (text) VALUES ({text}) RETURNING text")
                give_way()
                Tag.objects.create(slug=str(far_key()))
            assert raw("SELECT text FROM backend_reading") in (told, []), text
            Reading.objects.all().delete()

    def test_chance_that_was_read(self) -> None:
        with suppress(TransactionConflict), transaction.atomic():
            raw("INSERT INTO backend_reading (text) VALUES (hex(randomblob(8)))")
            told = Reading.objects.get().text
            give_way()
        assert [reading.text for reading in Reading.objects.all()] in ([told], [])

    def test_chance_that_was_read_and_a_newer_view(self) -> None:
        with suppress(TransactionConflict), transaction.atomic():
            raw("INSERT INTO backend_reading (text) VALUES (hex(randomblob(8)))")
            told = Reading.objects.get().text
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
        assert [reading.text for reading in Reading.objects.all()] in ([told], [])

    def test_statement_that_failed_once(self) -> None:
        """It is not done after all, when its code has done it again."""
        failures = [ValueError]

        def one() -> int:
            if failures:
                raise failures.pop()
            return 1

        connection.connection.create_function("one", 0, one)
        sql = "UPDATE backend_account SET balance = balance + one()"
        try:
            with transaction.atomic():
                with pytest.raises(OperationalError):
                    raw(sql)
                raw(sql)
                give_way()
        except TransactionConflict:
            assert self.balance() == 1
        else:
            assert self.balance() == 2

    def test_setting_that_came_later(self) -> None:
        with transaction.atomic():
            raw("UPDATE backend_account SET balance = 5 WHERE name LIKE 'ADA'")
            with pytest.raises(NotReplicable, match="inside a transaction"):
                raw("PRAGMA case_sensitive_like = ON")
            give_way()
        assert self.balance() == 5


class TestAppeared(TransactionTestCase):
    """An INSERT runs into a row: that is no excuse for whatever else is different now."""

    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=10)

    def test_row_that_was_not_looked_for(self) -> None:
        def spend() -> None:
            Account.objects.filter(name="ada").update(balance=0)
            Tag.objects.create(slug="new")

        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="ada", balance__lt=10).exists()
            meanwhile(spend)
            Tag.objects.get_or_create(slug="new")
            raw("UPDATE backend_account SET balance = balance - 10")
        assert Account.objects.get().balance == 0

    def test_row_of_the_same_table(self) -> None:
        def spend() -> None:
            Account.objects.filter(name="ada").update(balance=0)
            Account.objects.create(name="eve", balance=50)

        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="ada", balance__lt=10).exists()
            meanwhile(spend)
            Account.objects.get_or_create(name="eve")
            raw("UPDATE backend_account SET balance = balance - 10 WHERE name = 'ada'")
        assert Account.objects.get(name="ada").balance == 0

    def test_the_row_that_was_looked_for(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="eve").exists()
            meanwhile(lambda: Account.objects.create(name="eve"))
            with pytest.raises(IntegrityError), transaction.atomic():
                Account.objects.create(name="eve")
            Tag.objects.create(slug="there was none")
