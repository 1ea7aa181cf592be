"""Tests that only one thread of a process asks for the write lock, and that the others sleep."""

import threading
import time
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from django.db import connection, transaction

from raftdjango.backends.sqlite3 import lock_queue, write_lock
from raftdjango.backends.sqlite3.lock_queue import REQUESTERS_MAX, LockQueue, sleeper_count
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.locks import HeldLock
from raftdjango.node.write_lock.drain import Drain
from raftdjango.transaction import yield_lock
from tests.support.backend.block_support import beside, create, keeper, kept_open, names
from tests.support.backend.models import Account
from tests.support.backend.yielding import slow_to_yield
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")


@pytest.fixture(autouse=True)
def patient_holders(monkeypatch):
    monkeypatch.setattr(lock_queue, "LONG_SLEEP_S", 900)
    monkeypatch.setattr(write_lock, "_unreachable_aliases", set())
    monkeypatch.setattr(write_lock, "_absent_aliases", set())
    with slow_to_yield():
        yield


def write(name):
    with transaction.atomic():
        create(name)


@contextmanager
def full_queues():
    """Occupy the front of the default database's queues with threads that never finish."""
    with ExitStack() as stack:
        for soon in [False, True] * REQUESTERS_MAX:
            queue = lock_queue.queue_for("default", gives_up_soon=soon)
            stack.enter_context(queue.turn(time.monotonic() + 900))
        yield


@contextmanager
def sleeping_forbidden():
    with full_queues(), mock.patch.object(lock_queue._Waiter, "sleep", side_effect=AssertionError):
        yield


@pytest.mark.parametrize(("long_sleep_s", "requesters"), [(900, 1), (0, 4)])
def test_the_leader_sees_only_a_few_of_many_waiters(monkeypatch, long_sleep_s, requesters):
    monkeypatch.setattr(lock_queue, "LONG_SLEEP_S", long_sleep_s)
    with ExitStack() as threads, kept_open(lambda: create("holder")):
        for number in range(20):
            threads.enter_context(beside(lambda number=number: write(f"buyer {number}")))
        wait_until(lambda: sleeper_count("default") == 20 - requesters, "the sleepers")
        wait_until(lambda: len(keeper()) == 1 + requesters, "the requests")
    assert len(names()) == 21


def test_sleepers_wake_in_the_order_of_their_arrival():
    with ExitStack() as threads, kept_open(lambda: create("a")):
        for sleepers, name in enumerate("bcdef"):
            threads.enter_context(beside(lambda name=name: write(name)))
            wait_until(lambda: len(keeper()) == 2, "the first request")
            wait_until(lambda count=sleepers: sleeper_count("default") == count, "the sleeper")
    assert [account.name for account in Account.objects.order_by("pk")] == list("abcdef")


def test_a_transaction_that_resumes_skips_the_queue_but_the_next_one_does_not():
    with transaction.atomic():
        create("ada")
        yield_lock()
        with sleeping_forbidden():
            create("bob")
    with sleeping_forbidden(), pytest.raises(AssertionError):
        write("cy")
    assert names() == ["ada", "bob"]


@pytest.mark.parametrize("alias", ["default", "other"])
def test_a_thread_with_row_locks_skips_the_queue(alias):
    accounts = Account.objects.using(alias)
    accounts.create(name="job")
    with transaction.atomic(alias):
        assert accounts.select_for_update(skip_locked=True).first()
        with sleeping_forbidden():
            write("ada")
    assert "ada" in names()


def test_a_thread_with_another_write_lock_skips_the_queue():
    with transaction.atomic("other"):
        Account.objects.using("other").create(name="bob")
        with sleeping_forbidden():
            write("ada")
    assert names() == ["ada"]


def test_the_renewal_of_a_lease_skips_the_queue_and_is_served_in_a_drain():
    drain = Drain()
    drain.begin()
    held = HeldLock("report", using="default", lease_s=900)
    client = connection.replication.client
    with mock.patch.object(client, "lock", wraps=client.lock) as lock:
        held.join()
        assert drain.rejects(lock.call_args.args[0], now=0)
        with sleeping_forbidden():
            held.renew()
        assert not drain.rejects(lock.call_args.args[0], now=0)


def test_a_sleeper_times_out_with_an_error_that_names_the_holder(monkeypatch):
    connection.ensure_connection()
    with kept_open(lambda: create("holder")), full_queues():
        monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0.01)
        monkeypatch.setattr(connection.replication.transaction.lock, "timeout_s", 0)
        with pytest.raises(ClusterUnavailable, match="has held the write lock"):
            write("late")


@pytest.mark.parametrize(
    "response", [LockState(reason="It is down."), ClusterUnavailable("It is down.")]
)
def test_sleepers_share_an_outage_instead_of_timing_out_in_turn(response):
    has_timed_out = threading.Event()

    def lock(*args, **kwargs):
        assert has_timed_out.wait(TIMEOUT_S)
        if isinstance(response, Exception):
            raise response
        return response

    def fail():
        with pytest.raises(ClusterUnavailable, match="It is down"):
            write("ada")

    clock = mock.Mock(monotonic=lambda: time.monotonic() + 11 * has_timed_out.is_set())
    with (
        mock.patch.object(write_lock, "time", clock),
        mock.patch.object(type(connection.replication.client), "lock", side_effect=lock) as asked,
        ExitStack() as threads,
    ):
        for _ in range(10):
            threads.enter_context(beside(fail))
        wait_until(lambda: sleeper_count("default") == 10 - REQUESTERS_MAX, "the sleepers")
        wait_until(lambda: len(asked.mock_calls) == REQUESTERS_MAX, "the requests")
        has_timed_out.set()
    assert len(asked.mock_calls) == REQUESTERS_MAX
    write("after the outage")


def test_a_thread_that_never_left_the_queue_is_removed_after_its_deadline():
    queue = LockQueue()
    with ExitStack() as stack:
        for _ in range(REQUESTERS_MAX + 1):
            stack.enter_context(queue.turn(time.monotonic() - 1))
        assert queue.sleeper_count == 0
