"""Threads with transactions on several databases, as under `ATOMIC_REQUESTS`, never deadlock."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from django.db import connections, transaction
from django.db.models import F

from raftdjango.backends.sqlite3.lock_hold import LockHold
from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.block_support import keeper
from tests.support.backend.helpers import elsewhere, together
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other", "plain"])
ORDERS = [("default", "other"), ("other", "default")]


def holders() -> list[str]:
    return [alias for alias in ORDERS[0] if connections[alias].replication.has_write_lock]


@pytest.mark.parametrize("order", ORDERS)
def test_a_thread_that_need_not_wait_has_both_locks(order):
    with transaction_mode("IMMEDIATE"), transaction.atomic(order[0]):
        with transaction.atomic(order[1]), transaction.atomic("plain"):
            assert holders() == ["default", "other"]
        assert holders() == [order[0]]


def test_threads_that_lock_in_opposite_orders_both_commit_and_keep_their_keys():
    both_have_one = threading.Barrier(2)

    @transaction_mode("DEFERRED", timeout=600)
    def work(number: int) -> list[Account]:
        first, second = ORDERS[number]
        with transaction.atomic(first):
            made = [Account.objects.using(first).create(name=str(number))]
            both_have_one.wait(60)
            with transaction.atomic(second):
                return [*made, Account.objects.using(second).create(name=str(number))]

    for order, made in zip(ORDERS, together(work, 2), strict=True):
        for alias, account in zip(order, made, strict=True):
            assert Account.objects.using(alias).get(pk=account.pk).name == account.name


def test_single_statements_in_opposite_lock_orders_do_not_deadlock():
    keys = {alias: Account.objects.using(alias).create(name="ada").pk for alias in ORDERS[0]}
    both_have_one = threading.Barrier(2)

    def add(alias: str) -> None:
        Account.objects.using(alias).filter(pk=keys[alias]).update(balance=F("balance") + 1)

    @transaction_mode("DEFERRED", timeout=600)
    def work(number: int) -> None:
        first, second = ORDERS[number]
        with transaction.atomic(first):
            add(first)
            both_have_one.wait(60)
            add(second)

    together(work, 2)
    assert [Account.objects.using(alias).get().balance for alias in keys] == [2, 2]


@pytest.fixture
def long_writer_timeouts():
    """Ensure that only a deadlock can force a transaction that has written to yield."""
    with ExitStack() as stack:
        for alias in ORDERS[0]:
            connections[alias].close()
            stack.callback(connections[alias].close)
            stack.enter_context(
                mock.patch.dict(connections[alias].settings_dict["OPTIONS"], timeout=600)
            )
        yield


@contextmanager
def writing(alias: str) -> Iterator[Account]:
    with transaction.atomic(alias):
        yield Account.objects.using(alias).create(name=f"of {threading.get_ident()}")


def test_a_writer_keeps_its_lock_while_it_waits_for_an_earlier_database(long_writer_timeouts):
    has_default = threading.Event()

    def hold_default() -> None:
        with writing("default"):
            has_default.set()
            wait_until(lambda: len(keeper()) > 1, "the other to wait")
            # This thread waits for the writer, but holds no lock, so there is no deadlock.
            threads.submit(elsewhere, lambda: Account.objects.using("other").create(name="third"))
            wait_until(lambda: hold.has_waiters, "the watchdog to notice it")
            noticed_s = hold.last_check_s
            wait_until(lambda: hold.must_yield or hold.last_check_s > noticed_s, "its next check")

    with ThreadPoolExecutor() as threads, writing("other"):
        hold = connections["other"].replication.transaction.lock.hold
        first = threads.submit(elsewhere, hold_default)
        has_default.wait(60)
        with writing("default"):
            assert holders() == ["default", "other"]
    first.result()


def test_writers_in_a_deadlock_both_commit(long_writer_timeouts):
    both_have_one = threading.Barrier(2)

    def work(first: str, second: str) -> None:
        with writing(first):
            both_have_one.wait(60)
            with writing(second):
                pass

    with ThreadPoolExecutor() as threads:
        other = threads.submit(elsewhere, lambda: work(*ORDERS[0]))
        work(*ORDERS[1])
        other.result()
    assert [Account.objects.using(alias).count() for alias in ORDERS[0]] == [2, 2]


@pytest.mark.parametrize(("first", "second"), ORDERS)
def test_lock_order_also_applies_to_a_wait_for_a_row(long_writer_timeouts, first, second):
    """The row's owner needs the write lock to commit, so all three threads would be stuck."""
    row = Account.objects.using(second).filter(name="ada")
    row.create(name="ada")
    row_locks = connections[second].replication.client.cluster.leader.locks.manager.rows
    holds = {}
    # Record this before the commit. The watchdog may take the commit's release for a lost lock.
    has_yielded = {}

    def wait_for_the_row() -> None:
        with writing(first), transaction.atomic(second):
            holds[first] = connections[first].replication.transaction.lock.hold
            row.update(balance=row.select_for_update().get().balance + 1)
            has_yielded[first] = holds[first].must_yield

    def write_in_opposite_order() -> None:
        with writing(second):
            holds[second] = connections[second].replication.transaction.lock.hold
            with writing(first):
                has_yielded[second] = holds[second].must_yield

    with ThreadPoolExecutor() as threads, transaction.atomic(second):
        row.update(balance=1)
        yield_lock()
        waiter = threads.submit(elsewhere, wait_for_the_row)
        wait_until(lambda: row_locks.requested_row_count, "the request for the row")
        rival = threads.submit(elsewhere, write_in_opposite_order)
        wait_until(lambda: second in holds and holds["other"].must_yield, "the deadlock to end")
        assert row_locks.requested_row_count, "Only a time limit has ended the deadlock."
    waiter.result()
    rival.result()
    assert has_yielded == {"default": False, "other": True}
    assert row.get().balance == 2
    assert [Account.objects.using(alias).count() for alias in ORDERS[0]] == [2, 2]


