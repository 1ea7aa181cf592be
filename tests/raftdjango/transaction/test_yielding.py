"""`yield_lock()` lets others write, and raises any avoidable conflict before it returns."""

from __future__ import annotations

import threading
from contextlib import ExitStack
from unittest import mock

import pytest
from django.db import connection, connections, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import history, row_requests, voluntary_yields, watchdog
from raftdjango.backends.sqlite3.write_lock import ACQUIRE_TIMEOUT_S, WriteLock
from raftdjango.exceptions import TransactionConflict
from raftdjango.formats.wire.application_pb2 import LockEvent
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.block_support import (
    balance,
    beside,
    create,
    give_way,
    has_lock,
    keeper,
    kept_open,
    lose_lock,
    names,
)
from tests.support.backend.helpers import elsewhere, raw, together
from tests.support.backend.models import Account, Booking
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True, databases="__all__")]


@pytest.fixture(autouse=True)
def _ada(settings):
    settings.RAFTDJANGO = {}
    create("ada")


def deposit(name="ada"):
    return Account.objects.filter(name=name).update(balance=F("balance") + 1)


def lock_account(name="ada", **options):
    return Account.objects.select_for_update(**options).get(name=name)


def unlocked_names():
    @transaction.atomic
    def query():
        return [account.name for account in Account.objects.select_for_update(skip_locked=True)]

    return elsewhere(query)


@pytest.mark.parametrize("mode", ["IMMEDIATE", "DEFERRED"])
def test_others_write_meanwhile_and_get_other_keys(mode):
    def open_account(name):
        return Booking.objects.create(account=create(name))

    with transaction_mode(mode, timeout=600), transaction.atomic():
        mine = open_account("mine")
        yield_lock()
        assert elsewhere(names) == ["ada"]
        theirs = elsewhere(lambda: open_account("theirs"))
    stored = dict(Booking.objects.values_list("pk", "account__name"))
    assert stored == {mine.pk: "mine", theirs.pk: "theirs"}


def test_late_commit_without_the_lock_never_shares_a_key():
    propose = connection.replication.transaction.committer.propose
    yielder = ExitStack()

    def create_and_yield():
        create("yielder")
        yield_lock()

    def propose_late(write_set):
        lose_lock()
        yielder.enter_context(kept_open(create_and_yield))
        return propose(write_set)

    with mock.patch.object(propose.__self__, "propose", propose_late), transaction.atomic():
        create("late")
    with pytest.raises(TransactionConflict):
        yielder.close()
    assert names() == ["ada", "late"]


def test_key_is_not_reused_after_a_rollback():
    with transaction.atomic():
        key = create("declined").pk
        yield_lock()
        transaction.set_rollback(True)
    assert create("next").pk > key


@pytest.mark.parametrize("was_forced_to_yield", [False, True])
def test_updated_deleted_and_selected_rows_stay_locked(was_forced_to_yield):
    for name in ("deleted", "selected", "rolled back"):
        create(name)
    with transaction.atomic():
        deposit()
        raw("DELETE FROM backend_account WHERE name = 'deleted'")
        lock_account("selected")
        with transaction.atomic():
            deposit("rolled back")
            transaction.set_rollback(True)
        if was_forced_to_yield:
            give_way()
        yield_lock()
        assert not has_lock()
        assert unlocked_names() == ["rolled back"]
    assert len(keeper().rows) == 0


def test_writer_of_an_updated_row_waits_for_the_commit():
    def deposit_and_yield():
        deposit()
        assert balance() == 1
        yield_lock()

    with kept_open(deposit_and_yield) as commit, beside(transaction.atomic(deposit)):
        wait_until(lambda: keeper().rows.requested_row_count, "the second writer")
        commit()
    assert balance() == 2


def test_savepoint_can_be_rolled_back_after_a_yield():
    with transaction.atomic():
        create("kept")
        with transaction.atomic():
            create("undone")
            yield_lock()
            elsewhere(lambda: create("theirs"))
            transaction.set_rollback(True)
    assert names() == ["ada", "kept", "theirs"]


def test_reader_stays_on_its_snapshot():
    with transaction.atomic():
        assert balance() == 0
        yield_lock()
        elsewhere(deposit)
        assert balance() == 0
        assert not has_lock()


def test_plain_read_conflicts_with_advice_about_row_locks():
    with mock.patch.object(connection.replication.client, "queue_lock_event") as report:
        advice = r"called yield_lock\(\).*select_for_update"
        with pytest.raises(TransactionConflict, match=advice), transaction.atomic():
            balance()
            yield_lock()
            elsewhere(deposit)
            deposit()
    assert [call.args[0].event for call in report.mock_calls] == [LockEvent.CONFLICT_YIELDED]
    assert balance() == 1


@pytest.mark.parametrize(
    ("mine", "theirs"),
    [(lambda: create("mine"), lambda: create("theirs")), (lock_account, deposit)],
    ids=["key", "row"],
)
@pytest.mark.parametrize("is_noticed", [False, True])
def test_conflict_after_a_lost_lock_precedes_the_side_effect(mine, theirs, is_noticed):
    with pytest.raises(TransactionConflict), transaction.atomic():
        mine()
        lose_lock()
        if is_noticed:
            wait_until(lambda: not has_lock(), "the watchdog")
        elsewhere(theirs)
        yield_lock()
        pytest.fail("The side effect was reached.")


