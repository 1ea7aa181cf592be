"""A constraint has failed inside a block.  If it does not fail in the replay, that is a conflict."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from django.db import IntegrityError, connection, transaction
from django.test import TestCase, TransactionTestCase

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.block_support import INSERT, create, fails, many, meanwhile, names
from tests.support.backend.helpers import applied_index, far_key, raw
from tests.support.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable


class TestStale(TransactionTestCase):
    """User code was told what is not so."""

    def setUp(self) -> None:
        create("ada")

    def lost(self, others: Callable[[], Any], block: Callable[[], Any]) -> None:
        why = "had read stale data|committed first|this transaction had read|was trying to write"
        with pytest.raises(TransactionConflict, match=why) as caught, transaction.atomic():
            Tag.objects.create(slug="mine")
            block()
            meanwhile(others)
        assert caught.value.log_index == applied_index()
        assert not Tag.objects.exists()
        assert not connection.connection.in_transaction

    def test_the_row_is_gone(self) -> None:
        self.lost(
            lambda: Account.objects.filter(name="ada").delete(),
            lambda: fails(lambda: create("ada")),
        )

    def test_the_second_of_two(self) -> None:
        def block() -> None:
            create("bob")
            fails(lambda: create("bob"))
            fails(lambda: create("ada"))

        self.lost(lambda: Account.objects.filter(name="ada").delete(), block)

    def test_a_block_conflicts_if_its_statement_now_fails_for_another_reason(self) -> None:
        key = far_key()

        def others() -> None:
            Account.objects.filter(name="ada").delete()
            Account.objects.create(pk=key, name="eva")

        self.lost(others, lambda: fails(lambda: Account.objects.create(pk=key, name="ada")))

    def test_the_block_could_not_have_written_its_own_row(self) -> None:
        """And has undone it itself, so that nothing of it is in the entry."""

        def block() -> None:
            savepoint = connection.savepoint()
            create("bob")
            fails(lambda: create("ada"))
            transaction.savepoint_rollback(savepoint)

        self.lost(lambda: create("bob"), block)

    def test_the_block_changed_a_row_that_is_different_now(self) -> None:
        def block() -> None:
            savepoint = connection.savepoint()
            raw("UPDATE backend_account SET name = 'bob' WHERE balance = 0")
            fails(lambda: create("bob"))
            transaction.savepoint_rollback(savepoint)

        self.lost(lambda: Account.objects.update(balance=9), block)

    def test_the_block_deleted_a_row_that_is_gone(self) -> None:
        def block() -> None:
            savepoint = connection.savepoint()
            bob = create("bob")
            Account.objects.filter(name="ada").delete()
            fails(lambda: create("bob"))
            bob.delete()
            transaction.savepoint_rollback(savepoint)

        self.lost(lambda: Account.objects.filter(name="ada").delete(), block)

    def test_the_table_is_not_so_any_more(self) -> None:
        """A row that the block refers to is gone: no longer a question of the name."""
        account = Account.objects.get()

        def block() -> None:
            savepoint = connection.savepoint()
            Booking.objects.create(pk=1, account=account)
            fails(lambda: Booking.objects.bulk_create([Booking(pk=1, account=account)]))
            transaction.savepoint_rollback(savepoint)
            fails(lambda: create("ada"))

        self.lost(Account.objects.all().delete, block)

    def test_what_is_left_of_the_failed_statement_does_not_count(self) -> None:
        """It would make it fail, whatever others did."""

        def half_of_many() -> None:
            with pytest.raises(IntegrityError):
                many(INSERT, ["bob"], ["ada"])

        def or_fail() -> None:
            with pytest.raises(IntegrityError):
                raw(INSERT.replace("INTO", "OR FAIL INTO") % "'bob'" + ", ('ada', 0)")

        for block in (half_of_many, or_fail):
            self.lost(lambda: Account.objects.filter(name="ada").delete(), block)
            create("ada")

    def test_others_wrote_what_does_not_matter(self) -> None:
        with transaction.atomic():
            fails(lambda: create("ada"))
            create("bob")
            fails(lambda: create("bob"))
            meanwhile(lambda: create("carl"))
        assert names() == ["ada", "bob", "carl"]


class TestInsideATestCase(TestCase):
    """There views are never stale, and no statement of a block has to be remembered."""

    def test_failures_in_a_test_case_do_not_pile_up_in_the_script(self) -> None:
        with transaction.atomic():
            for _ in range(3):
                with transaction.atomic():
                    fails(lambda: create(None), match="NOT NULL")
                    create("ada").delete()
        assert len(connection.replication.transaction.progress.history.steps) <= 4, "savepoints"
