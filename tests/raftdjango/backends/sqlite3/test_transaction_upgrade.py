"""Deferred transactions that read first, and find newer commits at their first write."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import TYPE_CHECKING
from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.test import TransactionTestCase

from raftdjango.backends.sqlite3 import executor, history, lock_queue
from raftdjango.exceptions import ConstraintConflict, TransactionConflict
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import (
    change_elsewhere,
    create,
    give_way,
    names,
    overtaken,
)
from tests.support.backend.helpers import applied_index, elsewhere, entries, far_key, raw
from tests.support.backend.models import Account, Tag

if TYPE_CHECKING:
    from collections.abc import Callable


class TestUpgrade(TransactionTestCase):
    """At its first write, a transaction finds that others have committed since it began."""

    def setUp(self) -> None:
        self.enterContext(transaction_mode("DEFERRED"))
        Account.objects.create(name="ada", balance=1)
        Account.objects.create(name="bob", balance=1)

    def test_transaction_continues_if_its_reads_are_unchanged(self) -> None:
        with transaction.atomic():
            assert Account.objects.get(name="bob").balance == 1
            change_elsewhere(balance=5)
            Account.objects.filter(name="bob").update(balance=2)
            # The transaction now reads from the new snapshot, as if it had just begun.
            assert Account.objects.get(name="ada").balance == 5
        assert Account.objects.get(name="bob").balance == 2

    def test_transaction_conflicts_if_its_reads_changed(self) -> None:
        with pytest.raises(TransactionConflict) as caught, transaction.atomic():
            ada = Account.objects.get(name="ada")
            change_elsewhere(balance=5)
            ada.balance += 1
            ada.save()
        assert caught.value.stale_read
        assert caught.value.log_index == applied_index()
        assert Account.objects.get(name="ada").balance == 5

    def test_file_locked_by_another_program_aborts_the_transaction(self) -> None:
        self.enterContext(mock.patch.object(executor, "SQLITE_LOCK_TIMEOUT_S", 0.01))
        with closing(sqlite3.connect(connection.settings_dict["NAME"])) as program:
            program.execute("BEGIN IMMEDIATE")
            with (
                pytest.raises(TransactionConflict, match="SQLite's write lock") as caught,
                transaction.atomic(),
            ):
                assert Account.objects.count() == 2
                connection.replication.transaction.lock.timeout_s = 0.01
                with pytest.raises(TransactionConflict):
                    raw("UPDATE backend_account SET balance = 9")
        assert not caught.value.stale_read
        assert Account.objects.get(name="ada").balance == 1

    def test_schema_change_just_before_locking_is_picked_up(self) -> None:
        # The other thread queues behind this thread's request, which waits for that thread.
        self.enterContext(mock.patch.object(lock_queue, "LONG_SLEEP_S", 0.01))
        client = connection.replication.client

        def late(*args: object, **kwargs: object) -> object:
            del client.lock
            elsewhere(lambda: raw("ALTER TABLE backend_tag ADD COLUMN late DEFAULT 5"))
            return client.lock(*args, **kwargs)

        with transaction.atomic():
            Tag.objects.create(slug="first")
        client.lock = late
        self.addCleanup(raw, "ALTER TABLE backend_tag DROP COLUMN late")
        with entries() as found:
            raw("INSERT INTO backend_tag (slug, late) VALUES ('x', abs(6))")
        assert found[-1].operations[-1].row == ("x", 6)

    def test_savepoints_are_opened_again(self) -> None:
        with transaction.atomic():
            outer = connection.savepoint()
            assert Account.objects.filter(name="bob").exists()
            inner = connection.savepoint()
            change_elsewhere(balance=5)
            Account.objects.create(name="carl")
            transaction.savepoint_rollback(inner)
            Account.objects.create(name="dora")
            transaction.savepoint_commit(inner)
            transaction.savepoint_commit(outer)
        assert names() == ["ada", "bob", "dora"]

    def test_a_block_with_too_many_reads_to_replay_conflicts(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(history, "STEPS_MAX", 3)
            with pytest.raises(TransactionConflict), transaction.atomic():
                for _ in range(4):
                    assert Account.objects.filter(name="bob").exists()
                change_elsewhere(balance=5)
                Account.objects.create(name="carl")
            with transaction.atomic():
                for _ in range(3):
                    assert Account.objects.filter(name="bob").exists()
                change_elsewhere(balance=6)
                Account.objects.create(name="carl")
        assert "carl" in names()

    def test_row_change_followed_by_a_schema_change_conflicts(self) -> None:
        """A schema change clears the record of which tables were changed."""
        self.addCleanup(raw, "DROP TABLE IF EXISTS fresh")
        with (
            pytest.raises(TransactionConflict, match="this transaction had read"),
            transaction.atomic(),
        ):
            assert Account.objects.get(name="ada").balance == 1
            change_elsewhere(balance=5)
            elsewhere(lambda: raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY)"))
            Account.objects.create(name="carl")

    def test_random_ordering_causes_no_conflict(self) -> None:
        with transaction.atomic():
            for _ in range(20):
                assert len(Account.objects.order_by("?")) == 2
            elsewhere(lambda: Tag.objects.create(slug="x"))
            Account.objects.create(name="carl")
        assert "carl" in names()

    def test_conflict_from_a_random_result_does_not_blame_others(self) -> None:
        with pytest.raises(TransactionConflict, match="each time"), transaction.atomic():
            Account.objects.create(name="carl")
            raw("SELECT random() FROM backend_account")
            give_way()

    def test_transaction_too_long_to_replay_conflicts_after_a_yield(self) -> None:
        """A yield rolls back the transaction's writes, even if no other transaction commits."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(history, "STEPS_MAX", 3)
            with pytest.raises(TransactionConflict, match="too numerous"), transaction.atomic():
                for number in range(5):
                    Account.objects.create(name=f"new{number}")
                give_way()
        assert names() == ["ada", "bob"]

    def test_a_lock_held_by_another_local_transaction_is_no_change(self) -> None:
        """Only a commit can cause a conflict. The other transaction rolls back."""
        order = []

        def hold() -> None:
            with transaction.atomic():
                Account.objects.filter(name="ada").update(balance=7)
                order.append("held")
                transaction.set_rollback(True)

        with transaction.atomic():
            assert Account.objects.get(name="ada").balance == 1
            elsewhere(hold)
            Account.objects.filter(name="ada").update(balance=2)
        assert order == ["held"]
        assert Account.objects.get(name="ada").balance == 2

    def commit_after_update(self, read: Callable[[], object]) -> None:
        """Run a transaction, and change its row concurrently while its entry is being proposed."""
        with (
            overtaken(lambda: Account.objects.filter(name="ada").update(balance=5)),
            transaction.atomic(),
        ):
            read()
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)

    def test_overtaken_transaction_is_replayed_if_its_reads_hold(self) -> None:
        self.commit_after_update(lambda: Account.objects.filter(name="ada").exists())
        assert Account.objects.get(name="ada").balance == 6

    def test_overtaken_transaction_conflicts_if_its_reads_changed(self) -> None:
        ada = Account.objects.get(name="ada")
        with pytest.raises(TransactionConflict) as caught:
            self.commit_after_update(lambda: Account.objects.get(name="ada"))
        assert (caught.value.table, caught.value.key) == ("backend_account", (ada.pk,))
        assert Account.objects.get(pk=ada.pk).balance == 5

    def test_constraint_violated_on_apply_raises_constraint_conflict(self) -> None:
        with (
            overtaken(lambda: create("carl")),
            pytest.raises(ConstraintConflict) as caught,
            transaction.atomic(),
        ):
            Tag.objects.create(slug="x")
            Account.objects.create(pk=far_key(), name="carl")
        assert isinstance(caught.value, IntegrityError)
        # The next query sees the winner's row, which get_or_create() relies on.
        assert Account.objects.filter(name="carl").exists()
