"""Reads are buffered so that they do not pin a snapshot, and large reads are streamed."""

from __future__ import annotations

import pytest
from django.db import DatabaseError, connection, transaction
from django.test import TestCase, TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import meanwhile
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account


class TestBuffered(TransactionTestCase):
    def test_an_unfinished_read_pins_nothing(self) -> None:
        for name in ("a", "b"):
            Account.objects.create(name=name)
        with connection.cursor() as cursor:
            cursor.execute("SELECT name FROM backend_account ORDER BY name")
            assert cursor.fetchone() == ("a",)
            Account.objects.create(name="c")
            assert Account.objects.count() == 3
            assert cursor.fetchall() == [("b",)]

    def test_cursor_implements_the_db_api(self) -> None:
        with connection.cursor() as cursor:
            cursor.execute("SELECT value FROM json_each('[1,2,3,4,5]')")
            assert cursor.description[0][0] == "value"
            assert cursor.fetchmany() == [(1,)]
            assert cursor.fetchmany(2) == [(2,), (3,)]
            assert list(cursor) == [(4,), (5,)]
            assert cursor.fetchone() is None
            assert cursor.fetchmany(2) == []
            assert cursor.fetchall() == []
            assert cursor.rowcount == -1
        with pytest.raises(DatabaseError):
            cursor.fetchone()

    def test_a_closed_cursor_cannot_fetch(self) -> None:
        cursor = connection.cursor()
        cursor.execute("SELECT 1")
        cursor.close()
        with pytest.raises(DatabaseError):
            cursor.fetchall()


class TestIterator(TransactionTestCase):
    def setUp(self) -> None:
        Account.objects.bulk_create([Account(name=f"{n:03}") for n in range(10)])

    def test_rows_saved_while_iterating_are_seen(self) -> None:
        seen = 0
        for account in Account.objects.order_by("name").iterator(chunk_size=2):
            account.balance = 5
            account.save()
            assert Account.objects.get(pk=account.pk).balance == 5
            seen += 1
            # A second iterator also sees the write.
            assert next(Account.objects.filter(pk=account.pk).iterator()).balance == 5
        assert seen == 10

    def test_an_iterator_does_not_hold_the_connections_snapshot(self) -> None:
        rows = Account.objects.order_by("name").iterator(chunk_size=2)
        next(rows)
        elsewhere(lambda: Account.objects.create(name="new"))
        assert Account.objects.filter(name="new").exists()
        assert len(list(rows)) == 9

    def test_an_iterators_connection_cannot_write(self) -> None:
        with connection.chunked_cursor() as cursor, pytest.raises(DatabaseError):
            cursor.execute("DELETE FROM backend_account")

    def test_iterator_connections_are_reused_and_closed(self) -> None:
        for _ in range(5):
            list(Account.objects.iterator())
        assert len(connection._iterator_pool.idle) == 1
        running = Account.objects.iterator(chunk_size=2)
        next(running)
        connection.close()
        assert connection._iterator_pool.idle == []
        running.close()
        assert connection._iterator_pool.idle == []

    def test_an_iterator_reads_its_blocks_own_rows(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="mine")
            assert len(list(Account.objects.iterator(chunk_size=3))) == 11

    def test_an_iterator_in_a_block_spills_many_rows_to_a_file(self) -> None:
        with pytest.MonkeyPatch.context() as patch, transaction.atomic():
            patch.setattr("raftdjango.backends.sqlite3.cursor.BATCH_ROWS", 3)
            Account.objects.create(name="mine")
            found = [account.name for account in Account.objects.order_by("name").iterator()]
            assert found == [f"{n:03}" for n in range(10)] + ["mine"]
            with connection.chunked_cursor() as cursor:
                cursor.execute("SELECT name FROM backend_account ORDER BY name")
                assert cursor.fetchone() == ("000",)
                assert cursor.fetchmany(2) == [("001",), ("002",)]
                assert len(cursor.fetchall()) == 8

    def test_iterator_in_a_transaction_is_validated_as_a_read(self) -> None:
        for rows_in_memory in (3, 1000):
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("raftdjango.backends.sqlite3.cursor.BATCH_ROWS", rows_in_memory)
                with transaction.atomic():
                    list(Account.objects.filter(name__lt="004").iterator())
                    meanwhile(lambda: Account.objects.filter(name="009").update(balance=7))
                    Account.objects.filter(name="000").update(balance=1)
                with pytest.raises(TransactionConflict), transaction.atomic():
                    list(Account.objects.iterator())
                    meanwhile(lambda: Account.objects.filter(name="009").update(balance=8))
                    Account.objects.filter(name="000").update(balance=1)
            Account.objects.update(balance=0)


class TestIteratorInATestCase(TestCase):
    def test_an_iterator_reads_the_tests_own_rows(self) -> None:
        Account.objects.create(name="mine")
        assert [account.name for account in Account.objects.iterator()] == ["mine"]


class TestAttachedState(TransactionTestCase):
    def test_the_applied_index_is_readable(self) -> None:
        before = raw("SELECT applied_index FROM raftdjango_state")
        Account.objects.create(name="ada")
        assert raw("SELECT applied_index FROM raftdjango_state") > before
