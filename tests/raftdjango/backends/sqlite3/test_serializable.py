"""Tests of which concurrent writes conflict with which reads under serializable isolation."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from django.db import transaction
from django.db.models import F, Max, Sum

from raftdjango.exceptions import TransactionConflict
from raftdjango.transaction import atomic_retry
from tests.support.backend.block_support import (
    balance,
    create,
    fails,
    overtaken,
)
from tests.support.backend.helpers import far_key, raw
from tests.support.backend.models import Account, Booking, Tag

if TYPE_CHECKING:
    from collections.abc import Callable

pytestmark = pytest.mark.django_db(transaction=True)
EVE = far_key()


@pytest.fixture(autouse=True)
def _booking(accounts: tuple[Account, Account]) -> None:
    Booking.objects.create(pk=1, account=accounts[0])


def ada() -> Any:
    return Account.objects.filter(name="ada")


def add() -> None:
    Account.objects.create(pk=EVE, name="eve", balance=1)


def rolled_back(do: Callable[[], Any]) -> None:
    """Call `do` in a savepoint, and then roll the savepoint back."""
    with transaction.atomic():
        do()
        transaction.set_rollback(True)


def commit_after(read: Callable[[], Any], write: Callable[[], Any]) -> None:
    """Run a transaction that calls `read`, and commit `write` just before its entry."""
    with overtaken(write), transaction.atomic():
        read()
        Tag.objects.create(slug="mine")


NOT_SERIALIZABLE: dict[str, tuple[Callable[[], Any], Callable[[], Any]]] = {
    "a row": (lambda: ada().get(), lambda: ada().update(balance=9)),
    "a row that is gone": (lambda: ada().get(), lambda: ada().delete()),
    "a row that was not there": (lambda: Account.objects.filter(name="eve").first(), add),
    "a count": (lambda: Account.objects.filter(balance=1).count(), add),
    "whether there is one": (
        lambda: Account.objects.filter(balance=2).exists(),
        lambda: Account.objects.filter(balance=2).delete(),
    ),
    "a list": (
        lambda: list(Account.objects.filter(balance__gt=1)),
        lambda: ada().update(balance=5),
    ),
    "a join": (
        lambda: Booking.objects.filter(account__balance=1).count(),
        lambda: Booking.objects.create(account=ada().get()),
    ),
    "a subquery": (
        lambda: list(Account.objects.filter(pk__in=Booking.objects.values("account"))),
        lambda: Booking.objects.all().delete(),
    ),
    "an order by what the rows do not hold": (
        lambda: list(Account.objects.order_by("balance").values_list("name")),
        lambda: ada().update(balance=3),
    ),
    "such an order, as far as it was asked for": (
        lambda: list(Account.objects.order_by("balance", "pk").values_list("name")[:2]),
        lambda: ada().update(balance=3),
    ),
    "the first": (
        lambda: Account.objects.order_by("balance").first(),
        lambda: ada().update(balance=5),
    ),
    "a sum": (lambda: Account.objects.aggregate(Sum("balance")), add),
    "the highest": (
        lambda: Account.objects.aggregate(Max("balance")),
        lambda: ada().update(balance=7),
    ),
    "names with a pattern": (lambda: list(Account.objects.filter(name__contains="e")), add),
    "distinct values": (
        lambda: list(Account.objects.values_list("balance").distinct()),
        lambda: ada().update(balance=7),
    ),
    "an iterator": (lambda: list(Account.objects.iterator()), add),
    "raw SQL": (lambda: raw("SELECT count(*) FROM backend_account"), add),
    "raw SQL with names": (
        lambda: raw("SELECT name FROM backend_account WHERE balance = %(b)s", {"b": 1}),
        add,
    ),
    "rows selected by an update": (
        lambda: Account.objects.filter(balance=1).update(balance=1),
        add,
    ),
    "an update that found nothing": (
        lambda: Account.objects.filter(balance=8).update(balance=0),
        lambda: ada().update(balance=8),
    ),
    "a key that no row had": (lambda: Account.objects.filter(pk=EVE).update(balance=0), add),
    "a key to delete that no row had": (lambda: Account.objects.filter(pk=EVE).delete(), add),
    "rows selected by a delete": (
        lambda: Booking.objects.filter(amount=0).delete(),
        lambda: Booking.objects.create(account=ada().get()),
    ),
    "a name that is taken": (lambda: fails(lambda: create("ada")), lambda: ada().delete()),
    "an insert in vain": (lambda: rolled_back(lambda: Account.objects.create(name="eve")), add),
    "a read in vain": (lambda: rolled_back(lambda: Account.objects.count()), add),
    "a row for update": (
        lambda: list(ada().select_for_update()),
        lambda: ada().update(balance=4),
    ),
}


@pytest.mark.parametrize("name", NOT_SERIALIZABLE)
def test_concurrent_change_to_data_that_was_read_conflicts(name):
    with pytest.raises(TransactionConflict):
        commit_after(*NOT_SERIALIZABLE[name])
    assert not Tag.objects.exists()


SERIALIZABLE: dict[str, tuple[Callable[[], Any], Callable[[], Any]]] = {
    "a row": (lambda: ada().get(), add),
    "a row by key": (lambda: Account.objects.get(pk=ada().get().pk), add),
    "a row that is not there": (lambda: Account.objects.filter(name="zoe").first(), add),
    "a count": (lambda: Account.objects.filter(balance=2).count(), add),
    "whether there is one": (lambda: Account.objects.filter(balance=1).exists(), add),
    "an order": (lambda: list(Account.objects.filter(balance__gt=1).order_by("name")), add),
    "another table": (lambda: Booking.objects.aggregate(Sum("amount")), add),
    "get_or_create": (lambda: Tag.objects.get_or_create(slug="zoe"), add),
    "a save": (lambda: ada().get().save(), add),
    "an update by key": (
        lambda: Account.objects.filter(pk=ada().get().pk).update(balance=F("balance") + 1),
        add,
    ),
    "a delete by key": (lambda: Booking.objects.filter(pk=1).delete(), add),
    "a child of a parent that changes": (
        lambda: Booking.objects.create(account_id=ada().get().pk),
        lambda: Account.objects.filter(name="bob").update(balance=9),
    ),
    "a row for update": (lambda: list(ada().select_for_update()), add),
    "nothing": (lambda: raw("SELECT 1"), add),
    "JSON": (lambda: raw("SELECT value FROM json_each('[1, 2]')"), add),
    "the schema": (lambda: raw("SELECT count(*) FROM sqlite_master"), add),
    "a plan": (lambda: Account.objects.all().explain(), add),
}


@pytest.mark.parametrize("name", SERIALIZABLE)
def test_concurrent_change_to_other_data_does_not_conflict(name):
    commit_after(*SERIALIZABLE[name])
    assert Tag.objects.exists()


def test_there_is_no_write_skew():
    def leave(name: str) -> None:
        if Account.objects.filter(balance__gt=0).count() > 1:
            Account.objects.filter(name=name).update(balance=0)

    with overtaken(lambda: leave("bob")):
        atomic_retry(leave)("ada")
    assert (balance(), balance("bob")) == (1, 0)