def test_row_that_was_locked_after_the_write_is_not_treated_as_locked(settings):
    with ExitStack() as other, pytest.raises(TransactionConflict, match="could not lock"):
        with transaction.atomic():
            deposit()
            settings.RAFTDJANGO = {"KEEP_LOCK": False}
            other.enter_context(kept_open(lambda: lock_account(nowait=True)))
            settings.RAFTDJANGO = {"COMMIT_TIMEOUT_S": 0.05}
            with mock.patch.object(voluntary_yields, "ATTEMPTS_MAX", 1):
                yield_lock()
            pytest.fail("The side effect was reached.")


def test_buyer_waits_for_the_row_for_longer_than_a_commit_would():
    @transaction.atomic
    def buy():
        deposit()
        balance()
        yield_lock()

    request_rows = WriteLock._request_rows
    with mock.patch.object(WriteLock, "_request_rows", autospec=True) as spy:
        spy.side_effect = request_rows
        holder = kept_open(lambda: (lock_account(), yield_lock()), lambda account: deposit())
        with holder as commit, beside(buy):
            wait_until(lambda: keeper().rows.requested_row_count, "the buyer")
            assert spy.call_args.args[-1] == ACQUIRE_TIMEOUT_S
            commit()
    assert balance() == 2


def test_short_idle_limit_does_not_wait_for_the_periodic_check():
    try:
        with mock.patch.object(watchdog, "CHECK_INTERVAL_S", 3600):
            with transaction_mode("DEFERRED", timeout=0.001), transaction.atomic():
                create("mine")
                elsewhere(lambda: create("theirs"))
    finally:
        for thread in list(watchdog._thread_by_alias.values()):
            thread.wake()
    assert names() == ["ada", "mine", "theirs"]


def test_deadlock_fails_one_transaction_before_its_side_effect():
    create("bob")
    barrier = threading.Barrier(2)
    side_effects = []

    @transaction.atomic
    def transfer(number):
        first, second = [("ada", "bob"), ("bob", "ada")][number]
        lock_account(first, nowait=True)
        give_way()
        barrier.wait(60)
        lock_account(second)
        yield_lock()
        side_effects.append(number)
        deposit(first)
        deposit(second)

    with pytest.raises(TransactionConflict, match="same order"):
        together(transfer, 2)
    assert len(side_effects) == balance("ada") == balance("bob") == 1


def test_lock_is_kept_if_the_keys_cannot_be_leased():
    client = connection.replication.client
    with mock.patch.object(client, "propose_leases", return_value={}), transaction.atomic():
        key = create("mine").pk
        yield_lock()
        assert has_lock()
    assert Account.objects.get(name="mine").pk == key


def test_lock_is_kept_if_the_transaction_cannot_be_replayed(monkeypatch):
    monkeypatch.setattr(history, "STEPS_MAX", 1)
    with transaction.atomic():
        deposit()
        deposit()
        yield_lock()
        assert has_lock()
    assert balance() == 2


def test_transaction_with_too_many_rows_keeps_the_write_lock(monkeypatch):
    monkeypatch.setattr(row_requests, "ROWS_PER_TRANSACTION_MAX", 0)
    with transaction.atomic():
        deposit()
        yield_lock()
        assert has_lock()
    assert balance() == 1


def test_second_call_does_not_acquire_the_lock_again():
    with transaction.atomic():
        deposit()
        yield_lock()
        grant_count = keeper().granted_count
        yield_lock()
        assert keeper().granted_count == grant_count


@pytest.mark.parametrize("using", [None, "default", "other"])
def test_using_selects_the_databases(using):
    with transaction.atomic(), transaction.atomic("other"):
        deposit()
        Account.objects.using("other").create(name="bob")
        yield_lock(using)
        for alias in ("default", "other"):
            assert connections[alias].replication.has_write_lock == (using not in (None, alias))
    assert Account.objects.using("other").count() == balance() == 1


def test_waiter_for_a_row_yields_the_database_that_the_holder_of_the_row_needs():
    stock = Account.objects.using("other")
    stock.create(name="stock")
    row_locks = connections["other"].replication.client.cluster.leader.locks.manager.rows

    def buy(number):
        with transaction.atomic(), transaction.atomic("other"):
            create(f"order {number}")
            item = stock.select_for_update().get()
            yield_lock()
            wait_until(lambda: item.balance or row_locks.requested_row_count, "the second buyer")
            create(f"receipt {number}")
            stock.update(balance=item.balance + 1)

    together(buy, 2)
    assert stock.get().balance == 2


def test_call_outside_a_transaction_opens_no_connection():
    yield_lock()
    connection.close()
    yield_lock()
    assert connection.connection is None


def test_unknown_alias_is_rejected():
    with pytest.raises(ValueError, match="'missing' is not defined"):
        yield_lock("missing")


@pytest.mark.django_db
def test_writes_in_a_test_case_survive():
    with transaction.atomic():
        deposit()
        yield_lock()
    assert balance() == 1
