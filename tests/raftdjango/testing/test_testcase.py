"""In a `TestCase`, writes go through the applier although the test is one transaction."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction
from django.test import TestCase

from raftdjango.formats.entries import decode_command
from tests.support.backend.helpers import far_key, kinds, raw
from tests.support.backend.models import Account, Booking, Tag

pytestmark = pytest.mark.extended


class TestNested(TestCase):
    @classmethod
    def setUpTestData(cls) -> None:
        cls.ada = Account.objects.create(name="ada")

    def setUp(self) -> None:
        client = connection.replication.client
        self.found: list[Any] = []
        original = client.propose

        def noting(proposal_id: bytes, command: bytes, **how: Any) -> Any:
            self.found.append(decode_command(command).body)
            return original(proposal_id, command, **how)

        self.enterContext(mock.patch.object(client, "propose", noting))

    def kinds(self) -> list[list[str]]:
        return [kinds(write_set) for write_set in self.found]

    def test_each_statement_makes_one_entry(self) -> None:
        Account.objects.create(name="bob")
        Account.objects.filter(name="bob").update(balance=1)
        raw("UPDATE backend_account SET balance = balance + 1")
        assert self.kinds() == [["BlindInsert"], ["ChangeWhere"], ["Update", "Update"]]

    def test_outermost_block_of_a_test_makes_one_entry(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="bob")
            with transaction.atomic():
                Account.objects.create(name="carl")
        assert self.kinds() == [["Insert", "Insert"]]

    def test_a_rolled_back_block_makes_no_entry(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            Account.objects.create(name="bob")
            1 / 0
        assert self.kinds() == []
        assert Account.objects.count() == 1

    def test_block_without_a_savepoint_is_committed_by_the_next_statement(self) -> None:
        """Django does not notify the backend when a block without a savepoint ends."""
        with transaction.atomic(savepoint=False):
            Account.objects.create(name="bob")
            Account.objects.create(name="carl")
        assert self.kinds() == []
        assert Account.objects.count() == 3
        assert self.kinds() == [["Insert", "Insert"]]

    def test_a_block_without_a_savepoint_is_applied_at_the_end_of_the_test(self) -> None:
        with transaction.atomic(savepoint=False):
            Account.objects.create(name="bob")
            Account.objects.create(name="carl")
        connection.check_constraints()
        assert self.kinds() == [["Insert", "Insert"]]

    def test_savepoints_work_inside_a_block_without_a_savepoint(self) -> None:
        with transaction.atomic(savepoint=False):
            Account.objects.create(name="bob")
            with pytest.raises(ZeroDivisionError), transaction.atomic():
                Account.objects.create(name="carl")
                1 / 0
            with transaction.atomic():
                Account.objects.create(name="dora")
        assert Account.objects.count() == 3
        assert self.kinds() == [["Insert", "Insert"]]

    def test_cascading_delete_makes_one_entry(self) -> None:
        Booking.objects.create(account=self.ada)
        self.ada.delete()
        assert not Booking.objects.exists()
        assert sorted(self.kinds()[-1]) == ["Delete", "Delete"]

    def test_failed_statement_leaves_the_test_usable(self) -> None:
        with pytest.raises(IntegrityError), transaction.atomic():
            Account.objects.create(name="ada")
        with pytest.raises(IntegrityError):
            raw("INSERT INTO backend_account (name, balance) VALUES ('ada', 1)")
        Account.objects.create(name="bob")
        assert Account.objects.count() == 2

    def test_manual_savepoint_makes_an_entry_only_for_committed_writes(self) -> None:
        savepoint = connection.savepoint()
        Account.objects.create(name="bob")
        transaction.savepoint_rollback(savepoint)
        transaction.savepoint_commit(savepoint)
        assert self.kinds() == []
        savepoint = connection.savepoint()
        Tag.objects.create(slug="x")
        Tag.objects.create(slug="y")
        transaction.savepoint_commit(savepoint)
        assert self.kinds() == [["Insert", "Insert"]]

    def test_schema_changes_make_entries_in_a_test_case(self) -> None:
        raw("CREATE TABLE fresh (id INTEGER PRIMARY KEY)")
        raw("INSERT INTO fresh VALUES (1)")
        raw("ALTER TABLE fresh ADD COLUMN a")
        raw("UPDATE fresh SET a = 3")
        assert raw("SELECT * FROM fresh") == [(1, 3)]
        raw("DROP TABLE fresh")
        assert self.kinds() == [["Statement"], ["Insert"], ["Statement"], ["Update"], ["Statement"]]

    def test_the_applier_is_not_captured(self) -> None:
        """Capture triggers may already be installed, as after a `TransactionTestCase`."""
        replication = connection.replication
        replication.transaction.router.start_writing()
        replication.capture.install("backend_account")
        for balance in (1, 2):
            raw(f"UPDATE backend_account SET balance = {balance}")
            assert raw("SELECT count(*) FROM temp.raftdjango_journal") == [(0,)]
        raw("ALTER TABLE backend_account RENAME TO moved")
        raw("UPDATE moved SET balance = 3")
        assert raw("SELECT balance FROM moved") == [(3,)]
        assert self.kinds() == [["Update"], ["Update"], ["Statement"], ["Update"]]

    def test_deferred_foreign_key_is_checked_when_the_test_ends(self) -> None:
        key = far_key()
        Booking.objects.create(pk=1, account_id=key)
        with pytest.raises(IntegrityError):
            connection.check_constraints()
        Account.objects.create(pk=key, name="late")
        connection.check_constraints()

    def test_nothing_of_other_tests_is_left(self) -> None:
        assert list(Account.objects.values_list("name", flat=True)) == ["ada"]
        assert raw("SELECT count(*) FROM temp.raftdjango_journal") == [(0,)]


class TestOnlyReads(TestCase):
    def test_read_only_blocks_need_no_rollback(self) -> None:
        for _ in range(2):
            with transaction.atomic():
                assert not Account.objects.exists()
            savepoint = connection.savepoint()
            assert not Account.objects.exists()
            connection.savepoint_commit(savepoint)
        assert not connection.needs_rollback


class TestVerifyMode(TestCase):
    def test_verification_fails_if_capture_misses_a_change(self) -> None:
        """The applier detects a change that is missing from the write-set."""
        from raftdjango.backends.sqlite3.capture.journal import operations
        from raftdjango.testing.applier import VerificationFailed

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                "raftdjango.backends.sqlite3.capture.packing.operations",
                lambda journal: list(operations(journal))[:-1],
            )
            with pytest.raises(VerificationFailed), transaction.atomic():
                Account.objects.create(name="ada")
                Account.objects.create(name="bob")


class TestOnAFreshConnection(TestCase):
    """A connection that has never written, and so has no journal yet."""

    @classmethod
    def setUpClass(cls) -> None:
        connection.close()
        super().setUpClass()

    def test_read_only_block_works_without_a_journal(self) -> None:
        with transaction.atomic():
            assert not Account.objects.exists()

    def test_rollback_works_without_a_journal(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            Account.objects.first()
            raise ZeroDivisionError
        assert not Account.objects.exists()


class TestLocks(TestCase):
    def test_a_test_case_takes_no_lock(self) -> None:
        Account.objects.create(name="ada")
        with transaction.atomic():
            Account.objects.select_for_update().get().save()
            assert not connection.replication.has_write_lock
