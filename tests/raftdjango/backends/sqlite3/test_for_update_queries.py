"""Tests of which rows `select_for_update()` locks for each kind of query."""

from __future__ import annotations

import datetime as dt
from typing import TYPE_CHECKING, Any

import pytest
from django.db import connection, models, transaction
from django.db.models import Count, Exists, F, OuterRef, Value, Window
from django.db.models.functions import RowNumber, Upper
from django.test.utils import isolate_apps

from tests.support.backend.block_support import has_lock, keeper
from tests.support.backend.helpers import elsewhere, raw
from tests.support.backend.models import (
    Account,
    Booking,
    NamedKey,
    PairKey,
    Restaurant,
    Visit,
)

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]


@pytest.fixture(autouse=True)
def accounts() -> list[Account]:
    """Accounts with equal balances, in reverse name order, so an index scan changes their order."""
    made = [Account.objects.create(name=f"n{9 - n}", balance=7) for n in range(6)]
    Booking.objects.create(account=made[3], amount=5)
    return made


def locked_rows() -> set[tuple[str, Any]]:
    """Return the table and key of each row that this transaction has locked so far."""
    locked = connection.replication.transaction.lock.locked_rows
    assert len(keeper().rows) == len(locked)
    return {(row.table.removeprefix("backend_"), *row.key) for row in locked}


def all_of(*rows: models.Model) -> set[tuple[str, Any]]:
    return {(row._meta.db_table.removeprefix("backend_"), row.pk) for row in rows}


def for_update(**options: Any) -> Any:
    return Account.objects.select_for_update(**options)


PLAN_DEPENDENT_QUERIES: dict[str, Callable[[], Any]] = {
    "the first": lambda: for_update()[:1],
    "the second": lambda: for_update()[1:2],
    "of equals": lambda: for_update().order_by("balance")[:2],
    "filtered": lambda: for_update().filter(balance=7)[:2],
    "any": lambda: for_update().order_by("?")[:1],
}


@pytest.mark.parametrize("name", PLAN_DEPENDENT_QUERIES)
def test_exactly_the_rows_that_were_read_are_locked(name):
    for _ in range(5):
        with transaction.atomic():
            read = list(PLAN_DEPENDENT_QUERIES[name]())
            assert locked_rows() == all_of(*read)


GIVEN: dict[str, tuple[Callable[[Any], Any], Any]] = {
    "values": (lambda q: q.values("name"), {"name": "n9"}),
    "values with the key": (lambda q: q.values("balance", "pk"), None),
    "a list of values": (lambda q: q.values_list("name", "balance"), ("n9", 7)),
    "flat values": (lambda q: q.values_list("balance", flat=True), 7),
    "named values": (lambda q: q.values_list("name", named=True), ("n9",)),
    "an expression": (lambda q: q.values_list(Upper("name")), ("N9",)),
    "a constant": (lambda q: q.values_list(Value(3)), (3,)),
    "only": (lambda q: q.only("balance"), None),
    "deferred": (lambda q: q.defer("name"), None),
    "annotated": (lambda q: q.annotate(more=F("balance") + 1), None),
    "extra columns": (lambda q: q.extra(select={"one": "1"}), None),
    "a row number": (lambda q: q.annotate(n=Window(RowNumber(), order_by="pk")), None),
    "in an order": (lambda q: q.order_by("balance", "-name"), None),
}


@pytest.mark.parametrize("name", GIVEN)
@pytest.mark.parametrize("in_chunks", [False, True])
def test_locking_does_not_change_the_query_result(accounts, name, in_chunks):
    shape, expected = GIVEN[name]
    plain = list(shape(Account.objects.all()))
    if expected is not None:
        assert expected in plain
    with transaction.atomic():
        found = shape(for_update())
        assert list(found.iterator(chunk_size=2) if in_chunks else found) == plain
        assert locked_rows() == all_of(*accounts)


def test_locked_instances_have_all_fields_and_annotations(accounts):
    with transaction.atomic():
        first = for_update().annotate(more=F("balance") + 1).get(pk=accounts[0].pk)
        assert (first.name, first.balance, first.more) == ("n9", 7, 8)
        assert for_update().in_bulk([first.pk]) == {first.pk: first}
        assert locked_rows() == all_of(first)
        booking = Booking.objects.select_for_update().select_related("account").get()
        assert booking.account == accounts[3]
        assert locked_rows() == all_of(first, booking, accounts[3])


def test_exists_locks_only_the_row_it_finds(accounts):
    with transaction.atomic():
        assert for_update().filter(name="n9").exists()
        assert locked_rows() == all_of(accounts[0])
        assert not for_update().filter(name="").exists()
        assert not for_update().none().exists()
        assert list(for_update().none()) == []
        assert locked_rows() == all_of(accounts[0])


def test_rows_of_all_joined_tables_are_locked_unless_of_is_given(accounts):
    booking = Booking.objects.get()
    account = accounts[3]
    bookings = Booking.objects.select_related("account")
    for query, expected in [
        (Booking.objects.select_for_update(), [booking]),
        (Booking.objects.select_for_update().filter(account__balance=7), [booking, account]),
        (bookings.select_for_update(), [booking, account]),
        (bookings.select_for_update(of=("self",)), [booking]),
        (bookings.select_for_update(of=("account",)), [account]),
        (bookings.select_for_update(of=("self", "account")), [booking, account]),
        (for_update().extra(tables=["backend_booking"])[:1], [booking, accounts[0]]),
    ]:
        with transaction.atomic():
            assert len(query) == 1
            assert locked_rows() == all_of(*expected)


