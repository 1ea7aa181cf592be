"""A large insert travels in pieces, and is made whole or not at all."""

from __future__ import annotations

import pytest
from django.db import IntegrityError, connection, transaction
from django.db.models import F

from raftdjango.backends.sqlite3.transactions import pieces
from raftdjango.consistency.recording import recording
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionTooLarge
from raftdjango.testing.consensus import InProcessClient
from raftdjango.writeset import Stage, Unstage
from tests.backend.blind_support import committed, elsewhere
from tests.backend.models import Account, Booking

pytestmark = committed


@pytest.fixture(autouse=True)
def _small_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_ROWS", 3)


@pytest.fixture
def after_first(monkeypatch):
    """Has something happen after the first command of a kind."""
    original = pieces._propose

    def arrange(kind, work):
        def propose(client, body, timeout_s):
            verdict = original(client, body, timeout_s)
            if isinstance(body, kind):
                monkeypatch.setattr(pieces, "_propose", original)
                work()
            return verdict

        monkeypatch.setattr(pieces, "_propose", propose)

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
    assert proposed == [["BlindInsert"], ["InsertStaged"] * 5]
    found = Account.objects.exclude(name="other").values_list("pk", "name")
    assert dict(found) == {each.pk: each.name for each in made}


def test_other_changes_keep_their_place(proposed):
    with transaction.atomic():
        first, *_ = create(6)
        Account.objects.filter(pk=first.pk).update(name="renamed")
        Account.objects.create(name="0")
        Booking.objects.bulk_create(Booking(account=first, amount=n) for n in range(6))
    assert proposed == [[*["InsertStaged"] * 2, "Update", "Insert", *["InsertStaged"] * 2]]
    found = Booking.objects.filter(account__name="renamed").order_by("pk")
    assert [each.amount for each in found] == list(range(6))


def test_a_block_that_loses_meanwhile_is_made_once(after_first):
    counter = Account.objects.filter(pk=Account.objects.create(name="counter").pk)
    after_first(Stage, lambda: elsewhere(lambda: counter.update(balance=10)))
    with transaction.atomic():
        create()
        counter.update(balance=F("balance") + 1)
    assert (counter.get().balance, Account.objects.count()) == (11, 14)


def test_a_value_that_is_taken_meanwhile_undoes_all(after_first):
    after_first(Stage, lambda: elsewhere(lambda: Account.objects.create(name="12")))
    with pytest.raises(IntegrityError, match="UNIQUE"):
        create()
    assert Account.objects.count() == 1


def test_a_missing_parent_is_no_conflict(proposed):
    with pytest.raises(IntegrityError, match="FOREIGN KEY") as raised:
        Booking.objects.bulk_create(Booking(pk=n + 1, account_id=-1) for n in range(12))
    assert raised.type is IntegrityError
    assert proposed == [["InsertStaged"] * 4]


def test_doubt_about_a_piece_is_no_doubt_about_the_transaction(after_first):
    after_first(Stage, uncertain)
    with recording() as record, pytest.raises(ClusterUnavailable, match="piece 1 of 5"):
        create()
    assert not record.may_have_written
    assert not Account.objects.exists()


def test_a_failure_to_tidy_up_hides_no_commit(after_first):
    after_first(Unstage, uncertain)
    assert len(create()) == Account.objects.count() == 13


def test_the_size_limit_is_of_the_whole(monkeypatch):
    monkeypatch.setattr(InProcessClient, "transaction_bytes_max", 600)
    with pytest.raises(TransactionTooLarge), transaction.atomic():
        create(prefix="x" * 45)


def test_few_rows_locks_and_earlier_levels_travel_whole(monkeypatch, proposed):
    create(11, "few")
    with transaction.atomic():
        Account.objects.select_for_update().get(name="few0")
        create(prefix="locked")
    monkeypatch.setattr(InProcessClient, "level", lambda self: 5)
    create(prefix="earlier")
    assert [each.count("Insert") for each in proposed] == [11, 13, 13]
