"""A large insert travels in pieces, and is made whole or not at all."""

from __future__ import annotations

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.backends.sqlite3.keys import Keys
from raftdjango.backends.sqlite3.proposer import Proposer
from raftdjango.client.own_writes import recording
from raftdjango.entries import Stage, Unstage
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionTooLarge
from raftdjango.testing.cluster import InProcessClient
from raftdjango.transaction import serializable
from tests.support.backend.blind_support import committed
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Account, Booking, Tag

pytestmark = committed


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr(large_inserts, "CHUNK_ROWS", 3)


@pytest.fixture
def after_first(monkeypatch):
    """Has something happen after the first command of a kind."""
    original = Proposer.propose_auxiliary

    def arrange(kind, work):
        def propose(proposer, body, timeout_s, **options):
            verdict = original(proposer, body, timeout_s, **options)
            if isinstance(body, kind):
                monkeypatch.setattr(Proposer, "propose_auxiliary", original)
                work()
            return verdict

        monkeypatch.setattr(Proposer, "propose_auxiliary", propose)

    return arrange


def create(count=13, prefix=""):
    return Account.objects.bulk_create(Account(name=f"{prefix}{n}") for n in range(count))


def staged_rows():
    with connection.cursor() as cursor:
        return cursor.execute("SELECT count(*) FROM raftdjango_staged").fetchone()[0]


def uncertain():
    raise CommitUncertain("The write may or may not have been made", "", resolver=lambda _: None)


def test_others_write_between_the_pieces_and_see_none(after_first, proposed):
    seen = []

    def other():
        seen.append((Account.objects.count(), staged_rows()))
        Account.objects.create(name="other")

    after_first(Stage, lambda: elsewhere(other))
    made = create()
    assert seen == [(0, staged_rows() + 3)]
    assert proposed == [["BlindInsert"], ["InsertStaged"]]
    found = Account.objects.exclude(name="other").values_list("pk", "name")
    assert dict(found) == {each.pk: each.name for each in made}


def test_rows_of_several_tables_keep_their_order(proposed):
    with transaction.atomic():
        first, *_ = create(7)
        Tag.objects.create(slug="between")
        Booking.objects.bulk_create(Booking(account=first, amount=n) for n in range(7))
    assert proposed == [["InsertStaged", "Insert", "InsertStaged"]]
    assert [each.amount for each in first.booking_set.order_by("pk")] == list(range(7))


def test_one_statement_of_many_short_rows_travels_in_pieces(proposed):
    """Django 6.1 opens no transaction for it."""
    raw(f'INSERT INTO "backend_tag" ("slug") VALUES {", ".join(["(%s)"] * 13)}', list(range(13)))
    assert proposed == [["InsertStaged"]]
    assert Tag.objects.count() == 13


def test_long_rows_make_short_pieces(monkeypatch):
    monkeypatch.setattr(large_inserts, "CHUNK_BYTES", 100)
    rows = tuple(("x" * length,) for length in (200, 60, 60, 1, 1, 1, 1))
    assert [piece.length for piece in large_inserts._make_chunks(rows, 0)] == [1, 2, 3, 1]


def test_an_insert_that_ignores_conflicts_travels_whole(proposed):
    """It has read which rows there are."""
    Account.objects.bulk_create([Account(name=str(n)) for n in range(13)], ignore_conflicts=True)
    assert proposed == [["Insert"] * 13]


@pytest.mark.parametrize("mode", [None, "IMMEDIATE", "DEFERRED"])
def test_only_a_transaction_that_has_read_nothing_travels_in_pieces(proposed, monkeypatch, mode):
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


def test_a_value_that_is_taken_meanwhile_undoes_all(after_first):
    after_first(Stage, lambda: elsewhere(lambda: Account.objects.create(name="12")))
    with pytest.raises(IntegrityError, match="UNIQUE"):
        create()
    assert Account.objects.count() == 1


def test_a_missing_parent_is_no_conflict(proposed):
    with pytest.raises(IntegrityError, match="FOREIGN KEY") as raised:
        Booking.objects.bulk_create(Booking(pk=n + 1, account_id=-1) for n in range(12))
    assert raised.type is IntegrityError
    assert proposed[0] == ["InsertStaged"]


def test_doubt_about_a_piece_is_no_doubt_about_the_transaction(after_first):
    seen = []
    after_first(Stage, lambda: (elsewhere(lambda: seen.append(staged_rows())), uncertain()))
    with recording() as record, pytest.raises(ClusterUnavailable, match="chunk 1 of 5"):
        create()
    assert seen == [staged_rows() + 3]
    assert not record.may_have_written
    assert not Account.objects.exists()


def test_doubt_about_the_write_set_reaches_the_caller(monkeypatch):
    """Told that nothing was written, it would insert the rows twice."""
    send = Proposer.propose
    with monkeypatch.context() as patch:
        patch.setattr(
            Proposer, "propose", lambda *args, **kwargs: (send(*args, **kwargs), uncertain())
        )
        with pytest.raises(CommitUncertain):
            create()
    assert Account.objects.count() == 13


def test_pieces_that_were_pruned_are_sent_again_with_the_same_keys(after_first, monkeypatch):
    def lose_the_first(proposer, staged):
        monkeypatch.setattr(large_inserts, "stage", stage)
        stage(proposer, staged[1:])

    stage = large_inserts.stage
    monkeypatch.setattr(large_inserts, "stage", lose_the_first)
    after_first(Unstage, lambda: elsewhere(lambda: Account.objects.create(name="other")))
    made = create()
    assert list(Account.objects.exclude(name="other").order_by("pk")) == made


def test_a_failure_to_tidy_up_hides_no_commit(after_first):
    after_first(Unstage, uncertain)
    assert len(create()) == Account.objects.count() == 13


def test_the_size_limit_is_of_the_whole(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 600)
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        create(prefix="x" * 45)


def test_few_rows_locks_updates_reads_and_earlier_levels_travel_whole(monkeypatch, proposed):
    with transaction.atomic():
        create(6, "few")
    with transaction.atomic():
        Account.objects.get_or_create(name="locked")
        create(12, "locked")
    with transaction.atomic():
        Account.objects.filter(pk=Account.objects.first().pk).update(balance=F("balance") + 1)
        create(prefix="updated")
    with serializable():
        create(prefix=f"after {Account.objects.count()}")
    monkeypatch.setattr(InProcessClient, "format_version", lambda self: 5)
    create(prefix="earlier")
    assert [each.count("Insert") for each in proposed] == [6, 13, 13, 13, 13]


def test_an_insert_that_gets_no_lease_sends_the_rows_of_its_replay(monkeypatch):
    def lose_the_lock(*_):
        monkeypatch.setattr(Keys, "reserve", reserve)
        connection.replication.transaction.lock.release_write_lock()
        elsewhere(lambda: Account.objects.create(name="other"))
        return False

    reserve = Keys.reserve
    monkeypatch.setattr(Keys, "reserve", lose_the_lock)
    values = ", ".join(["(%s, %s)"] * 13)
    with transaction.atomic():
        raw(f'INSERT INTO "backend_account" ("name", "balance") VALUES {values}', [*range(26)])
    assert Account.objects.count() == 14
