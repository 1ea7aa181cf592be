"""Autocommit statements are retried after a conflict, and commits raise the right errors."""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest
from django.db import IntegrityError, OperationalError, connection, models, transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase
from django.test.utils import isolate_apps

from raftdjango.backends.node_client import Outcome
from raftdjango.consistency import local
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionConflict,
    TransactionTooLarge,
)
from raftdjango.formats.entries import ApplyResult, ApplyResultKind
from raftdjango.node.applier import LogEntry
from raftdjango.testing import cluster
from raftdjango.testing.injection import InjectedOutcome
from tests.support.backend.helpers import elsewhere, entries, far_key, kinds, raw, together
from tests.support.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


@contextmanager
def before_each(method: str, action: Callable[[int], Any]) -> Iterator[list[int]]:
    """Call `action(n)` right before the client's method is called for the n-th time."""
    client = connection.replication.client
    original = getattr(client, method)
    calls: list[int] = []

    def wrapped(*args: Any, **kwargs: Any) -> Any:
        calls.append(len(calls) + 1)
        if method == "propose":
            client.unlock(args[0])  # Lose the write lock before the proposal arrives.
        action(len(calls))
        return original(*args, **kwargs)

    setattr(client, method, wrapped)
    try:
        yield calls
    finally:
        delattr(client, method)


@contextmanager
def answering(answer: Callable[[], Outcome]) -> Iterator[None]:
    """Make the client return `answer()` for every proposal."""
    client = connection.replication.client

    def propose(proposal_id: bytes, *args: Any, **kwargs: Any) -> Outcome:
        client.unlock(proposal_id)  # A real proposal also releases the write lock.
        return answer()

    client.propose = propose
    try:
        yield
    finally:
        del client.propose


def balance() -> int:
    return int(Account.objects.get(name="ada").balance)


def increment() -> int:
    """Increment the balance in raw SQL, so that the write is executed locally."""
    with connection.cursor() as cursor:
        cursor.execute("UPDATE backend_account SET balance = balance + 1 WHERE name = 'ada'")
        return int(cursor.rowcount)


class TestConflicts(TransactionTestCase):
    def setUp(self) -> None:
        Account.objects.create(name="ada", balance=0)

    def test_statement_is_retried_on_the_winners_row(self) -> None:
        def interfere(call: int) -> None:
            if call <= 2:
                elsewhere(
                    lambda: Account.objects.filter(name="ada").update(balance=F("balance") + 10)
                )

        with before_each("propose", interfere) as calls:
            increment()
        assert len(calls) == 3
        assert balance() == 21

    def test_statement_is_retried_a_bounded_number_of_times(self) -> None:
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftdjango.backends.sqlite3.committer.ATTEMPTS_MAX", 3)

            def interfere(call: int) -> None:
                elsewhere(lambda: Account.objects.filter(name="ada").update(balance=100 + call))

            with before_each("propose", interfere) as calls, pytest.raises(TransactionConflict):
                increment()
        assert len(calls) == 3
        assert balance() == 103

    def test_concurrent_increments_are_not_lost(self) -> None:
        together(lambda number: [increment() for _ in range(10)], 4)
        assert balance() == 40

    def test_concurrent_duplicate_raises_a_plain_integrity_error(self) -> None:
        """The first attempt is a constraint conflict, and the retry raises IntegrityError."""

        def interfere(call: int) -> None:
            if call == 1:
                elsewhere(lambda: Account.objects.create(name="bob"))

        with before_each("propose", interfere), pytest.raises(IntegrityError) as caught:
            Account.objects.filter(name="ada").update(name=raw_function("bob"))
        assert not isinstance(caught.value, TransactionConflict)
        assert str(caught.value) == "UNIQUE constraint failed: backend_account.name"


def raw_function(value: str) -> Any:
    """Wrap the value in an expression, so that the statement cannot be a blind write."""
    from django.db.models import Value
    from django.db.models.functions import Lower

    return Lower(Value(value))


