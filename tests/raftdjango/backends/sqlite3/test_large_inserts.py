"""A large insert is sent in chunks, and is committed entirely or not at all."""

from __future__ import annotations

from unittest import mock

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F

from raftdjango.backends.node_client import LockedOut
from raftdjango.backends.node_client.own_writes import recording
from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.backends.sqlite3.keys import KeyTracker
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    TransactionTooLarge,
)
from raftdjango.formats.entries import Stage, Unstage
from raftdjango.testing.cluster import InProcessClient
from tests.support.backend.blind_support import committed
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Booking, Tag

pytestmark = [pytest.mark.extended, committed]


@pytest.fixture(autouse=True)
def _small_chunks(monkeypatch):
    monkeypatch.setattr(large_inserts, "CHUNK_ROWS", 3)


@pytest.fixture
def after_first(monkeypatch):
    """Return a function that schedules `work` to run after the first command of a given kind."""
    original = Proposer.propose_auxiliary

    def arrange(kind, work):
        def propose(proposer, body, timeout_s, **options):
            result = original(proposer, body, timeout_s, **options)
            if isinstance(body, kind):
                monkeypatch.setattr(Proposer, "propose_auxiliary", original)
                work()
            return result

        monkeypatch.setattr(Proposer, "propose_auxiliary", propose)

    return arrange


def create(count=13, prefix=""):
    return Account.objects.bulk_create(Account(name=f"{prefix}{n}") for n in range(count))


def staged_rows():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT count(*) FROM raftdjango_staged").fetchone()[0]


def uncertain():
    raise CommitUncertain("The write may or may not have been made", "", resolver=lambda _: None)


def test_others_can_write_between_chunks_and_see_no_staged_rows(after_first, proposed):
    seen = []

    def other():
        seen.append((Account.objects.count(), staged_rows()))
        Account.objects.create(name="other")

    after_first(Stage, lambda: elsewhere(other))
    made = create()
    assert seen == [(0, staged_rows() + 3)]
    assert proposed == [["BlindInsert"], ["InsertStaged"]]
    found = Account.objects.exclude(name="other").values_list("pk", "name")
    assert dict(found) == {account.pk: account.name for account in made}


def test_rows_of_several_tables_keep_their_order(proposed):
    with transaction.atomic():
        first, *_ = create(7)
        Tag.objects.create(slug="between")
        Booking.objects.bulk_create(Booking(account=first, amount=n) for n in range(7))
    assert proposed == [["InsertStaged", "Insert", "InsertStaged"]]
    assert [booking.amount for booking in first.booking_set.order_by("pk")] == list(range(7))


def test_single_statement_with_many_rows_is_sent_in_chunks(proposed):
    """Django 6.1 opens no transaction for a single statement."""
    raw(f'INSERT INTO "backend_tag" ("slug") VALUES {", ".join(["(%s)"] * 13)}', list(range(13)))
    assert proposed == [["InsertStaged"]]
    assert Tag.objects.count() == 13


def test_long_rows_make_shorter_chunks(monkeypatch):
    monkeypatch.setattr(large_inserts, "CHUNK_BYTES", 100)
    rows = tuple(("x" * length,) for length in (200, 60, 60, 1, 1, 1, 1))
    assert [chunk.row_count for chunk in large_inserts._make_chunks(rows, 0)] == [1, 2, 3, 1]


def test_insert_that_ignores_conflicts_is_not_chunked(proposed):
    """The insert's result depends on which rows exist, so it counts as a read."""
    Account.objects.bulk_create([Account(name=str(n)) for n in range(13)], ignore_conflicts=True)
    assert proposed == [["Insert"] * 13]


@pytest.mark.parametrize("mode", [None, "IMMEDIATE", "DEFERRED"])
def test_only_a_transaction_without_reads_is_chunked(proposed, monkeypatch, mode):
    connection.ensure_connection()
    monkeypatch.setattr(connection, "transaction_mode", mode)
    with transaction.atomic():
        create(prefix="blind")
    with transaction.atomic():
        create(prefix=f"after {Account.objects.count()}")
    with transaction.atomic():
        create(prefix="before")
        Account.objects.count()
    with transaction.atomic():
        with pytest.raises(IntegrityError), transaction.atomic():
            Account.objects.create(name="blind0")
        create(prefix="refused")
    assert proposed == [["InsertStaged"], *[["Insert"] * 13] * 3]


def test_concurrent_duplicate_fails_the_whole_insert(after_first):
    after_first(Stage, lambda: elsewhere(lambda: Account.objects.create(name="12")))
    with pytest.raises(IntegrityError, match="UNIQUE"):
        create()
    assert Account.objects.count() == 1


