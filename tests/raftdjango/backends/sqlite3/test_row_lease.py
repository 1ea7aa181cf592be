"""Row locks last as long as their transaction, which never silently continues without them."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from unittest import mock

import pytest
from django.db import connection, connections, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import lock_hold, planner, row_lease, row_requests, write_lock
from raftdjango.exceptions import ClusterUnavailable, TransactionConflict, TransactionTooLarge
from raftdjango.formats.wire.application_pb2 import LockState
from raftdjango.formats.wire.lock_limits import LOCKED_ROWS_MAX, ROW_LOCK_TIMEOUT_S
from raftdjango.node.write_lock import leader
from raftdjango.testing.leader import InProcessLeader
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.block_support import (
    balance,
    beside,
    create,
    give_way,
    keeper,
    kept_open,
    lose_lock,
)
from tests.support.backend.helpers import elsewhere, together
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])
LOST = "has lost its row locks"


@pytest.fixture(scope="module", autouse=True)
def _frequent_heartbeats():
    """The renewal thread outlives a test, and would begin a long wait between two tests."""
    with mock.patch.object(row_lease, "HEARTBEAT_INTERVAL_S", 0.02):
        yield


@pytest.fixture(autouse=True)
def _one_job(settings):
    settings.RAFTDJANGO = {"KEEP_LOCK": True}
    create("ada")


@pytest.fixture
def timeout_s(monkeypatch):
    """Return a function that sets how long this thread's transactions wait for a lock."""
    monkeypatch.setattr(write_lock, "ACQUIRE_TIMEOUT_S", 0)
    lock = connection.replication.transaction.lock
    return lambda seconds: monkeypatch.setattr(lock, "timeout_s", seconds)


def locked(name="ada", using="default", **options):
    return Account.objects.using(using).select_for_update(**options).get(name=name)


def take_job():
    job = Account.objects.select_for_update(skip_locked=True).filter(balance=0).first()
    yield_lock()
    return job


def add_one(account):
    account.balance += 1
    account.save()


@pytest.mark.parametrize("keep_lock", [True, False])
def test_long_job_is_taken_once(settings, monkeypatch, caplog, keep_lock):
    settings.RAFTDJANGO = {"KEEP_LOCK": keep_lock}
    clock = [connection.replication.client.cluster.leader.now() - 2 * ROW_LOCK_TIMEOUT_S]
    monkeypatch.setattr(InProcessLeader, "now", lambda self: clock[0])
    with transaction.atomic():
        job = take_job()
        (requester,) = keeper()._requester_by_token.values()
        for _ in range(4):
            clock[0] += ROW_LOCK_TIMEOUT_S / 2
            wait_until(lambda: requester.rows_renewed_at == clock[0], "a renewal")
        assert elsewhere(transaction.atomic(take_job)) is None
        add_one(job)
    assert (balance(), len(keeper()), caplog.text) == (1, 0, "")


def test_loss_is_logged_and_the_next_query_locks_the_row_again(caplog):
    with transaction.atomic():
        take_job()
        lose_lock()
        wait_until(lambda: LOST in caplog.text, "the warning")
        wait_until(lambda: connection.replication.transaction.lock._lease.is_lost, "the thread")
        locked()
        assert len(keeper().rows) == 1
    assert caplog.text.count(LOST) == 1


def test_renewals_end_with_their_thread():
    connections_of_thread = []

    def abandon():
        transaction.set_autocommit(False)
        take_job()
        connections_of_thread.append(connections["default"])

    thread = threading.Thread(target=abandon)
    thread.start()
    thread.join()
    (abandoned,) = connections_of_thread
    wait_until(lambda: not row_lease.leases_for_thread(thread.ident), "the renewals to end")
    abandoned.inc_thread_sharing()
    abandoned.close()


def test_rows_that_the_raftnode_has_forgotten_are_restored(caplog):
    in_process_leader = connection.replication.client.cluster.leader
    with transaction.atomic():
        job = take_job()
        token = connection.replication.transaction.lock.token
        with in_process_leader._state_changed:
            in_process_leader.locks.forget(token)
        wait_until(lambda: token in in_process_leader.locks, "the next heartbeat")
        assert elsewhere(transaction.atomic(take_job)) is None
        add_one(job)
    assert (balance(), len(keeper()), caplog.text) == (1, 0, "")


