"""`get_or_create()` creates no duplicate, even if its model has no unique constraint."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.db import IntegrityError, connection, connections, transaction
from django.db.backends.signals import connection_created
from django.db.models import QuerySet
from django.db.models.signals import m2m_changed, post_save, pre_save
from django.http import HttpResponse
from django.test import Client
from django.test.utils import CaptureQueriesContext
from django.urls import path
from django.utils.functional import SimpleLazyObject

from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict
from raftdjango.testing import faults
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import create, give_way, has_lock, lose_lock
from tests.support.backend.helpers import elsewhere, together
from tests.support.backend.models import Account, Booking, Tag

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other", "plain"]),
    pytest.mark.urls(__name__),
]


class CustomQuerySet(QuerySet):
    def get_or_create(self, defaults=None, **conditions):
        return super().get_or_create(defaults, note="custom", **conditions)


def book(**options):
    return Booking.objects.get_or_create(account_id=1, amount=7, **options)


def tagged():
    return Tag.from_db("default", ["slug"], ["vip"]).accounts


CALLS = {
    "manager": book,
    "async": lambda **options: async_to_sync(Booking.objects.all().aget_or_create)(
        account_id=1, amount=7, **options
    ),
    "custom queryset": lambda **options: CustomQuerySet(Booking).get_or_create(
        account_id=1, amount=7, **options
    ),
    "reverse foreign key": lambda **options: Account(pk=1).booking_set.get_or_create(
        amount=7, **options
    ),
    "local()": local()(book),
    "update_or_create": lambda **options: Booking.objects.update_or_create(
        account_id=1, amount=7, **options
    ),
}


@contextmanager
def atomic_in(mode):
    with transaction_mode(mode), transaction.atomic():
        yield


BLOCKS = {
    "autocommit": nullcontext,
    "atomic": transaction.atomic,
    "DEFERRED": lambda: atomic_in("DEFERRED"),
    "IMMEDIATE": lambda: atomic_in("IMMEDIATE"),
}


@pytest.fixture(autouse=True)
def account():
    Tag.objects.create(slug="vip")
    return Account.objects.create(pk=1, name="ada")


def overtaking(function, field="amount", value=7):
    """Return `defaults` whose callable is so slow that `function` commits in the meantime."""

    def slow_default():
        if not has_run:
            has_run.append(True)
            give_way()
            elsewhere(function)
        return value

    has_run = []
    return {field: slow_default}


@contextmanager
def once_on(signal, function):
    def receiver(**kwargs):
        signal.disconnect(receiver)
        function()

    signal.connect(receiver)
    try:
        yield
    finally:
        assert not signal.disconnect(receiver), "the signal was not sent"


@pytest.mark.parametrize("block", BLOCKS)
@pytest.mark.parametrize("name", CALLS)
def test_row_that_appears_after_the_miss_is_returned(name, block):
    call = CALLS[name]
    with BLOCKS[block]():
        booking, created = call(defaults=overtaking(call))
        create("bob")  # The transaction can still write.
    assert (booking, created) == (Booking.objects.get(), False)


def test_row_that_appears_after_the_miss_is_returned_with_keep_lock(settings):
    settings.RAFTDJANGO = {"KEEP_LOCK": True}
    with transaction.atomic():
        assert book(defaults=overtaking(book)) == (Booking.objects.get(), False)


@pytest.mark.parametrize("block", BLOCKS)
def test_row_is_created_after_an_unrelated_write(block):
    with BLOCKS[block]():
        result = book(defaults=overtaking(lambda: create("bob")))
    assert result == (Booking.objects.get(), True)


def test_database_is_chosen_by_the_router(settings):
    router = mock.Mock(spec=["db_for_write"], **{"db_for_write.return_value": "other"})
    settings.DATABASE_ROUTERS = [router]
    Account.objects.create(pk=1, name="ada")
    assert book(defaults=overtaking(book)) == (Booking.objects.using("other").get(), False)


def count_visit(request):
    book()
    return HttpResponse()


urlpatterns = [path("", count_visit)]


@pytest.mark.parametrize("atomic_requests", [False, True])
def test_clicks_on_lagging_machines_create_one_row(settings, atomic_requests):
    settings.MIDDLEWARE = ["raftdjango.middleware.ReadYourWritesMiddleware"]
    click = {"Sec-Fetch-Site": "same-origin", "Sec-Fetch-Dest": "document"}
    with mock.patch.dict(connection.settings_dict, ATOMIC_REQUESTS=atomic_requests), faults.lag():
        for _ in range(2):
            assert Client().get("/", headers=click).status_code == 200
    assert Booking.objects.count() == 1


def test_threads_create_one_row():
    results = together(lambda _: book(), 4)
    assert sorted(created for _, created in results) == [False, False, False, True]
    assert {booking for booking, _ in results} == {Booking.objects.get()}


# -- Losing the lock after the confirmation ------------------------------------------------------


def overtaken_in_save(function, lose=give_way, signal=pre_save):
    def overtake():
        assert has_lock()
        lose()
        elsewhere(function)

    return once_on(signal, overtake)


@pytest.mark.parametrize("signal", [pre_save, post_save], ids=["pre_save", "post_save"])
def test_slow_save_returns_the_row_of_the_winner(signal):
    with overtaken_in_save(book, signal=signal):
        result = book()
    assert result == (Booking.objects.get(), False)


def test_lost_lock_returns_the_row_of_the_winner():
    with overtaken_in_save(book, lose=lose_lock):
        result = book()
    assert result == (Booking.objects.get(), False)


@pytest.mark.parametrize("block", ["atomic", "DEFERRED"])
def test_slow_save_in_a_larger_transaction_conflicts(block):
    with pytest.raises(TransactionConflict), BLOCKS[block](), overtaken_in_save(book):
        book()
    assert Booking.objects.count() == 1


def test_other_queries_of_the_transaction_are_still_replayed():
    with pytest.raises(TransactionConflict), atomic_in("DEFERRED"):
        assert not Booking.objects.filter(amount=7).exists()
        book(defaults=overtaking(book))


def test_lazy_argument_is_still_replayed():
    account = SimpleLazyObject(lambda: Account(pk=1 + Tag.objects.filter(slug="new").exists()))
    defaults = overtaking(lambda: Tag.objects.create(slug="new"))
    with pytest.raises(TransactionConflict), atomic_in("DEFERRED"):
        Booking.objects.get_or_create(defaults, account=account)


def test_conflict_in_a_callback_after_the_commit_is_raised():
    fail = mock.Mock(side_effect=TransactionConflict("later", stale_read=True))
    with once_on(post_save, lambda: transaction.on_commit(fail)):
        with pytest.raises(TransactionConflict, match="later"):
            book()


# -- Many-to-many managers -----------------------------------------------------------------------


@pytest.mark.parametrize("method", ["get_or_create", "update_or_create"])
def test_row_and_relation_are_committed_together(method):
    seen = []
    with once_on(m2m_changed, lambda: seen.append(elsewhere(Account.objects.count))):
        account, created = getattr(tagged(), method)(balance=7, defaults={"name": "bob"})
    assert seen == [1]
    assert (account, created) == (tagged().get(), True)


@pytest.mark.parametrize("moment", ["defaults", "save", "add"])
def test_many_to_many_manager_returns_the_row_of_the_winner(moment):
    def call(name="winner", **defaults):
        return tagged().get_or_create(balance=7, defaults={"name": name, **defaults})

    if moment == "defaults":
        result = call("loser", **overtaking(call, "balance"))
    else:
        with overtaken_in_save(call, signal=pre_save if moment == "save" else m2m_changed):
            result = call("loser")
    assert result == (tagged().get(name="winner"), False)
    assert not Account.objects.filter(name="loser").exists()


# -- What stays as in Django ---------------------------------------------------------------------


def statements(alias, calls):
    """Return the first word of each query that a miss and a hit execute."""
    Account.objects.using(alias).get_or_create(pk=1, name="ada")
    tag, _ = Tag.objects.using(alias).get_or_create(slug="vip")
    with CaptureQueriesContext(connections[alias]) as queries:
        assert [calls(alias, tag)[1] for _ in range(2)] == [True, False]
    return [query["sql"].split()[0] for query in queries]


@pytest.mark.parametrize("in_atomic", [False, True])
@pytest.mark.parametrize("method", ["get_or_create", "update_or_create"])
def test_one_writer_has_the_queries_of_stock_sqlite(method, in_atomic):
    def call(alias, tag):
        with transaction.atomic(alias) if in_atomic else nullcontext():
            return getattr(Booking.objects.using(alias), method)(account_id=1, amount=7)

    assert statements("default", call) == statements("plain", call)


def test_many_to_many_manager_has_as_many_queries_as_on_stock_sqlite():
    def call(alias, tag):
        return tag.accounts.get_or_create(name="bob")

    assert len(statements("default", call)) == len(statements("plain", call))


@pytest.mark.django_db(databases=["default", "plain"])
@pytest.mark.parametrize("method", ["get_or_create", "update_or_create"])
def test_test_case_has_the_queries_of_stock_sqlite(method):
    def call(alias, tag):
        return getattr(tag.accounts, method)(name="bob")

    assert statements("default", call) == statements("plain", call)


def test_hit_needs_no_lock_and_miss_fails_without_it(account):
    tagged().add(account)
    with mock.patch.object(WriteLock, "acquire", side_effect=ClusterUnavailable("outage")):
        assert Account.objects.get_or_create(name="ada") == (account, False)
        assert tagged().get_or_create(name="ada") == (account, False)
        with pytest.raises(ClusterUnavailable, match="outage"):
            book()
    assert book()[1]


def test_violated_constraint_is_raised():
    with pytest.raises(IntegrityError, match="UNIQUE"):
        Account.objects.get_or_create(balance=7, defaults={"name": "ada"})


def test_wrapper_that_is_added_while_connecting_stays_installed():
    def monitor(execute, *args):
        return execute(*args)

    def connect_and_book():
        with once_on(connection_created, lambda: connection.execute_wrappers.append(monitor)):
            book()
        return connection.execute_wrappers

    assert elsewhere(connect_and_book) == [monitor]
