"""A constraint failure that does not recur in the transaction's replay is a conflict."""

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
    """The application has seen a constraint failure that may no longer be valid."""

    def setUp(self) -> None:
        create("ada")

    def assert_conflicts(self, others: Callable[[], Any], block: Callable[[], Any]) -> None:
        reasons = (
            "had read stale data|committed first|this transaction had read|was trying to write"
        )
        with pytest.raises(TransactionConflict, match=reasons) as caught, transaction.atomic():
            Tag.objects.create(slug="mine")
            block()
            meanwhile(others)
        assert caught.value.log_index == applied_index()
        assert not Tag.objects.exists()
        assert not connection.connection.in_transaction

    def test_conflict_if_the_colliding_row_was_deleted(self) -> None:
        self.assert_conflicts(
            lambda: Account.objects.filter(name="ada").delete(),
            lambda: fails(lambda: create("ada")),
        )

    def test_conflict_if_only_the_second_failure_no_longer_recurs(self) -> None:
        def block() -> None:
            create("bob")
            fails(lambda: create("bob"))
            fails(lambda: create("ada"))

        self.assert_conflicts(lambda: Account.objects.filter(name="ada").delete(), block)

    def test_a_block_conflicts_if_its_statement_now_fails_for_another_reason(self) -> None:
        key = far_key()

        def others() -> None:
            Account.objects.filter(name="ada").delete()
            Account.objects.create(pk=key, name="eva")

        self.assert_conflicts(
            others, lambda: fails(lambda: Account.objects.create(pk=key, name="ada"))
        )

    def test_conflict_if_a_rolled_back_insert_would_now_fail(self) -> None:
        """The transaction rolled the insert back, so the row is not in its entry."""

        def block() -> None:
            savepoint = connection.savepoint()
            create("bob")
            fails(lambda: create("ada"))
            transaction.savepoint_rollback(savepoint)

        self.assert_conflicts(lambda: create("bob"), block)

    def test_conflict_if_a_rolled_back_update_would_now_match_no_row(self) -> None:
        def block() -> None:
            savepoint = connection.savepoint()
            raw("UPDATE backend_account SET name = 'bob' WHERE balance = 0")
            fails(lambda: create("bob"))
            transaction.savepoint_rollback(savepoint)

        self.assert_conflicts(lambda: Account.objects.update(balance=9), block)

    def test_conflict_if_a_rolled_back_delete_would_now_match_no_row(self) -> None:
        def block() -> None:
            savepoint = connection.savepoint()
            bob = create("bob")
            Account.objects.filter(name="ada").delete()
            fails(lambda: create("bob"))
            bob.delete()
            transaction.savepoint_rollback(savepoint)

        self.assert_conflicts(lambda: Account.objects.filter(name="ada").delete(), block)

    def test_conflict_if_a_referenced_row_was_deleted(self) -> None:
        """The parent of the transaction's booking has been deleted."""
        account = Account.objects.get()

        def block() -> None:
            savepoint = connection.savepoint()
            Booking.objects.create(pk=1, account=account)
            fails(lambda: Booking.objects.bulk_create([Booking(pk=1, account=account)]))
            transaction.savepoint_rollback(savepoint)
            fails(lambda: create("ada"))

        self.assert_conflicts(Account.objects.all().delete, block)

    def test_rows_kept_by_a_failed_statement_do_not_confirm_its_failure(self) -> None:
        """In a replay, the statement would collide with the rows that its first run left behind."""

        def half_of_many() -> None:
            with pytest.raises(IntegrityError):
                many(INSERT, ["bob"], ["ada"])

        def or_fail() -> None:
            with pytest.raises(IntegrityError):
                raw(INSERT.replace("INTO", "OR FAIL INTO") % "'bob'" + ", ('ada', 0)")

        for block in (half_of_many, or_fail):
            self.assert_conflicts(lambda: Account.objects.filter(name="ada").delete(), block)
            create("ada")

    def test_unrelated_concurrent_write_is_not_a_conflict(self) -> None:
        with transaction.atomic():
            fails(lambda: create("ada"))
            create("bob")
            fails(lambda: create("bob"))
            meanwhile(lambda: create("carl"))
        assert names() == ["ada", "bob", "carl"]


class TestInsideATestCase(TestCase):
    """In a TestCase, snapshots are never stale, so statements need not be recorded."""

    def test_failures_in_a_test_case_do_not_accumulate_in_the_history(self) -> None:
        with transaction.atomic():
            for _ in range(3):
                with transaction.atomic():
                    fails(lambda: create(None), match="NOT NULL")
                    create("ada").delete()
        assert len(connection.replication.transaction.state.history.steps) <= 4, "savepoints"
