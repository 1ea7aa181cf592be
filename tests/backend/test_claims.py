"""Rows that a block has claimed: others wait for them, pass over them, or are told at once."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any
from unittest import mock
from uuid import uuid4

import pytest
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from raftdjango.testing.consensus import Consensus, InProcessClient
from raftdjango.writeset import Claimed
from tests.backend.helpers import elsewhere, entries, together
from tests.backend.models import Account, Booking, Tag

ROUNDS = 8


def consensus() -> Consensus:
    return Consensus.of(str(connection.settings_dict["NAME"]))


@contextmanager
def kept(name: str) -> Iterator[Callable[[], None]]:
    """Another connection has the row in a block, until it is told to go on and add one to it."""
    has_it, go_on = threading.Event(), threading.Event()

    def keep() -> None:
        with transaction.atomic():
            account = Account.objects.select_for_update().get(name=name)
            has_it.set()
            assert go_on.wait(60)
            account.balance += 1
            account.save()

    thread = threading.Thread(target=elsewhere, args=(keep,))
    thread.start()
    assert has_it.wait(60)
    try:
        yield go_on.set
    finally:
        go_on.set()
        thread.join(60)
        assert not thread.is_alive()


class TestClaims(TransactionTestCase):
    def setUp(self) -> None:
        Account.objects.create(name="ada")
        Account.objects.create(name="bob")
        # A claim that is left behind would hold up the tests that follow.
        self.addCleanup(lambda: self.assertFalse(len(consensus().claims), "a claim was left"))

    def balance(self, name: str = "ada") -> int:
        return Account.objects.get(name=name).balance

    def test_a_block_waits_for_the_row_and_reads_what_was_made_of_it(self) -> None:
        with kept("ada") as go_on:
            timer = threading.Timer(0.1, go_on)
            timer.start()
            with transaction.atomic():
                account = Account.objects.select_for_update().get(name="ada")
                assert account.balance == 1
                account.balance += 1
                account.save()
            timer.join()
        assert self.balance() == 2

    def test_a_single_write_waits_as_well(self) -> None:
        with kept("ada") as go_on:
            timer = threading.Timer(0.1, go_on)
            timer.start()
            Account.objects.filter(name="ada").update(balance=F("balance") + 10)
            timer.join()
        assert self.balance() == 11

    def test_a_claim_does_not_delay_writes_of_other_rows(self) -> None:
        with kept("ada"), transaction.atomic():
            Account.objects.select_for_update().filter(name="bob").update(balance=5)
        assert self.balance("bob") == 5

    def test_nowait_says_so_at_once(self) -> None:
        with (
            kept("ada"),
            pytest.raises(DatabaseError, match="is taken by another transaction"),
            transaction.atomic(),
        ):
            Account.objects.select_for_update(nowait=True).get(name="ada")

    def test_skip_locked_passes_over(self) -> None:
        rows = Account.objects.order_by("name").select_for_update(skip_locked=True)
        with kept("ada"):
            with transaction.atomic():
                assert [account.name for account in rows[:1]] == ["bob"]
                assert [account.name for account in rows.all()] == ["bob"]
            with transaction.atomic():
                assert rows.filter(name="ada").first() is None
        with transaction.atomic():
            assert [account.name for account in rows.all()] == ["ada", "bob"]

    def test_what_a_block_only_read_is_given_back(self) -> None:
        for end in (None, ValueError):
            try:
                with transaction.atomic():
                    Account.objects.select_for_update().get(name="ada")
                    if end is not None:
                        raise end
            except ValueError:
                pass
            assert not len(consensus().claims)

    def test_a_block_that_waits_lets_others_have_the_write_lock(self) -> None:
        """The one that has the row needs it to get done."""
        with kept("ada") as go_on:
            timer = threading.Timer(0.1, go_on)
            timer.start()
            with transaction.atomic():
                Tag.objects.create(slug="mine")
                assert Account.objects.select_for_update().get(name="ada").balance == 1
                assert Account.objects.filter(name="ada").delete()[0] == 1
            timer.join()
        assert Tag.objects.filter(slug="mine").exists()
        assert not Account.objects.filter(name="ada").exists()

    def test_without_a_claim_a_block_competes(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(InProcessClient, "claim", lambda *_, **__: Claimed(granted=False))
            with transaction.atomic():
                account = Account.objects.select_for_update().get(name="ada")
                account.balance += 1
                account.save()
                assert Account.objects.filter(name="bob").delete()[0] == 1
        assert self.balance() == 1

    def together(self, work: Callable[[str], Any], workers: int = 4) -> list[Any]:
        """Let threads do the same, again and again; each meets the others."""

        def run(number: int) -> list[Any]:
            found = []
            for n in range(ROUNDS):
                time.sleep(0.002 * (number % 2))
                found.append(work(f"new{n}"))
            return found

        return together(run, workers)

    def test_ordinary_code_loses_nothing_and_nowhere(self) -> None:
        def by_hand(_: str) -> None:
            with transaction.atomic():
                account = Account.objects.select_for_update().get(name="ada")
                account.balance += 1
                account.save()

        def by_statement(_: str) -> None:
            with transaction.atomic():
                Account.objects.filter(name="ada").update(balance=F("balance") + 1)

        self.together(by_hand)
        self.together(by_statement)
        assert self.balance() == 2 * 4 * ROUNDS

    def test_one_of_many_creates_what_all_get(self) -> None:
        def get_or_create(name: str) -> bool:
            with transaction.atomic():
                Tag.objects.count()
                return Account.objects.get_or_create(name=name)[1]

        def update_or_create(name: str) -> bool:
            with transaction.atomic():
                return Account.objects.update_or_create(name=f"{name}!", defaults={"balance": 7})[1]

        def by_key(name: str) -> bool:
            key = 1000 + int(name.removeprefix("new"))
            with transaction.atomic():
                return Account.objects.get_or_create(pk=key, defaults={"name": uuid4().hex})[1]

        for work in (get_or_create, update_or_create, by_key):
            made = self.together(work)
            assert [sum(each) for each in zip(*made, strict=True)] == [1] * ROUNDS, work

    def test_only_a_key_that_the_code_gives_is_claimed(self) -> None:
        ada = Account.objects.get(name="ada")
        for key, claims in ((None, 0), (1000, 1)):
            with transaction.atomic():
                Booking.objects.get_or_create(pk=key, account=ada)
                assert len(consensus().claims) == claims

    def test_all_but_one_catch_the_error_of_a_value_that_is_taken(self) -> None:
        self.race_in_savepoints(executed=False)

    def test_so_they_do_where_the_insert_is_executed(self) -> None:
        self.race_in_savepoints(executed=True)

    def race_in_savepoints(self, executed: bool) -> None:
        ada = Account.objects.get(name="ada")

        def create(name: str) -> bool:
            with transaction.atomic():
                Booking.objects.create(account=ada)
                if executed:
                    Booking.objects.filter(pk=0).exists()
                try:
                    with transaction.atomic():
                        Account.objects.create(name=name)
                except IntegrityError:
                    return False
                return True

        made = self.together(create)
        assert [sum(each) for each in zip(*made, strict=True)] == [1] * ROUNDS
        assert Booking.objects.count() == len(made) * ROUNDS

    def test_a_row_is_deleted_by_one(self) -> None:
        Tag.objects.bulk_create(Tag(slug=f"new{n}") for n in range(ROUNDS))

        def delete(name: str) -> int:
            with transaction.atomic():
                Account.objects.filter(name="ada").update(balance=F("balance") + 1)
                with connection.cursor() as cursor:
                    cursor.execute("DELETE FROM backend_tag WHERE slug = %s", [name])
                    return int(cursor.rowcount)

        gone = self.together(delete)
        assert [sum(each) for each in zip(*gone, strict=True)] == [1] * ROUNDS

    def test_another_row_that_appears_is_a_conflict_also_after_a_second_replay(self) -> None:
        """`make workloads`, seed 2641: the INSERT waited for its lock, then gave way to the applier."""
        statements = connection.replication.statements
        rerun = statements.rerun

        def twice(**options: bool) -> None:
            rerun(**options)
            rerun(**options)

        with pytest.raises(TransactionConflict), transaction.atomic():
            assert not Account.objects.filter(name="eve").exists()
            assert not Account.objects.filter(name="fay").exists()
            elsewhere(lambda: Account.objects.create(name="eve"))
            with mock.patch.object(statements, "rerun", twice):
                Account.objects.create(name="fay")
        assert not Account.objects.filter(name="fay").exists()

    def test_a_row_that_appears_is_seen_from_then_on(self) -> None:
        """The block had looked for it in vain, and runs into it."""
        with entries() as found, transaction.atomic():
            assert not Account.objects.filter(name="eve").exists()
            elsewhere(lambda: Account.objects.create(name="eve", balance=3))
            account, made = Account.objects.get_or_create(name="eve")
            assert (account.balance, made) == (3, False)
            account.balance += 1
            account.save()
        assert self.balance("eve") == 4
        assert found