class TestDeposedLeader(TransactionTestCase):
    """A transaction with nothing to propose checks that its lock came from the current leader."""

    def setUp(self) -> None:
        Tag.objects.create(slug="in the first term")
        # Otherwise, any pause of a millisecond would cause another call of `refresh()`.
        self.enterContext(local())

    @contextmanager
    def deposed(self, meanwhile: Callable[[], Any]) -> Iterator[None]:
        """Commit a write from a later term during the first `refresh()`."""

        def arrive(call: int) -> None:
            if call == 1:
                patch.setattr(
                    cluster, "LogEntry", lambda index, _, *rest: LogEntry(index, 2, *rest)
                )
                elsewhere(meanwhile)

        with pytest.MonkeyPatch.context() as patch, before_each("refresh", arrive):
            yield

    def test_update_finds_a_row_inserted_under_the_new_leader(self) -> None:
        with self.deposed(lambda: Account.objects.create(name="ada")):
            assert increment() == 1
        assert balance() == 1

    def test_insert_succeeds_if_the_new_leader_deleted_the_duplicate(self) -> None:
        Account.objects.create(name="ada")
        with self.deposed(lambda: Account.objects.all().delete()):
            raw("INSERT INTO backend_account VALUES (9, 'ada', lower(7))")
        assert Account.objects.get().pk == 9

    def test_a_caught_error_that_no_longer_holds_is_a_conflict(self) -> None:
        Account.objects.create(name="ada")
        with (
            self.deposed(lambda: Account.objects.all().delete()),
            pytest.raises(TransactionConflict),
            transaction.atomic(),
            pytest.raises(IntegrityError),
            transaction.atomic(),
        ):
            Account.objects.create(name="ada")

    def test_empty_update_and_duplicate_error_are_final_under_the_same_leader(self) -> None:
        with before_each("refresh", lambda call: None) as calls, entries() as found:
            assert increment() == 0
        assert (calls, found) == ([1], [])
        Account.objects.create(name="ada")
        with before_each("refresh", lambda call: None) as calls, pytest.raises(IntegrityError):
            raw("INSERT INTO backend_account VALUES (9, 'ada', lower(7))")
        assert calls == [1]

    def test_transaction_that_proposes_does_not_confirm_leadership(self) -> None:
        with before_each("refresh", lambda call: None) as calls, transaction.atomic():
            assert increment() == 0
            Account.objects.create(name="ada")
            with pytest.raises(IntegrityError), transaction.atomic():
                Account.objects.create(name="ada")
        assert calls == []


class OrFail:
    """With OR FAIL, stock SQLite keeps the rows written before the row that failed."""

    insert = (
        "INSERT OR FAIL INTO backend_account (name, balance) VALUES ('a', 1), ('b', 1), ('a', 1)"
    )

    def test_or_fail_keeps_earlier_inserts(self) -> None:
        with pytest.raises(IntegrityError, match="name"):
            raw(self.insert)
        assert set(Account.objects.values_list("name", flat=True)) == {"a", "b"}

    def test_or_fail_keeps_earlier_updates(self) -> None:
        Account.objects.bulk_create(Account(pk=n, name=name) for n, name in enumerate("abc", 1))
        with pytest.raises(IntegrityError):
            raw("UPDATE OR FAIL backend_account SET name = 'x'")
        assert list(Account.objects.order_by("pk").values_list("name", flat=True)) == list("xbc")

    def test_statements_without_or_fail_keep_no_rows(self) -> None:
        for verb in ("INSERT", "INSERT OR ABORT"):
            with pytest.raises(IntegrityError):
                raw(self.insert.replace("INSERT OR FAIL", verb))
            assert not Account.objects.exists()

    def test_executemany_keeps_the_executions_before_its_error(self) -> None:
        sql = 'INSERT INTO "backend_account" ("name", "balance") VALUES (%s, %s)'
        with pytest.raises(IntegrityError), connection.cursor() as cursor:
            cursor.executemany(sql, [(name, 1) for name in "abac"])
        assert set(Account.objects.values_list("name", flat=True)) == {"a", "b"}


