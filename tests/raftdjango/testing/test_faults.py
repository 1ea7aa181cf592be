"""Injected faults raise the same errors and leave the same data as on a real cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.db import DEFAULT_DB_ALIAS, IntegrityError, connection, transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase

from raftdjango.backends.node_client import Outcome
from raftdjango.backends.sqlite3.replication import component_overrides
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    ConstraintConflict,
    TransactionConflict,
)
from raftdjango.formats.entries import ApplyResult, ApplyResultKind, Command, WriteSet
from raftdjango.testing.cluster import InProcessClient
from raftdjango.testing.faults import (
    FaultNotMet,
    Injection,
    conflict,
    constraint_conflict,
    inject,
    unavailable,
    uncertain,
)
from raftdjango.transaction import atomic_retry
from raftdjango.transaction import retry as retry_module
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Booking, Tag

pytestmark = pytest.mark.extended

pytest_plugins = ["raftdjango.testing.plugin"]


def balance() -> int:
    return Account.objects.get(name="ada").balance


def blind() -> None:
    Account.objects.filter(name="ada").update(balance=1)


def in_block() -> None:
    with transaction.atomic():
        account = Account.objects.get(name="ada")
        account.balance = 1
        account.save()
        Tag.objects.create(slug="in the same block")


def without_savepoint() -> None:
    with transaction.atomic(savepoint=False):
        Account.objects.filter(name="ada").update(balance=F("balance") + 1)
        Tag.objects.create(slug="in the same block")
    connection.replication.transaction.router.commit_pending_block()


def statement() -> None:
    Account.objects.filter(name="ada").update(balance=F("balance") + 1)


def blind_block() -> None:
    """Run a block whose only statement could have been a blind write."""
    with transaction.atomic():
        blind()


class InjectionTests:
    """Tests that run both in a `TestCase` and in a `TransactionTestCase`."""

    databases = {"default", "other"}
    writes: list[Callable[[], None]]

    def setUp(self) -> None:
        patch = pytest.MonkeyPatch()
        self.addCleanup(patch.undo)  # type: ignore[attr-defined]
        patch.setattr(retry_module.random, "uniform", lambda low, high: 0)
        self.account = Account.objects.create(name="ada", balance=0)

    def test_a_conflict_names_the_row_and_writes_nothing(self) -> None:
        with inject(conflict), pytest.raises(TransactionConflict) as caught:
            in_block()
        assert (caught.value.table, caught.value.key) == ("backend_account", (self.account.pk,))
        assert "changed" in str(caught.value)
        assert balance() == 0
        assert not Tag.objects.exists()

    def test_a_block_that_is_run_again_gets_through(self) -> None:
        runs: list[int] = []

        @atomic_retry
        def block() -> None:
            runs.append(len(runs))
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)
            Tag.objects.create(slug=f"run {len(runs)}")

        with inject(conflict, times=2) as injection:
            block()
        assert runs == [0, 1, 2]
        assert injection.happened == 2
        assert balance() == 1
        assert list(Tag.objects.values_list("slug", flat=True)) == ["run 3"]

    def test_constraint_conflict_is_an_integrity_error_and_writes_nothing(self) -> None:
        with inject(constraint_conflict), pytest.raises(ConstraintConflict) as caught:
            with transaction.atomic():
                Tag.objects.create(slug="new")
        assert isinstance(caught.value, IntegrityError)
        assert str(caught.value) == "UNIQUE constraint failed: backend_tag.slug"
        assert not Tag.objects.exists()

    def test_an_unavailable_cluster_has_written_nothing(self) -> None:
        for write in self.writes:
            with inject(unavailable), pytest.raises(ClusterUnavailable, match="injected"):
                write()
            assert balance() == 0, write
            assert not Tag.objects.exists()

    def test_uncertain_write_that_was_not_applied_resolves_to_false(self) -> None:
        for write in self.writes:
            with inject(uncertain), pytest.raises(CommitUncertain, match="injected") as caught:
                write()
            assert caught.value.resolve() is False
            assert balance() == 0, write
            assert not Tag.objects.exists()

    def test_uncertain_write_that_was_applied_resolves_to_true(self) -> None:
        for write in self.writes:
            Account.objects.filter(name="ada").update(balance=0)
            Tag.objects.all().delete()
            with inject(uncertain, applied=True), pytest.raises(CommitUncertain) as caught:
                write()
            assert caught.value.resolve() is True
            assert balance() == 1, write
            assert Tag.objects.exists() == (write in (in_block, without_savepoint))
            Tag.objects.create(slug="life goes on")

    def test_a_single_statement_runs_again_by_itself(self) -> None:
        with inject(conflict, times=3) as injection:
            statement()
        assert injection.happened == 3
        assert balance() == 1

    def test_a_single_raw_statement_runs_again_by_itself(self) -> None:
        with inject(conflict, times=2):
            raw("INSERT INTO backend_tag (slug) VALUES ('a'), ('b')")
        with inject(conflict):
            raw("DELETE FROM backend_account")
        assert (Account.objects.count(), Tag.objects.count()) == (0, 2)

    def test_blind_write_is_not_retried_after_a_conflict(self) -> None:
        """On a real cluster, only a constraint can make a blind write fail."""
        mine = Account.objects.filter(pk=self.account.pk)
        for write in (lambda: mine.update(balance=1), lambda: Tag.objects.create(slug="a")):
            with inject(conflict) as injection, pytest.raises(TransactionConflict):
                write()
            if connection.in_atomic_block:  # The TestCase's own transaction.
                connection.set_rollback(False)
            assert injection.happened == 1
        assert (balance(), Tag.objects.count()) == (0, 0)

    def test_hooks_run_after_commits_only(self) -> None:
        def block() -> None:
            with transaction.atomic():
                Tag.objects.create(slug="hooked")
                transaction.on_commit(lambda: pytest.fail("a hook ran"))

        for fault in (conflict, unavailable, uncertain):
            with inject(fault), pytest.raises(Exception, match=r"first|injected"):
                block()

    def test_next_commit_succeeds_after_an_injected_error_is_caught(self) -> None:
        with inject(conflict):
            try:
                in_block()
            except TransactionConflict:
                in_block()
        assert balance() == 1

    def test_reads_and_read_only_blocks_trigger_no_fault(self) -> None:
        with inject(unavailable) as injection:
            assert balance() == 0
            with transaction.atomic():
                list(Account.objects.all())
            assert injection.happened == 0
            with pytest.raises(ClusterUnavailable):
                blind_block()

    def test_nested_injections_trigger_in_order(self) -> None:
        with inject(unavailable), inject(uncertain, times=2):
            for error in (ClusterUnavailable, CommitUncertain, CommitUncertain):
                with pytest.raises(error):
                    blind_block()
            blind_block()
        assert balance() == 1

    def test_times_none_fails_every_write_until_the_block_ends(self) -> None:
        with inject(unavailable, times=None) as injection:
            for _ in range(5):
                with pytest.raises(ClusterUnavailable):
                    blind_block()
        assert injection.happened == 5
        blind()

    def test_a_fault_that_does_not_happen_fails_the_test(self) -> None:
        with pytest.raises(FaultNotMet, match=r"occur 2 time.* 'default', but it occurred 1 "):
            with inject(conflict, times=2), pytest.raises(TransactionConflict):
                in_block()
        with pytest.raises(FaultNotMet, match="at least once"), inject(conflict, times=None):
            pass

    def test_fault_affects_only_writes_inside_the_inject_block(self) -> None:
        """A `TestCase` would otherwise defer these commits until the next statement."""
        self.account.delete()
        with pytest.raises(FaultNotMet), inject(unavailable):
            pass
        Tag.objects.create(slug="a")
        with pytest.raises(ClusterUnavailable), inject(unavailable):
            Tag.objects.all().delete()
        with transaction.atomic():
            Tag.objects.create(slug="b")
        assert Tag.objects.count() == 2

    def test_fault_not_met_does_not_hide_another_exception(self) -> None:
        with pytest.raises(ZeroDivisionError), inject(conflict):
            1 / 0
        blind()
        assert balance() == 1

    def test_fault_does_not_affect_another_database(self) -> None:
        with pytest.raises(FaultNotMet), inject(unavailable, using="other"):
            blind()


class TestInTestCase(InjectionTests, TestCase):
    # Only blocks are tested: an error outside a block would break the test's own transaction.
    writes = [in_block, without_savepoint, blind_block]

    def test_deferred_checks_still_work(self) -> None:
        """Later writes can refer to rows that an injected uncertain commit has changed."""
        with inject(uncertain, applied=True), pytest.raises(CommitUncertain):
            in_block()
        with transaction.atomic():
            Booking.objects.create(account=self.account, amount=1)
        assert Booking.objects.count() == 1

    def test_before_callback_requires_a_transaction_test_case(self) -> None:
        with pytest.raises(ImproperlyConfigured, match="Use TransactionTestCase"):
            with inject(conflict, before=lambda: None):
                pass


class TestInTransactionTestCase(InjectionTests, TransactionTestCase):
    writes = [in_block, without_savepoint, blind_block, blind, statement]

    def test_get_or_create_finds_the_row_that_the_before_callback_wrote(self) -> None:
        """Code that handles a conflict by reading the other transaction's row must find it."""

        def win() -> None:
            Tag.objects.create(slug="new")

        with inject(constraint_conflict, before=win) as injection:
            tag, created = Tag.objects.get_or_create(slug="new")
        assert (tag.slug, created, injection.happened) == ("new", False, 1)

    def test_before_runs_ahead_of_each_fault(self) -> None:
        @atomic_retry
        def block() -> None:
            account = Account.objects.get(name="ada")
            account.balance *= 2
            account.save()

        def win() -> None:
            Account.objects.filter(name="ada").update(balance=F("balance") + 1)

        with inject(conflict, times=2, before=win):
            block()
        assert balance() == 4

    def test_exception_in_the_before_callback_propagates(self) -> None:
        with pytest.raises(ZeroDivisionError), inject(conflict, before=lambda: 1 / 0):
            statement()

    def test_fault_affects_other_threads(self) -> None:
        def other() -> str:
            try:
                blind()
            except ClusterUnavailable:
                return "unavailable"
            return "written"

        with inject(unavailable):
            assert elsewhere(other) == "unavailable"
        assert elsewhere(other) == "written"