def test_unreachable_raftnode_is_logged_when_the_rows_have_expired(caplog, monkeypatch):
    with transaction.atomic():
        take_job()
        with mock.patch.object(
            InProcessLeader, "keep_alive", side_effect=ClusterUnavailable
        ) as keep_alive:
            wait_until(lambda: keep_alive.call_count > 2, "several heartbeats")
            assert not caplog.text
            monkeypatch.setattr(row_lease, "ROW_LOCK_TIMEOUT_S", 0)
            wait_until(lambda: LOST in caplog.text, "the warning")


def test_wait_for_a_row_raises_and_a_longer_timeout_helps(settings, timeout_s):
    settings.RAFTDJANGO = {"COMMIT_TIMEOUT_S": 0.01}
    with kept_open(take_job, add_one) as finish:
        timeout_s(0.3)
        advice = r"could not lock backend.Account.*kept the rows locked.*OPTIONS\['timeout'\]"
        with pytest.raises(ClusterUnavailable, match=advice), transaction.atomic():
            create("bob")
            with suppress(ClusterUnavailable):
                locked()

        def finish_later():
            wait_until(lambda: keeper().rows.requested_row_count, "the waiter")
            settings.RAFTDJANGO = {}
            finish()

        timeout_s(60)
        with beside(finish_later), transaction.atomic():
            add_one(locked())
    assert dict(Account.objects.values_list("name", "balance")) == {"ada": 2}


def add_ten():
    Account.objects.update(balance=F("balance") + 10)


def raw_delete_in_implicit_block():
    with mock.patch.object(planner, "DELETED_ROWS_MIN", 1), transaction.atomic(savepoint=False):
        Account.objects.filter(balance=0)._raw_delete("default")


WRITES = {
    "in a transaction": transaction.atomic(add_ten),
    "autocommit": add_ten,
    "by key": lambda: Account.objects.filter(pk=Account.objects.get(name="ada").pk).update(
        balance=10
    ),
    "delete": lambda: Account.objects.all().delete(),
    "large delete": raw_delete_in_implicit_block,
}


@pytest.mark.parametrize("has_many_rows", [False, True], ids=["few rows", "many rows"])
@pytest.mark.parametrize("name", WRITES)
def test_write_that_cannot_get_a_row_fails_and_the_job_commits(
    monkeypatch, timeout_s, name, has_many_rows
):
    monkeypatch.setattr(leader, "HOLD_BACK_TIMEOUT_S", 0.05)
    with kept_open(take_job, add_one):
        timeout_s(0.3)
        if has_many_rows:  # Only the commit of such a write waits.
            monkeypatch.setattr(write_lock, "LOCKED_ROWS_MAX", 0)
        with pytest.raises(ClusterUnavailable, match=r"Nothing was written.*rows locked"):
            WRITES[name]()
    assert balance() == 1
    timeout_s(60)
    WRITES[name]()


def test_write_of_many_rows_is_not_starved_by_workers(monkeypatch):
    monkeypatch.setattr(write_lock, "LOCKED_ROWS_MAX", 0)
    create("bob")
    with kept_open(take_job) as finish, beside(add_ten):
        wait_until(lambda: keeper().rows.requested_row_count, "the write")
        assert transaction.atomic(take_job)() is None
        finish()
    assert (balance("ada"), balance("bob")) == (10, 10)


def test_rows_beyond_the_limit_are_protected_by_the_write_lock(monkeypatch):
    monkeypatch.setattr(row_requests, "ROWS_PER_TRANSACTION_MAX", 1)
    create("bob")
    with transaction.atomic():
        list(Account.objects.select_for_update())
        yield_lock()
        assert keeper().holder == connection.replication.transaction.lock.token
    with transaction.atomic():
        locked()
        yield_lock()
        assert keeper().holder is None


