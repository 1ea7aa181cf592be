"""Concurrent threads lose no updates, see no partial transactions and do not hang."""

from __future__ import annotations

import random
import threading

from django.db import connection, transaction
from django.db.models import F, Sum
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.backend.helpers import together
from tests.support.backend.models import Account, Booking, Tag

WORKERS = 4
ROUNDS = 8


@atomic_retry(attempts=200)
def transfer(source: int, target: int) -> None:
    """Read the balances, compute the new values in Python, and write them back."""
    one, other = (Account.objects.get(pk=pk) for pk in (source, target))
    one.balance -= 1
    other.balance += 1
    one.save(update_fields=["balance"])
    other.save(update_fields=["balance"])


class TestRaces(TransactionTestCase):
    def test_no_update_is_lost(self) -> None:
        keys = [Account.objects.create(name=str(n), balance=100).pk for n in range(3)]
        done = [0, 0, 0]

        def work(number: int) -> None:
            chance = random.Random(number)
            for _ in range(ROUNDS):
                source, target = chance.sample(range(3), 2)
                transfer(keys[source], keys[target])
                done[source] -= 1
                done[target] += 1

        together(work, WORKERS)
        for key, change in zip(keys, done, strict=True):
            assert Account.objects.get(pk=key).balance == 100 + change

    def test_of_two_blocks_from_the_same_start_the_first_wins(self) -> None:
        pk = Account.objects.create(name="ada", balance=0).pk
        read = threading.Barrier(2)

        def work(number: int) -> bool:
            try:
                with transaction_mode("DEFERRED"), transaction.atomic():
                    account = Account.objects.get(pk=pk)
                    read.wait(30)
                    account.balance += 1
                    account.save()
            except TransactionConflict:
                return False
            return True

        won = together(work, 2)
        assert sorted(won) == [False, True]
        assert Account.objects.get(pk=pk).balance == 1

    def test_concurrent_get_or_create_creates_one_row(self) -> None:
        def work(number: int) -> int:
            return Tag.objects.get_or_create(slug="same")[0].pk

        assert set(together(work, WORKERS)) == {"same"}
        assert Tag.objects.count() == 1

    def test_creates_never_share_a_key(self) -> None:
        def work(number: int) -> list[int]:
            return [Account.objects.create(name=f"{number}-{n}").pk for n in range(ROUNDS)]

        keys = [key for keys in together(work, WORKERS) for key in keys]
        assert len(set(keys)) == WORKERS * ROUNDS == Account.objects.count()

    def test_raw_inserts_never_share_a_key(self) -> None:
        def work(number: int) -> None:
            for n in range(ROUNDS):
                with connection.cursor() as cursor:
                    cursor.execute(
                        "INSERT INTO backend_account (name, balance) VALUES (%s, 0)",
                        [f"{number}-{n}"],
                    )

        together(work, WORKERS)
        assert Account.objects.count() == WORKERS * ROUNDS

    def test_concurrent_transactions_are_atomic(self) -> None:
        account = Account.objects.create(name="ada")

        @atomic_retry(attempts=200)
        def book(amount: int) -> None:
            for _ in range(3):
                Booking.objects.create(account=account, amount=amount)
            Account.objects.filter(pk=account.pk).update(balance=F("balance") + 3 * amount)

        def work(number: int) -> None:
            for n in range(ROUNDS):
                book(n + 1)
                total = Booking.objects.aggregate(total=Sum("amount"))["total"]
                assert total % 3 == 0

        together(work, WORKERS)
        account.refresh_from_db()
        assert account.balance == Booking.objects.aggregate(total=Sum("amount"))["total"]