def test_outer_join_without_a_match_locks_only_the_main_row():
    visit = Visit.objects.create()
    with transaction.atomic():
        assert Visit.objects.select_related("place").select_for_update().get() == visit
        assert locked_rows() == all_of(visit)


def test_inherited_model_locks_its_parent_row_unless_of_is_self():
    place = Restaurant.objects.create(name="r")
    both = {("place", place.pk), ("restaurant", place.pk)}
    with transaction.atomic():
        Restaurant.objects.select_for_update().get()
        assert locked_rows() == both
    with transaction.atomic():
        Restaurant.objects.select_for_update(of=("self",)).get()
        assert locked_rows() == {("restaurant", place.pk)}


def test_text_and_composite_keys_are_locked():
    named = NamedKey.objects.create(name="x")
    pair = PairKey.objects.create(left=1, right="y", value=3)
    with transaction.atomic():
        assert NamedKey.objects.select_for_update().get() == named
        assert PairKey.objects.select_for_update().get() == pair
        assert list(PairKey.objects.select_for_update().values_list("pk", "value")) == [
            ((1, "y"), 3)
        ]
        assert locked_rows() == {("namedkey", "x"), ("pairkey", 1, "y")}


def test_converted_key_is_locked_by_its_stored_value():
    with isolate_apps("tests.support.backend"):

        class Day(models.Model):
            day = models.DateField(primary_key=True)

            class Meta:
                app_label = "backend"
                managed = False

    raw("CREATE TABLE backend_day (day date PRIMARY KEY)")
    try:
        Day.objects.create(day=dt.date(2026, 1, 2))
        with transaction.atomic():
            assert Day.objects.select_for_update().get().day == dt.date(2026, 1, 2)
            assert locked_rows() == {("day", "2026-01-02")}
    finally:
        raw("DROP TABLE backend_day")


def test_locking_follows_a_primary_key_changed_by_another_connection():
    with isolate_apps("tests.support.backend"):

        class Odd(models.Model):
            number = models.IntegerField()

            class Meta:
                app_label = "backend"
                managed = False

    def make(columns: str) -> None:
        raw(f"CREATE TABLE backend_odd ({columns})")
        raw("INSERT INTO backend_odd VALUES (1, 7)")

    make("id integer PRIMARY KEY, number integer")
    try:
        with transaction.atomic():
            Odd.objects.select_for_update().get()
        elsewhere(
            lambda: (raw("DROP TABLE backend_odd"), make("id integer, number integer PRIMARY KEY"))
        )
        with transaction.atomic():
            Odd.objects.select_for_update().get()
            assert locked_rows() == {("odd", 7)}
    finally:
        raw("DROP TABLE backend_odd")


def test_options_do_not_change_which_rows_are_locked():
    for options in ({"nowait": True}, {"no_key": True}, {"skip_locked": True}):
        with transaction.atomic():
            account = for_update(**options).get(name="n9")
            assert locked_rows() == all_of(account)


COMPUTED: dict[str, Callable[[Any], Any]] = {
    "distinct": lambda q: q.values("balance").distinct(),
    "groups": lambda q: q.values("balance").annotate(Count("pk")),
    "a filter by a window function": lambda q: q.annotate(
        n=Window(RowNumber(), order_by="pk")
    ).filter(n__lte=2),
    "a union": lambda q: q.union(Account.objects.all()),
    "part of a union": lambda q: Account.objects.union(q),
    "a subquery": lambda q: Account.objects.filter(pk__in=q),
    "exists": lambda q: Account.objects.filter(Exists(q.filter(pk=OuterRef("pk")))),
}


@pytest.mark.parametrize("name", COMPUTED)
def test_query_without_identifiable_rows_takes_only_the_write_lock(name):
    plain = list(COMPUTED[name](Account.objects.all()))
    with transaction.atomic():
        assert list(COMPUTED[name](for_update())) == plain
        assert has_lock()
        assert locked_rows() == set()


@pytest.mark.parametrize("options", [{"skip_locked": True}, {"nowait": True}])
@pytest.mark.parametrize("name", ["distinct", "a subquery"])
def test_nonwaiting_query_without_identifiable_rows_takes_the_write_lock(name, options):
    """Otherwise two queue workers could get the same jobs."""
    with transaction.atomic():
        assert list(COMPUTED[name](for_update(**options)))
        assert has_lock()


def test_query_on_a_view_locks_no_rows():
    with isolate_apps("tests.support.backend"):

        class Seen(models.Model):
            name = models.CharField(max_length=20)

            class Meta:
                app_label = "backend"
                managed = False

    raw("CREATE VIEW backend_seen AS SELECT id, name FROM backend_account")
    try:
        with transaction.atomic():
            assert len(Seen.objects.select_for_update()) == 6
            assert locked_rows() == set()
    finally:
        raw("DROP VIEW backend_seen")


def test_printing_or_explaining_a_query_locks_nothing():
    with transaction.atomic():
        assert "IN (SELECT" in str(Account.objects.filter(pk__in=for_update()).query)
        assert Account.objects.count() == 6
        assert "SCAN" in for_update().explain()
        assert locked_rows() == set()


def test_update_and_delete_work_on_select_for_update_querysets():
    with transaction.atomic():
        assert for_update().filter(booking__amount=5).update(balance=1) == 1
        assert Account.objects.filter(pk__in=for_update().filter(name="n9")).update(balance=2) == 1
        assert for_update().filter(booking__amount=5).delete()[0] == 2
    assert sorted(Account.objects.values_list("balance", flat=True)) == [2, 7, 7, 7, 7]


def test_counts_and_aggregates_lock_no_rows():
    with transaction.atomic():
        assert for_update().count() == 6
        assert for_update().aggregate(n=Count("pk")) == {"n": 6}
        assert locked_rows() == set()
