"""A replay handles reads and writes that are not apparent from the tables that a statement names."""

from __future__ import annotations

from contextlib import suppress

import pytest
from django.db import connection, transaction

from raftdjango.exceptions import TransactionConflict
from tests.support.backend.blind_support import committed
from tests.support.backend.block_support import (
    INSERT,
    balance,
    change_elsewhere,
    create,
    give_way,
    meanwhile,
)
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import Booking, Reading, Tag

pytestmark = [committed, pytest.mark.usefixtures("accounts")]

JOIN = "SELECT note FROM backend_booking JOIN backend_reading USING (amount)"
"""SQLite does not tell the authorizer that this query reads `backend_reading`."""


@pytest.fixture
def _view(transactional_db):
    raw(f"CREATE VIEW booked AS {JOIN}")
    yield
    raw("DROP VIEW booked")


@pytest.mark.usefixtures("_view")
@pytest.mark.parametrize(
    "query",
    [
        JOIN,
        "SELECT note FROM backend_booking NATURAL JOIN backend_reading",
        "SELECT note FROM booked",
    ],
)
def test_change_to_a_table_that_is_joined_by_name_conflicts(accounts, query):
    booking = Booking.objects.create(account=accounts[0], amount=5)
    with pytest.raises(TransactionConflict), transaction.atomic():
        assert raw(query) == []
        meanwhile(lambda: Reading.objects.create(pk=booking.pk, amount=5))
        Tag.objects.create(slug="nothing-booked")
    assert not Tag.objects.exists()


def test_change_to_an_internal_table_conflicts():
    with pytest.raises(TransactionConflict), transaction.atomic():
        ((last_key,),) = raw("SELECT seq FROM sqlite_sequence WHERE name = 'backend_account'")
        meanwhile(lambda: create("eve"))
        Tag.objects.create(slug=last_key)
    assert not Tag.objects.exists()


def test_own_random_write_that_is_joined_by_name_conflicts(accounts):
    Booking.objects.create(account=accounts[0], amount=5)
    connection.connection.create_function("next_amount", 0, iter([5, 6]).__next__)
    with pytest.raises(TransactionConflict), transaction.atomic():
        raw("INSERT INTO backend_reading (amount) VALUES (next_amount())")
        assert raw(JOIN)
        give_way()
    assert not Reading.objects.exists()


@pytest.mark.parametrize("call", ["changes()", '"Changes" ()'])
def test_changed_row_count_that_was_read_with_sql_conflicts(call):
    with pytest.raises(TransactionConflict), transaction.atomic():
        raw("UPDATE backend_account SET balance = balance - 1 WHERE name = 'ada' AND balance > 0")
        assert raw(f"SELECT {call}") == [(1,)]
        Tag.objects.create(slug="paid")
        change_elsewhere(balance=0)
    assert not Tag.objects.exists()


def test_key_that_was_read_with_sql_never_refers_to_another_row():
    with suppress(TransactionConflict), transaction.atomic():
        raw(INSERT, ["eve"])
        ((key,),) = raw("SELECT last_insert_rowid()")
        meanwhile(lambda: create("other"))
        Booking.objects.create(account_id=key)
    assert not Booking.objects.exclude(account__name="eve").exists()


def test_unchanged_key_and_row_count_survive_a_replay():
    with transaction.atomic():
        raw(INSERT, ["eve"])
        ((key, count),) = raw("SELECT last_insert_rowid(), changes()")
        meanwhile(lambda: Tag.objects.create(slug="other"))
        Booking.objects.create(account_id=key, amount=count)
    assert list(Booking.objects.values_list("account__name", "amount")) == [("eve", 1)]


@pytest.mark.parametrize("replayed_by", [None, "commit", "statement"])
def test_write_from_an_sql_function_is_never_applied_twice(replayed_by):
    def audit(value):
        raw("INSERT INTO backend_reading (number) VALUES (%s)", [value])
        return value

    connection.connection.create_function("audit", 1, audit)
    try:
        with transaction.atomic():
            # Install the table's capture triggers now, since that would abort a running statement.
            raw("DELETE FROM backend_reading")
            raw("UPDATE backend_account SET balance = audit(balance + 1) WHERE name = 'ada'")
            if replayed_by:
                give_way()
            if replayed_by == "statement":
                Tag.objects.create(slug="later")
    except TransactionConflict:
        assert replayed_by
        expected = (1, 0)
    else:
        expected = (2, 1)
    assert elsewhere(lambda: (balance(), Reading.objects.count())) == expected
