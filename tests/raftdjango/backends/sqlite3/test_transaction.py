"""Each transaction is one entry, and supports savepoints and `on_commit()` hooks."""

from __future__ import annotations

import itertools
from unittest import mock

import pytest
from django.db import IntegrityError, OperationalError, connection, transaction
from django.test import TransactionTestCase

from raftdjango.exceptions import TransactionConflict, TransactionTooLarge
from tests.support.backend.block_support import (
    balance,
    change_elsewhere,
    create,
    fails,
    keeper,
    names,
)
from tests.support.backend.helpers import applied_index, elsewhere, entries, kinds, raw
from tests.support.backend.models import Account, Booking, Tag


class TestOneEntry(TransactionTestCase):
    def test_a_block_is_one_entry_in_the_order_of_its_statements(self) -> None:
        with entries() as found, transaction.atomic():
            ada = Account.objects.create(name="ada")
            booking = Booking.objects.create(account=ada)
            Account.objects.filter(pk=ada.pk).update(balance=1)
            booking.delete()
        assert kinds(*found) == ["Insert", "Insert", "Update", "Delete"]

    def test_a_block_that_only_reads_proposes_nothing(self) -> None:
        before = applied_index()
        with entries() as found, transaction.atomic():
            assert not Account.objects.exists()
        assert not found
        assert applied_index() == before

    def test_a_block_whose_changes_were_undone_proposes_nothing(self) -> None:
        with entries() as found, transaction.atomic():
            savepoint = connection.savepoint()
            Account.objects.create(name="ada")
            transaction.savepoint_rollback(savepoint)
        assert not found

    def test_a_signal_handler_cannot_write_during_a_commit_but_can_close(self) -> None:
        ada = create("ada")
        client = connection.replication.client
        propose = client.propose

        def interrupted(*arguments, **options):
            assert not connection.connection.in_transaction, "the applier needs the file"
            outcome = propose(*arguments, **options)
            with pytest.raises(OperationalError, match="signal handler"):
                Account.objects.filter(pk=ada.pk).update(balance=7)
            connection.close()
            return outcome

        with mock.patch.object(client, "propose", interrupted), transaction.atomic():
            create("bob")
        assert (names(), balance()) == (["ada", "bob"], 0)

    def test_explicit_keys_mix_with_auto_increment_keys(self) -> None:
        with transaction.atomic(), connection.cursor() as cursor:
            ada = create("ada")
            Account.objects.create(pk=ada.pk + 1, name="bob")
            assert create("carl").pk == ada.pk + 2
            assert cursor.execute("SELECT last_insert_rowid()").fetchone() == (ada.pk + 2,)
            assert connection.connection.execute(
                "SELECT count(*) FROM backend_account"
            ).fetchone() == (3,)

    def test_errors_come_where_stock_sqlite_raises_them(self) -> None:
        with pytest.raises(IntegrityError, match="FOREIGN KEY") as caught, transaction.atomic():
            fails(lambda: create(None))
            with pytest.raises(UnicodeEncodeError), transaction.atomic():
                create("\ud800")
            booking = Booking.objects.create(account_id=10**12)
        assert booking.pk
        assert not isinstance(caught.value, TransactionConflict)
        assert not Booking.objects.exists()

    def test_failure_before_sending_releases_the_write_lock(self) -> None:
        with mock.patch.object(connection.replication.client, "transaction_bytes_max", 500):
            with pytest.raises(TransactionTooLarge), transaction.atomic():
                create("x" * 1000)
        assert keeper().holder is None

    def test_manual_commit_and_rollback_work_without_autocommit(self) -> None:
        with entries() as found:
            transaction.set_autocommit(False)
            try:
                Account.objects.create(name="ada")
                Account.objects.create(name="bob")
                transaction.commit()
                Account.objects.create(name="carl")
                with transaction.atomic():
                    Account.objects.create(name="dora")
                transaction.rollback()
            finally:
                transaction.set_autocommit(True)
        assert names() == ["ada", "bob"]
        assert len(found) == 1

    def test_switching_autocommit_on_commits_as_on_stock_sqlite(self) -> None:
        transaction.set_autocommit(False)
        try:
            Account.objects.create(name="ada")
        finally:
            transaction.set_autocommit(True)
        assert elsewhere(names) == ["ada"]

    def test_closing_the_connection_in_a_block_loses_the_block(self) -> None:
        with transaction.atomic():
            Account.objects.create(name="ada")
            connection.close()
        assert names() == []


