"""A replayed transaction commits only if the results that its code has seen still hold."""

from __future__ import annotations

from contextlib import suppress
from typing import Any
from unittest import mock

import pytest
from django.db import IntegrityError, OperationalError, connection, transaction
from django.db.models import OuterRef, Subquery
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3.cursor import UserStatement
from raftdjango.backends.sqlite3.local_transaction import LocalTransaction
from raftdjango.exceptions import NotReplicable, TransactionConflict
from tests.support.backend.block_support import give_way, meanwhile
from tests.support.backend.helpers import elsewhere, far_key, raw
from tests.support.backend.models import Account, Booking, Reading, Tag


class TestReplayedResults(TransactionTestCase):
    def setUp(self) -> None:
        self.ada = Account.objects.create(name="ada", balance=1)

    def balance(self, name: str = "ada") -> int:
        return Account.objects.get(name=name).balance

    def test_read_of_a_value_derived_from_a_changed_table_conflicts(self) -> None:
        """No other transaction changed the table, but its values were derived from stale data."""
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

    def test_lastrowid_is_correct_after_a_replay(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("INSERT INTO backend_account (name, balance) VALUES ('eve', 0)")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
            Tag.objects.create(slug="x")
            key = cursor.lastrowid
        assert Account.objects.get(name="eve").pk == key

    def test_lastrowid_is_correct_after_the_commit(self) -> None:
        cursor = connection.cursor()
        with transaction.atomic():
            cursor.execute("INSERT INTO backend_account (name, balance) VALUES ('eve', 0)")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
        assert Account.objects.get(name="eve").pk == cursor.lastrowid

    def test_rowcount_is_correct_after_a_replay(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            cursor.execute("UPDATE backend_account SET balance = 5")
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
            Tag.objects.create(slug="x")
            count = cursor.rowcount
        assert Account.objects.filter(balance=5).count() == count

    def test_replay_ignores_later_changes_to_parameter_lists(self) -> None:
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

    def test_replay_ignores_later_changes_to_buffers(self) -> None:
        for make in (bytearray, lambda data: memoryview(bytearray(data))):
            data = make(b"one")
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute("INSERT INTO backend_reading (data) VALUES (%s)", [data])
                data[0:3] = b"two"
                give_way()
            assert bytes(Reading.objects.get().data) == b"one", make
            Reading.objects.all().delete()

    def test_replay_never_commits_a_random_value_other_than_returned(self) -> None:
        for text in ("hex(randomblob(8))", "strftime('%%f %%J', 'now')", "RAND()"):
            with suppress(TransactionConflict), transaction.atomic():
                told = raw(f"INSERT INTO backend_reading (text) VALUES ({text}) RETURNING text")
                give_way()
                Tag.objects.create(slug=str(far_key()))
            assert raw("SELECT text FROM backend_reading") in (told, []), text
            Reading.objects.all().delete()

    def test_replay_never_commits_a_random_value_other_than_read(self) -> None:
        with suppress(TransactionConflict), transaction.atomic():
            raw("INSERT INTO backend_reading (text) VALUES (hex(randomblob(8)))")
            told = Reading.objects.get().text
            give_way()
        assert [reading.text for reading in Reading.objects.all()] in ([told], [])

    def test_replay_on_newer_data_never_changes_a_random_value_read(self) -> None:
        with suppress(TransactionConflict), transaction.atomic():
            raw("INSERT INTO backend_reading (text) VALUES (hex(randomblob(8)))")
            told = Reading.objects.get().text
            give_way()
            elsewhere(lambda: Account.objects.create(name="bob"))
        assert [reading.text for reading in Reading.objects.all()] in ([told], [])

    def test_replay_does_not_apply_a_statement_that_failed(self) -> None:
        """The application has already retried the statement, so it would take effect twice."""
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

    def test_pragma_that_would_change_the_replay_is_rejected(self) -> None:
        with transaction.atomic():
            raw("UPDATE backend_account SET balance = 5 WHERE name LIKE 'ADA'")
            with pytest.raises(NotReplicable, match="inside a transaction"):
                raw("PRAGMA case_sensitive_like = ON")
            give_way()
        assert self.balance() == 5


class TestCollisionWithNewRow(TransactionTestCase):
    """An INSERT collides with a new row. Other changed reads must still cause a conflict."""

    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=10)

    def test_collision_in_another_table_does_not_hide_a_stale_read(self) -> None:
        def spend() -> None:
            Account.objects.filter(name="ada").update(balance=0)
            Tag.objects.create(slug="new")

        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="ada", balance__lt=10).exists()
            meanwhile(spend)
            Tag.objects.get_or_create(slug="new")
            raw("UPDATE backend_account SET balance = balance - 10")
        assert Account.objects.get().balance == 0

    def test_collision_in_the_same_table_does_not_hide_a_stale_read(self) -> None:
        def spend() -> None:
            Account.objects.filter(name="ada").update(balance=0)
            Account.objects.create(name="eve", balance=50)

        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="ada", balance__lt=10).exists()
            meanwhile(spend)
            Account.objects.get_or_create(name="eve")
            raw("UPDATE backend_account SET balance = balance - 10 WHERE name = 'ada'")
        assert Account.objects.get(name="ada").balance == 0

    def test_collision_with_a_row_read_as_absent_conflicts(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="eve").exists()
            meanwhile(lambda: Account.objects.create(name="eve"))
            with pytest.raises(IntegrityError), transaction.atomic():
                Account.objects.create(name="eve")
            Tag.objects.create(slug="there was none")


class TestDisturbedReplay(TransactionTestCase):
    """Each write takes effect exactly once, even if the replay has to start over."""

    def setUp(self) -> None:
        Account.objects.create(name="ada")

    def add(self, amount: int) -> None:
        raw("UPDATE backend_account SET balance = balance + %s", [amount])

    def test_exception_from_a_signal_handler_reaches_the_application(self) -> None:
        run = UserStatement.run

        def run_and_time_out(statement: UserStatement) -> None:
            run(statement)
            raise TimeoutError

        with transaction.atomic():
            self.add(1)
            self.add(10)
            give_way()
            with (
                mock.patch.object(UserStatement, "run", run_and_time_out),
                pytest.raises(TimeoutError),
            ):
                self.add(100)
        assert Account.objects.get().balance == 11

    def test_replay_waits_for_a_busy_database_file(self) -> None:
        begin_write = LocalTransaction.begin_write
        failures = [False]

        def busy_once(local: LocalTransaction, timeout_s: float) -> bool:
            return failures.pop() if failures else begin_write(local, timeout_s)

        with transaction.atomic():
            self.add(1)
            give_way()
            with mock.patch.object(LocalTransaction, "begin_write", busy_once):
                self.add(10)
        assert not failures
        assert Account.objects.get().balance == 11

    def test_rollback_to_an_unknown_savepoint_fails_before_the_commit(self) -> None:
        with transaction.atomic():
            self.add(1)
            give_way()
            with pytest.raises(OperationalError, match="no such savepoint"):
                transaction.savepoint_rollback("unknown")
            self.add(10)
        assert Account.objects.get().balance == 11
