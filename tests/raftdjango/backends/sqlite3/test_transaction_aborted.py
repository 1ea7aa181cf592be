"""Tests of transactions that were aborted by a conflict or an error."""

from __future__ import annotations

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.transaction import TransactionManagementError
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import (
    change_elsewhere,
    names,
)
from tests.support.backend.helpers import elsewhere, entries, kinds, raw
from tests.support.backend.models import Account


class TestAborted(TransactionTestCase):
    """An aborted transaction stays aborted, whatever exceptions the application catches."""

    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=1)

    def lose(self) -> None:
        """Abort the current transaction by changing a row that it has read."""
        assert Account.objects.get(name="ada").balance == 1
        change_elsewhere(balance=5)
        with pytest.raises(TransactionConflict):
            Account.objects.create(name="bob")

    def test_every_later_statement_raises_the_same_conflict(self) -> None:
        statements = [
            lambda: Account.objects.create(name="carl"),
            Account.objects.count,
            lambda: raw("UPDATE backend_account SET balance = 9"),
            transaction.atomic(Account.objects.count),
            lambda: raw("PRAGMA foreign_keys"),
            lambda: list(Account.objects.iterator()),
            lambda: list(Account.objects.select_for_update()),
        ]
        with pytest.raises(TransactionConflict) as last, transaction.atomic():
            outer = connection.savepoint()
            self.lose()
            messages = set()
            for statement in statements:
                with pytest.raises(TransactionConflict) as caught:
                    statement()
                messages.add(str(caught.value))
            for end in (transaction.savepoint_commit, transaction.savepoint_rollback):
                with pytest.raises(TransactionConflict) as caught:
                    end(outer)
                messages.add(str(caught.value))
        assert messages == {str(last.value)}
        assert names() == ["ada"]
        assert Account.objects.get().balance == 5

    def test_swallowing_every_error_still_commits_nothing(self) -> None:
        """The application wraps every statement and inner block in `except Exception: pass`."""
        with entries() as found, pytest.raises(TransactionConflict), transaction.atomic():
            self.lose()
            for number in range(3):
                try:
                    with transaction.atomic():
                        try:
                            Account.objects.create(name=f"x{number}")
                        except Exception:
                            pass
                except Exception:
                    pass
                try:
                    raw("UPDATE backend_account SET balance = 9")
                except Exception:
                    pass
        assert [
            kinds(write_set)
            for write_set in found
            if write_set.operations[0].table.name != "backend_account"
        ] == []
        assert names() == ["ada"]
        assert Account.objects.get().balance == 5

    def test_conflict_swallowed_around_an_inner_block_is_raised_at_commit(self) -> None:
        """Otherwise the outer block could be rolled back without an error."""
        with pytest.raises(TransactionConflict), transaction.atomic():
            assert Account.objects.get(name="ada").balance == 1
            change_elsewhere(balance=5)
            try:
                with transaction.atomic():
                    Account.objects.create(name="bob")
            except TransactionConflict:
                pass
        assert names() == ["ada"]

    def test_conflict_swallowed_around_save_is_raised_at_commit(self) -> None:
        """`Model.save()` marks the block for rollback, too."""
        with pytest.raises(TransactionConflict), transaction.atomic():
            ada = Account.objects.get(name="ada")
            change_elsewhere(balance=5)
            try:
                ada.save()
            except TransactionConflict:
                pass

    def test_users_own_error_is_not_replaced(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            self.lose()
            1 / 0
        assert names() == ["ada"]

    def test_explicit_rollback_raises_no_conflict(self) -> None:
        with transaction.atomic():
            self.lose()
            transaction.set_rollback(True)
        assert names() == ["ada"]

    def test_conflict_releases_the_write_lock_immediately(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            self.lose()
            elsewhere(lambda: Account.objects.create(name="other"))
        assert names() == ["ada", "other"]

    def test_next_transaction_is_not_aborted(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            self.lose()
        with transaction.atomic():
            Account.objects.create(name="bob")
        assert names() == ["ada", "bob"]

    def test_without_autocommit_a_conflict_lasts_until_rollback(self) -> None:
        transaction.set_autocommit(False)
        try:
            self.lose()
            with pytest.raises(TransactionConflict):
                transaction.commit()
            transaction.rollback()
            Account.objects.create(name="bob")
            transaction.commit()
        finally:
            transaction.set_autocommit(True)
        assert names() == ["ada", "bob"]

    def test_error_that_rolls_back_everything_aborts_the_block(self) -> None:
        with pytest.raises(TransactionConflict), transaction.atomic():
            Account.objects.create(name="bob")
            try:
                raw("INSERT OR ROLLBACK INTO backend_account (name, balance) VALUES ('ada', 0)")
            except Exception:
                pass
            try:
                raw("INSERT INTO backend_account (name, balance) VALUES ('carl', 0)")
            except Exception:
                pass
        assert names() == ["ada"]

    def test_ordinary_errors_do_not_abort_the_block(self) -> None:
        with transaction.atomic():
            with pytest.raises(IntegrityError), transaction.atomic():
                Account.objects.create(name="ada")
            Account.objects.create(name="bob")
        assert names() == ["ada", "bob"]
        with pytest.raises(TransactionManagementError), transaction.atomic():
            with pytest.raises(IntegrityError):
                Account.objects.create(name="ada")
            Account.objects.create(name="carl")