class TestSavepoints(TransactionTestCase):
    def test_nested_savepoints_are_kept_or_undone_in_every_order(self) -> None:
        """Keep or roll back each of three nested savepoints, and compare the rows with a model."""
        for fates in itertools.product([True, False], repeat=3):
            Account.objects.all().delete()
            with transaction.atomic():
                Account.objects.create(name="0")
                self.nest(list(fates), 1)
            expected = ["0"] + [str(n + 1) for n in range(3) if all(fates[: n + 1])]
            assert names() == expected, fates

    def nest(self, fates: list[bool], depth: int) -> None:
        if not fates:
            return
        savepoint = connection.savepoint()
        Account.objects.create(name=str(depth))
        self.nest(fates[1:], depth + 1)
        if fates[0]:
            transaction.savepoint_commit(savepoint)
        else:
            transaction.savepoint_rollback(savepoint)

    def test_savepoint_can_be_rolled_back_twice_and_reused(self) -> None:
        with transaction.atomic():
            savepoint = connection.savepoint()
            for name in ("ada", "bob"):
                Account.objects.create(name=name)
                transaction.savepoint_rollback(savepoint)
            Account.objects.create(name="carl")
            transaction.savepoint_commit(savepoint)
        assert names() == ["carl"]

    def test_releasing_an_outer_savepoint_keeps_the_inner_writes(self) -> None:
        with transaction.atomic():
            outer = connection.savepoint()
            Account.objects.create(name="ada")
            connection.savepoint()
            Account.objects.create(name="bob")
            transaction.savepoint_commit(outer)
        assert names() == ["ada", "bob"]

    def test_capture_triggers_are_recreated_after_a_savepoint_rollback(self) -> None:
        with transaction.atomic():
            savepoint = connection.savepoint()
            Tag.objects.create(slug="first")
            transaction.savepoint_rollback(savepoint)
            with entries() as found:
                Tag.objects.create(slug="second")
        assert list(Tag.objects.values_list("slug", flat=True)) == ["second"]
        assert not found

    def test_failed_statement_leaves_nothing(self) -> None:
        Account.objects.create(name="ada")
        with entries() as found, transaction.atomic():
            Tag.objects.create(slug="x")
            with pytest.raises(IntegrityError), transaction.atomic():
                raw("INSERT INTO backend_account (name, balance) VALUES ('new', 0), ('ada', 0)")
        assert kinds(*found) == ["Insert"]
        assert names() == ["ada"]


class TestOnCommit(TransactionTestCase):
    def test_hooks_run_after_the_write_is_applied_in_order_and_once(self) -> None:
        seen = []
        with transaction.atomic():
            transaction.on_commit(lambda: seen.append(("first", names())))
            Account.objects.create(name="ada")
            with transaction.atomic():
                transaction.on_commit(lambda: seen.append(("second", elsewhere(names))))
            assert seen == []
        assert seen == [("first", ["ada"]), ("second", ["ada"])]

    def test_hooks_of_a_conflicting_transaction_never_run(self) -> None:
        Account.objects.create(name="ada")
        seen = []
        with pytest.raises(TransactionConflict), transaction.atomic():
            transaction.on_commit(lambda: seen.append(1))
            assert Account.objects.get(name="ada").balance == 0
            change_elsewhere(balance=5)
            Account.objects.create(name="bob")
        with transaction.atomic():
            Account.objects.create(name="carl")
        assert seen == []