def test_missing_parent_raises_a_plain_integrity_error(proposed):
    with pytest.raises(IntegrityError, match="FOREIGN KEY") as raised:
        Booking.objects.bulk_create(Booking(pk=n + 1, account_id=-1) for n in range(12))
    assert raised.type is IntegrityError
    assert proposed[0] == ["InsertStaged"]


def test_uncertain_chunk_is_reported_as_not_written(after_first):
    seen = []
    after_first(Stage, lambda: (elsewhere(lambda: seen.append(staged_rows())), uncertain()))
    with recording() as record, pytest.raises(ClusterUnavailable, match="chunk 1 of 5"):
        create()
    assert seen == [staged_rows() + 3]
    assert not record.may_have_written
    assert not Account.objects.exists()


def test_uncertain_write_set_raises_commit_uncertain(monkeypatch):
    """If the error implied that nothing was written, the caller would insert the rows again."""
    send = Proposer.propose
    with monkeypatch.context() as patch:
        patch.setattr(
            Proposer, "propose", lambda *args, **kwargs: (send(*args, **kwargs), uncertain())
        )
        with pytest.raises(CommitUncertain):
            create()
    assert Account.objects.count() == 13


def test_pruned_chunks_are_sent_again_with_the_same_keys(after_first, monkeypatch):
    def lose_the_first(proposer, staged):
        monkeypatch.setattr(large_inserts, "stage", stage)
        stage(proposer, staged[1:])

    stage = large_inserts.stage
    monkeypatch.setattr(large_inserts, "stage", lose_the_first)
    after_first(Unstage, lambda: elsewhere(lambda: Account.objects.create(name="other")))
    made = create()
    assert list(Account.objects.exclude(name="other").order_by("pk")) == made


def test_failed_cleanup_does_not_hide_the_commit(after_first):
    after_first(Unstage, uncertain)
    assert len(create()) == Account.objects.count() == 13


def test_size_limit_applies_to_the_sum_of_all_chunks(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 600)
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        create(prefix="x" * 45)


def test_few_rows_locks_updates_reads_and_old_formats_are_not_chunked(monkeypatch, proposed):
    with transaction.atomic():
        create(6, "few")
    with transaction.atomic():
        Account.objects.get_or_create(name="locked")
        create(12, "locked")
    with transaction.atomic():
        Account.objects.filter(pk=Account.objects.first().pk).update(balance=F("balance") + 1)
        create(prefix="updated")
    with transaction.atomic():
        create(prefix=f"after {Account.objects.count()}")
    monkeypatch.setattr(InProcessClient, "format_version", lambda self: 5)
    create(prefix="earlier")
    assert [operations.count("Insert") for operations in proposed] == [6, 13, 13, 13, 13]


def test_an_insert_that_gets_no_lease_sends_the_rows_of_its_replay(monkeypatch):
    def lose_the_lock(*_):
        monkeypatch.setattr(KeyTracker, "reserve", reserve)
        connection.replication.transaction.lock.release_write_lock()
        elsewhere(lambda: Account.objects.create(name="other"))
        return False

    reserve = KeyTracker.reserve
    monkeypatch.setattr(KeyTracker, "reserve", lose_the_lock)
    values = ", ".join(["(%s, %s)"] * 13)
    with transaction.atomic():
        raw(f'INSERT INTO "backend_account" ("name", "balance") VALUES {values}', [*range(26)])
    assert Account.objects.count() == 14


def test_insert_that_is_locked_out_acquires_the_lock_and_commits_once(monkeypatch, proposed):
    def require_lock(proposer, body, token, **options):
        attempts.append(connection.replication.has_write_lock)
        if len(attempts) == 1:
            raise LockedOut
        return propose(proposer, body, token, **options)

    attempts = []
    propose = Proposer.propose
    monkeypatch.setattr(Proposer, "propose", require_lock)
    create()
    assert attempts == [False, True]
    assert proposed == [["InsertStaged"]]
    assert Account.objects.count() == 13


def test_insert_is_not_chunked_if_the_request_for_a_lease_fails(proposed):
    """Without a lease, another transaction could use the same keys between two chunks."""
    with mock.patch.object(Proposer, "propose_leases", side_effect=ClusterUnavailable("away")):
        create()
    assert proposed == [["Insert"] * 13]
    assert Account.objects.count() == 13


def test_insert_into_a_table_that_resolves_conflicts_is_not_chunked(proposed, request):
    raw("CREATE TABLE lenient (id INTEGER PRIMARY KEY, code INTEGER UNIQUE ON CONFLICT REPLACE)")
    request.addfinalizer(lambda: raw("DROP TABLE lenient"))
    raw(f'INSERT INTO "lenient" ("code") VALUES {", ".join(["(%s)"] * 13)}', list(range(13)))
    assert proposed[-1] == ["Insert"] * 13