class TestOrFail(OrFail, TransactionTestCase):
    def test_rows_kept_by_or_fail_are_one_entry(self) -> None:
        with entries() as found, pytest.raises(IntegrityError):
            raw(self.insert)
        assert [kinds(write_set) for write_set in found] == [["Insert", "Insert"]]

    def test_or_fail_is_retried_after_a_concurrent_insert(self) -> None:
        def overtake(number: int) -> None:
            if number == 1:
                elsewhere(lambda: Account.objects.create(name="b", balance=7))

        with before_each("propose", overtake), pytest.raises(IntegrityError):
            raw(self.insert)
        assert dict(Account.objects.values_list("name", "balance")) == {"a": 1, "b": 7}


class TestOrFailInATestCase(OrFail, TestCase):
    pass


class TestApplyResults(TransactionTestCase):
    """The exception that a commit raises for each kind of apply result."""

    def raised(self, result: ApplyResult) -> BaseException:
        with (
            answering(lambda: InjectedOutcome(result, 10**6)),
            pytest.raises(OperationalError) as caught,
        ):
            with transaction.atomic():
                Account.objects.create(name="ada")
                Account.objects.create(name="bob")
        assert not Account.objects.exists()
        return caught.value

    def test_conflict_result_names_table_key_and_index(self) -> None:
        error = self.raised(
            ApplyResult(ApplyResultKind.CONFLICT, table="backend_account", key=(1,))
        )
        assert isinstance(error, TransactionConflict)
        assert (error.table, error.key, error.log_index) == ("backend_account", (1,), 10**6)

    def test_schema_conflict_raises_transaction_conflict(self) -> None:
        error = self.raised(ApplyResult(ApplyResultKind.CONFLICT, message="schema"))
        assert isinstance(error, TransactionConflict)
        assert "schema changed" in str(error)

    def test_expired_result_raises_cluster_unavailable(self) -> None:
        error = self.raised(ApplyResult(ApplyResultKind.EXPIRED))
        assert isinstance(error, ClusterUnavailable)

    def test_an_operational_error_keeps_its_message(self) -> None:
        error = self.raised(
            ApplyResult(ApplyResultKind.OPERATIONAL_ERROR, message="no such table: x")
        )
        assert str(error) == "no such table: x"

    def test_integrity_error_result_raises_integrity_error(self) -> None:
        result = ApplyResult(
            ApplyResultKind.INTEGRITY_ERROR, message="FOREIGN KEY constraint failed"
        )
        with answering(lambda: Outcome(result, 1)), pytest.raises(IntegrityError):
            with transaction.atomic():
                Account.objects.create(name="ada")

    def test_uncertain_outcome_passes_through(self) -> None:
        def uncertain() -> Outcome:
            raise CommitUncertain("?", resolver=lambda timeout_s: None)

        with answering(uncertain), pytest.raises(CommitUncertain):
            increment_or_create()
        with answering(uncertain), pytest.raises(CommitUncertain), transaction.atomic():
            increment_or_create()
        Account.objects.create(name="works again")


def increment_or_create() -> None:
    raw("INSERT INTO backend_account VALUES (1, 'x', lower(7))")


