"""raftdjango's own waits release the write lock, which the awaited process may need."""

from __future__ import annotations

import threading
from contextlib import ExitStack, contextmanager
from unittest import mock

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.core.cache import caches
from django.db import connection, connections, transaction
from django.db.models import F
from django.http import HttpResponse
from django.test import Client
from django.urls import path

from raftdjango.backends.sqlite3.voluntary_yields import VoluntaryYields
from raftdjango.channels import ChannelLayer
from raftdjango.events import watch
from raftdjango.exceptions import CommitUncertain, TransactionConflict
from raftdjango.locks import lock
from raftdjango.testing.faults import inject, uncertain
from raftdjango.transaction import resolve, transaction_mode
from tests.raftdjango.cache.conftest import cache, leave_no_tables
from tests.support.backend.block_support import balance, beside, create, has_lock, names
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account, Tag
from tests.support.waiting import TIMEOUT_S, wait_until

__all__ = ["cache", "leave_no_tables"]

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("cache", "leave_no_tables"),
]
LOCKS = {
    "cache": lambda: caches["default"].lock("report", sleep=0.01),
    "named": lambda: lock("report", using="other"),
}
each_lock = pytest.mark.parametrize("new_lock", LOCKS.values(), ids=LOCKS)


def view(request):
    request.META["action"]()
    return HttpResponse()


urlpatterns = [path("", view)]


@pytest.fixture(autouse=True)
def _site(settings, transactional_db):
    """Keep the watchdog from making any transaction yield."""
    settings.ROOT_URLCONF = __name__
    with mock.patch.dict(connection.settings_dict["OPTIONS"], timeout=600):
        connection.close()
        create("ada")
        create("visitor")
        yield
    connection.close()


def deposit():
    Account.objects.filter(name="ada").update(balance=F("balance") + 1)


def deposit_after_reading():
    Account.objects.filter(name="ada").update(balance=balance() + 1)


@contextmanager
def held_elsewhere(new_lock, last_step):
    """Hold a lock in another thread until this thread has yielded, and then run `last_step`."""
    is_held = threading.Event()
    state = connection.replication.transaction.state

    def hold():
        with new_lock():
            is_held.set()
            wait_until(lambda: state.voluntary_yield, "the waiter to yield")
            last_step()

    with beside(hold):
        assert is_held.wait(TIMEOUT_S)
        yield


@each_lock
def test_waiting_requests_block_no_writer_and_lose_no_update(new_lock, monkeypatch):
    monkeypatch.setitem(connection.settings_dict, "ATOMIC_REQUESTS", value=True)
    waiters = []

    def action():
        balance("visitor")  # Like the query for `request.user`.
        waiters.append(connection.replication.transaction.state)
        with new_lock():
            deposit_after_reading()

    with ExitStack() as requests, new_lock():
        for _ in range(3):
            requests.enter_context(beside(lambda: Client().post("/", action=action)))
        wait_until(lambda: sum(bool(state.voluntary_yield) for state in waiters) == 3, "yields")
        create("unrelated")
        deposit()
    assert balance() == 4


@each_lock
def test_a_free_lock_does_not_yield(new_lock):
    with mock.patch.object(VoluntaryYields, "before_waiting") as yielding, transaction.atomic():
        deposit()
        with new_lock():
            assert has_lock()
    yielding.assert_not_called()


def test_an_attempt_that_does_not_wait_does_not_yield(cache):
    with cache.lock("report"), transaction.atomic():
        deposit()
        assert not cache.lock("report").acquire(blocking=False)
        assert has_lock()


@each_lock
@pytest.mark.parametrize("has_written", [False, True])
def test_the_new_holder_sees_the_previous_holders_write(new_lock, has_written):
    with held_elsewhere(new_lock, deposit), transaction_mode("IMMEDIATE"), transaction.atomic():
        if has_written:
            create("mine")
        with new_lock():
            assert has_lock()
            deposit_after_reading()
    assert balance() == 2
    assert ("mine" in names()) is has_written


@each_lock
def test_the_holder_can_lock_a_row_that_the_waiter_has_changed(new_lock):
    @transaction.atomic
    def lock_and_deposit():
        Account.objects.select_for_update(nowait=True).get(name="ada")
        deposit()

    with held_elsewhere(new_lock, lock_and_deposit), transaction.atomic():
        deposit()
        with new_lock():
            assert balance() == 2


@each_lock
def test_a_conflict_precedes_the_protected_code_and_frees_the_lock(new_lock):
    protected = mock.Mock()

    @transaction.atomic
    def read_too_early():
        balance()
        with new_lock():
            protected()

    with (
        held_elsewhere(new_lock, deposit),
        pytest.raises(TransactionConflict, match=r"Retry the transaction.*only after the wait"),
    ):
        read_too_early()
    protected.assert_not_called()
    assert not caches["default"].lock("report").locked()
    with lock("report", using="other", timeout=0):
        pass


@each_lock
@pytest.mark.usefixtures("without_keep_lock")
def test_a_reader_without_keep_lock_stays_on_its_snapshot(new_lock):
    with held_elsewhere(new_lock, deposit), transaction.atomic():
        assert balance() == 0
        with new_lock():
            assert balance() == 0


@pytest.mark.parametrize("blocks_the_loop", [False, True])
def test_a_coroutine_yields_the_transaction_of_its_calling_thread(cache, blocks_the_loop):
    shared_lock = cache.lock("report", sleep=0.01, thread_local=False)

    async def acquire():
        return shared_lock.acquire() if blocks_the_loop else await acquire_in_thread()

    acquire_in_thread = sync_to_async(shared_lock.acquire)
    with held_elsewhere(LOCKS["cache"], deposit), transaction.atomic():
        balance("visitor")
        assert async_to_sync(acquire)()
        deposit_after_reading()
    shared_lock.release()
    assert balance() == 2


@pytest.mark.parametrize("is_async", [False, True])
def test_a_watcher_of_another_database_yields(is_async):
    watcher = watch(Tag, using="other", timeout=TIMEOUT_S)
    state = connection.replication.transaction.state

    def write():
        wait_until(lambda: state.voluntary_yield, "the watcher to yield")
        deposit()
        return Tag.objects.using("other").create(slug="new")

    with beside(write) as tag, transaction.atomic():
        create("mine")
        change = async_to_sync(watcher.__anext__)() if is_async else next(watcher)
    assert change.pk == tag.result().pk


def test_a_receiver_of_a_channel_yields():
    layer = ChannelLayer()
    channel = async_to_sync(layer.new_channel)()
    state = connection.replication.transaction.state

    def send():
        wait_until(lambda: state.voluntary_yield, "the receiver to yield")
        async_to_sync(layer.send)(channel, {"type": "hello"})

    try:
        with beside(send), transaction.atomic():
            balance()
            assert async_to_sync(layer.receive)(channel) == {"type": "hello"}
    finally:
        async_to_sync(layer.close)()


@pytest.mark.parametrize("has_resolver", [False, True])
def test_resolving_a_commit_yields(has_resolver):
    with inject(uncertain, applied=True), pytest.raises(CommitUncertain) as raised:
        create("uncertain")
    token = raised.value.token
    error = CommitUncertain("", token, resolver=lambda _: elsewhere(lambda: resolve(token)))
    with transaction.atomic():
        deposit()
        assert error.resolve() if has_resolver else resolve(token)
        assert not connections["default"].replication.has_write_lock
    assert balance() == 1