def test_inject_works_in_test_databases_only(db: None) -> None:
    """The client of a real raftnode has no fault injection."""
    with (
        pytest.raises(ImproperlyConfigured, match="not a replicated"),
        inject(conflict, using="plain"),
    ):
        pass
    proposer = connection.replication.proposer
    assert isinstance(proposer.client, InProcessClient)
    with pytest.MonkeyPatch.context() as patch:
        patch.delitem(component_overrides, DEFAULT_DB_ALIAS)
        patch.setattr(proposer, "_client", None)
        with pytest.raises(ImproperlyConfigured, match="not a test database"), inject(conflict):
            pass


def test_uncertain_write_that_conflicted_resolves_to_false(db: None) -> None:
    injection = Injection(uncertain, 1, applied=True)
    lost = Outcome(ApplyResult(ApplyResultKind.CONFLICT), log_index=2)
    command = Command(b"of an unknown proposal..", 10**15, WriteSet(1, ()))
    with pytest.raises(CommitUncertain) as caught:
        injection.trigger("default", command, lambda: 1, lambda: lost)
    assert caught.value.resolve() is False


def test_inject_rejects_invalid_arguments(db: None) -> None:
    with pytest.raises(ValueError, match="at least 1"), inject(conflict, times=0):
        pass
    with pytest.raises(ValueError, match="uncertain"), inject(conflict, applied=True):
        pass


@pytest.mark.django_db
def test_the_fixture_lasts_to_the_end_of_the_test(
    inject_fault: Callable[..., Injection],
) -> None:
    Account.objects.create(name="ada", balance=0)
    injection = inject_fault(unavailable, times=2)
    for _ in range(2):
        with pytest.raises(ClusterUnavailable):
            blind_block()
    assert injection.happened == 2


def test_the_fixture_does_not_outlast_its_test(db: Any) -> None:
    Account.objects.create(name="ada", balance=0)
    blind()
    assert balance() == 1