class TestCommit(TransactionTestCase):
    def test_broken_foreign_key_is_an_integrity_error_at_commit(self) -> None:
        with pytest.raises(IntegrityError) as caught, transaction.atomic():
            Booking.objects.create(account_id=far_key())
            Booking.objects.create(account_id=far_key())
        assert not isinstance(caught.value, TransactionConflict)
        assert not Booking.objects.exists()

    def test_foreign_key_satisfied_before_commit_is_accepted(self) -> None:
        with transaction.atomic():
            key = far_key()
            Booking.objects.create(account_id=key)
            Account.objects.create(pk=key, name="late")
        assert Booking.objects.get().account.name == "late"

    def test_tables_own_conflict_clause_is_honored(self) -> None:
        raw(
            "CREATE TABLE own (id integer PRIMARY KEY AUTOINCREMENT, name UNIQUE ON CONFLICT REPLACE,"
            " balance NOT NULL ON CONFLICT REPLACE DEFAULT 9)"
        )
        self.addCleanup(raw, "DROP TABLE own")
        with isolate_apps("tests.support.backend"):

            class Own(models.Model):
                name = models.TextField()
                balance = models.IntegerField()

                class Meta:
                    app_label = "backend"
                    db_table = "own"

            Own.objects.create(name="ada", balance=1)
            again = Own.objects.create(name="ada", balance=2)
            Own.objects.filter(pk=again.pk).update(balance=None)
        assert raw("SELECT * FROM own") == [(again.pk, "ada", 9)]

    def test_unknown_time_zone_fails_before_proposing(self) -> None:
        raw(
            "CREATE INDEX nowhere ON backend_account"
            " (django_datetime_cast_date(name, 'No/Where', 'UTC'))"
        )
        self.addCleanup(raw, "DROP INDEX nowhere")
        for create in (Account.objects.create, transaction.atomic(Account.objects.create)):
            with entries() as found, pytest.raises(OperationalError, match="function raised"):
                create(name="2026-01-01 00:00:00")
            assert not found

    def test_the_drivers_error_is_the_cause(self) -> None:
        Account.objects.create(name="ada")
        for name, row in {
            "UNIQUE": Account(name="ada"),
            "NOTNULL": Account(name=None),
            "FOREIGNKEY": Booking(account_id=far_key()),
        }.items():
            with pytest.raises(IntegrityError) as raised:
                row.save()
            assert raised.value.__cause__.sqlite_errorname == f"SQLITE_CONSTRAINT_{name}"

    def test_each_object_of_a_bulk_create_is_prepared_once(self) -> None:
        field = Account._meta.get_field("balance")
        with mock.patch.object(field, "pre_save", side_effect=range(9)):
            Account.objects.bulk_create([Account(name=name) for name in "abcde"], batch_size=2)
        assert [account.balance for account in Account.objects.order_by("name")] == [0, 1, 2, 3, 4]

    def test_oversized_bulk_create_fails_before_inserting_any_row(self) -> None:
        account = Account.objects.create(name="ada")

        def create(count, pk=None, **options):
            made = [Booking(pk=pk, account=account, note="x" * 1_000) for _ in range(count)]
            Booking.objects.bulk_create(made, batch_size=2, **options)

        with mock.patch.object(connection.replication.client, "transaction_bytes_max", 10_000):
            with pytest.raises(TransactionTooLarge, match="first 10 of 100 objects"):
                create(100)
            create(8)
            create(100, far_key(), ignore_conflicts=True)
            with transaction.atomic():
                create(100)
                transaction.set_rollback(True)
            raw(
                "CREATE TRIGGER no BEFORE INSERT ON backend_booking BEGIN SELECT RAISE(IGNORE); END"
            )
            self.addCleanup(raw, "DROP TRIGGER no")
            create(100, far_key())
        assert Booking.objects.count() == 9

    def test_oversized_transaction_is_rejected_before_sending(self) -> None:
        client = connection.replication.client
        client.transaction_bytes_max = 10_000
        try:
            with (
                entries() as found,
                pytest.raises(TransactionTooLarge, match="TRANSACTION_BYTES_MAX"),
            ):
                with transaction.atomic():
                    for _ in range(3):
                        Booking.objects.create(account_id=1, note="x" * 5_000)
            assert not found
        finally:
            del client.transaction_bytes_max

    def test_expiry_is_in_cluster_time_after_twice_the_deadline(self) -> None:
        from raftdjango.conf import get_settings
        from raftdjango.formats.entries import decode_command

        client = connection.replication.client
        seen = []
        propose = client.propose

        def watch(
            proposal_id: bytes, command: bytes, *, timeout_s: float, **kwargs: Any
        ) -> Outcome:
            decoded = decode_command(command)
            seen.append((decoded.proposal_id == proposal_id, timeout_s))
            span = decoded.expires_at_ms - client.cluster_time_ms()
            assert 0 <= 2000 * timeout_s - span < 1000
            return propose(proposal_id, command, timeout_s=timeout_s, **kwargs)

        client.propose = watch
        try:
            with transaction.atomic():
                Account.objects.create(name="ada")
        finally:
            del client.propose
        assert seen == [(True, get_settings().commit_timeout_s)]

    def test_transaction_that_read_first_sends_no_blind_write(self) -> None:
        """A blind write could cause a lost update."""
        pk = Account.objects.create(name="ada", balance=1).pk

        def add() -> None:
            with transaction.atomic():
                account = Account.objects.get(pk=pk)
                account.balance += 1
                account.save(force_update=True)

        with entries() as found:
            add()
        assert kinds(*found) == ["Update"]