def test_owner_of_a_row_keeps_its_write_lock_although_it_is_out_of_order(
    long_writer_timeouts, monkeypatch
):
    """After a payment, a conflict in the second database would leave half an order."""
    row = Account.objects.using("other").filter(name="ada")
    row.create(name="ada")
    replication = connections["other"].replication
    row_locks = replication.client.cluster.leader.locks.manager.rows
    has_been_told = threading.Event()
    ask = WriteLock._ask
    may_deadlock = LockHold.may_deadlock

    def ask_and_record(*arguments):
        state = ask(*arguments)
        if state.holder_waits_for_rows:
            has_been_told.set()
        return state

    # The waiter would usually yield before the owner has even learned about the deadlock.
    monkeypatch.setattr(WriteLock, "_ask", ask_and_record)
    monkeypatch.setattr(
        LockHold,
        "may_deadlock",
        lambda *arguments: has_been_told.is_set() and may_deadlock(*arguments),
    )

    def wait_for_the_row() -> None:
        with writing("default"), transaction.atomic("other"):
            row.select_for_update().get()

    with ThreadPoolExecutor() as threads, transaction.atomic("other"):
        row.update(balance=1)
        yield_lock()
        waiter = threads.submit(elsewhere, wait_for_the_row)
        wait_until(lambda: row_locks.requested_row_count, "the request for the row")
        with writing("other"), writing("default"):
            assert has_been_told.is_set()
            assert holders() == ["default", "other"]
    waiter.result()


@pytest.mark.parametrize("order", ORDERS)
@pytest.mark.parametrize("both_read", [False, True], ids=["one reads", "both read"])
@pytest.mark.usefixtures("without_keep_lock")
def test_no_writer_yields_because_a_query_waits(long_writer_timeouts, order, both_read):
    """On stock SQLite a read never waits for a writer, so there is no deadlock."""
    both_have_one = threading.Barrier(2)

    def work(first: str, second: str, *, reads: bool) -> None:
        with writing(first):
            hold = connections[first].replication.transaction.lock.hold
            both_have_one.wait(60)
            with transaction.atomic(second) if reads else writing(second):
                Account.objects.using(second).count()
            assert connections[first].replication.transaction.lock.hold is hold

    with ThreadPoolExecutor() as threads:
        other = threads.submit(elsewhere, lambda: work(*reversed(order), reads=both_read))
        work(*order, reads=True)
        other.result()