def test_rows_that_nothing_can_protect_are_an_error(monkeypatch):
    monkeypatch.setattr(row_requests, "ROWS_PER_TRANSACTION_MAX", 1)
    create("bob")
    too_many = pytest.raises(TransactionTooLarge, match="smaller transactions")
    with too_many, transaction_mode("DEFERRED"), transaction.atomic():
        list(Account.objects.select_for_update(skip_locked=True))
    too_many = pytest.raises(TransactionTooLarge, match="smaller transactions")
    with kept_open(lambda: (locked("bob"), yield_lock())), too_many, transaction.atomic():
        list(Account.objects.select_for_update().order_by("name"))
    for name in ("ada", "bob"):
        transaction.atomic(locked)(name)


@pytest.mark.parametrize(
    "lock_rows",
    [lambda: locked(skip_locked=True), lambda: locked(nowait=True), locked],
    ids=["skip_locked", "nowait", "plain"],
)
def test_outage_raises_instead_of_continuing_unlocked(lock_rows):
    client = connection.replication.client
    lock = client.lock

    def grant_no_rows(request, *, timeout_s):
        return (
            LockState(reason="No leader.") if request.rows else lock(request, timeout_s=timeout_s)
        )

    with mock.patch.object(client, "lock", grant_no_rows):
        with pytest.raises(ClusterUnavailable, match="No leader"), transaction.atomic():
            lock_rows()
        with pytest.raises(ClusterUnavailable, match="No leader"), transaction.atomic():
            Account.objects.update(balance=1)
            yield_lock()


@pytest.mark.parametrize("other_database", ["default", "other"])
def test_deadlock_fails_one_transaction_before_it_gets_the_row(
    settings, monkeypatch, other_database
):
    settings.RAFTDJANGO = {}
    if other_database == "other":
        monkeypatch.setattr(leader.LockManager, "_have_rows_expired", lambda *_: False)
        monkeypatch.setattr(leader, "ROW_LOCK_TIMEOUT_S", 0.1)
    Account.objects.using(other_database).create(name="bob")
    rows = [("ada", "default"), ("bob", other_database)]
    both_have_one = threading.Barrier(2)
    has_both = []

    @transaction_mode("DEFERRED", timeout=0.05)
    def lock_both(number):
        with transaction.atomic(), transaction.atomic(other_database):
            locked(*rows[number], nowait=True)
            both_have_one.wait(60)
            locked(*rows[1 - number])
            has_both.append(number)

    with pytest.raises(TransactionConflict, match=r"deadlock.*same order"):
        together(lock_both, 2)
    assert has_both == [0] or (has_both == [1] and other_database == "default")


def test_waiter_for_a_row_eventually_yields_the_database_that_the_holder_needs(monkeypatch):
    monkeypatch.setattr(lock_hold, "ROW_LOCK_TIMEOUT_S", 0.1)
    Account.objects.using("other").create(name="stock")
    row_locks = connections["other"].replication.client.cluster.leader.locks.manager.rows

    @transaction_mode("IMMEDIATE", timeout=600)
    def wait_for_the_row():
        with transaction.atomic():
            create("waiter")
            with transaction.atomic("other"):
                locked("stock", "other")

    with ThreadPoolExecutor() as threads, transaction.atomic("other"):
        locked("stock", "other")
        connections["other"].replication.transaction.yield_lock()
        waiter = threads.submit(elsewhere, wait_for_the_row)
        wait_until(lambda: row_locks.requested_row_count, "the request for the row")
        create("holder")
        assert row_locks.requested_row_count, "Only a timeout has ended the deadlock."
    waiter.result()
    assert Account.objects.count() == 3


def test_more_rows_than_fit_into_one_request_are_locked(monkeypatch):
    Account.objects.bulk_create(Account(name=str(number)) for number in range(LOCKED_ROWS_MAX))
    with transaction.atomic():
        list(Account.objects.select_for_update().values_list("pk"))
        give_way()
        assert len(keeper().rows) == LOCKED_ROWS_MAX + 1
    monkeypatch.setattr(row_requests, "LOCK_BYTES_MAX", 100)
    monkeypatch.setattr("raftdjango.node.write_lock.node.LOCK_BYTES_MAX", 100)
    with transaction.atomic():
        list(Account.objects.select_for_update()[:200])
        assert len(keeper().rows) == 200
