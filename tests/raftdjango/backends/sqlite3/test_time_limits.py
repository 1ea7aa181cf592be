"""A transaction that waits for a payment keeps the write lock, up to a limit that ends a hang."""

from __future__ import annotations

from unittest import mock

import pytest
from django.db import connection, transaction
from django.db.models import F
from django.db.models.functions import Random

from raftdjango.backends.sqlite3 import history, write_lock
from raftdjango.exceptions import TransactionConflict
from raftdjango.testing.leader import InProcessLeader
from raftdjango.transaction import transaction_mode
from tests.support.backend.block_support import (
    balance,
    beside,
    create,
    has_lock,
    keeper,
    names,
    until_wanted,
)
from tests.support.backend.models import Account, Booking
from tests.support.backend.yielding import age_hold, await_watchdog
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)
MODES = [None, "IMMEDIATE"]


@pytest.fixture(autouse=True)
def _one_product():
    Account.objects.create(name="ada", balance=5)


@pytest.fixture
def mode(request, monkeypatch):
    monkeypatch.setattr(connection, "transaction_mode", request.param)


def take_one():
    Account.objects.filter(name="ada").update(balance=F("balance") - 1)


def save_order():
    product = Account.objects.get(name="ada")
    product.balance -= 1
    product.save()
    return Booking.objects.create(account=product)


@pytest.mark.parametrize("mode", [*MODES, "DEFERRED"], indirect=True)
@pytest.mark.parametrize("payment_s", [7, 50])
def test_buyer_who_has_saved_an_order_keeps_the_second_buyer_waiting(mode, payment_s):
    @transaction.atomic
    def buy_too():
        take_one()

    transaction.set_autocommit(False)
    try:
        order = save_order()
        with beside(buy_too):
            until_wanted()
            age_hold(payment_s)
            await_watchdog()
            transaction.commit()
    finally:
        transaction.rollback()
        transaction.set_autocommit(True)
    assert (balance(), list(Booking.objects.all())) == (3, [order])


@pytest.mark.parametrize("mode", MODES, indirect=True)
def test_buyer_who_pays_before_the_first_write_keeps_the_lock(mode):
    with transaction.atomic():
        balance()
        with beside(take_one):
            until_wanted()
            age_hold(20)
            await_watchdog()
            assert has_lock()
            connection.replication.transaction.yield_lock()


@pytest.mark.parametrize("mode", MODES, indirect=True)
def test_reader_yields_before_a_waiter_fails_and_keeps_its_snapshot(mode):
    with transaction.atomic():
        assert balance() == 5
        age_hold(write_lock.ACQUIRE_TIMEOUT_S - 5)
        with beside(take_one) as waiter:
            waiter.result(20)
        assert balance() == 5
    assert balance() == 4


@pytest.mark.parametrize("mode", MODES, indirect=True)
def test_hung_writer_loses_the_lock_after_a_minute(mode):
    with pytest.raises(TransactionConflict, match="60 s afterward"), transaction.atomic():
        save_order()
        age_hold(60)
        with beside(take_one) as waiter:
            waiter.result(20)
    assert (balance(), Booking.objects.count()) == (4, 0)


def test_explicit_mode_without_a_timeout_does_not_hang_the_site():
    with transaction_mode("IMMEDIATE"), transaction.atomic():
        create("bob")
        age_hold(60)
        with beside(take_one) as waiter:
            waiter.result(20)
    assert (balance(), names()) == (4, ["ada", "bob"])


@pytest.mark.parametrize(("timeout_s", "limit_s"), [(0, 60), (5, 60), (120, 145)])
def test_waiters_fail_before_a_writer_loses_the_lock(monkeypatch, timeout_s, limit_s):
    lock = connection.replication.transaction.lock
    monkeypatch.setattr(lock, "timeout_s", timeout_s)
    with transaction.atomic():
        take_one()
        assert lock.acquire_timeout_s < lock.hold.total_limit_s == limit_s
        assert keeper()._requester_by_token[lock.token].hold_limit_s > limit_s


@pytest.fixture
def blocked_applier():
    keep_alive = InProcessLeader.keep_alive

    def report_blocked_applier(*args, **kwargs):
        state = keep_alive(*args, **kwargs)
        state.should_yield = state.blocks_applier = True
        return state

    with mock.patch.object(InProcessLeader, "keep_alive", report_blocked_applier):
        yield


@pytest.mark.usefixtures("blocked_applier")
def test_idle_writer_lets_the_applier_proceed_and_keeps_the_lock():
    driver = connection.connection
    with transaction.atomic():
        order = save_order()
        age_hold(7)
        wait_until(lambda: not driver.in_transaction, "the local rollback")
        assert keeper().holder == connection.replication.transaction.lock.token
        assert Booking.objects.get() == order
    assert (balance(), Booking.objects.get()) == (4, order)


@pytest.mark.usefixtures("blocked_applier")
def test_writer_that_cannot_be_replayed_keeps_the_file(monkeypatch):
    monkeypatch.setattr(history, "STEPS_MAX", 0)
    with transaction.atomic():
        save_order()
        age_hold(7)
        await_watchdog()
    assert balance() == 4


def test_idle_migration_is_not_replayed_for_the_renewals_of_its_lock():
    running = connection.replication.transaction
    with running.local.migrating(), transaction.atomic():
        Account.objects.update(balance=Random() * 10**9)
        drawn = balance()
        age_hold(7)
        running.release_file(running.lock.hold)
        assert balance() == drawn
