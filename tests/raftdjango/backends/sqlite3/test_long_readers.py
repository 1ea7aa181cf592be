"""Long readers let SQLite's log be emptied on request, and their results do not change."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from random import Random
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import OperationalError, connection, transaction

from raftdjango.backends.node_client import callers
from raftdjango.backends.sqlite3 import iterator as iterator_module
from raftdjango.backends.sqlite3 import long_readers
from raftdjango.exceptions import TransactionConflict
from raftdjango.formats.data_dir.drain_request import request_drain, withdraw_drain_request
from raftdjango.transaction import transaction_mode, yield_lock
from tests.support.backend.block_support import balance, beside, create, give_way
from tests.support.backend.helpers import elsewhere
from tests.support.backend.models import Account
from tests.support.waiting import wait_until

pytestmark = pytest.mark.django_db(transaction=True)


@pytest.fixture(autouse=True)
def group_dir(tmp_path, monkeypatch):
    monkeypatch.setattr(long_readers, "_group_dir", lambda alias: tmp_path)
    monkeypatch.setattr(long_readers, "_slow_read_by_caller", {})
    create("ada")
    create("bob")
    return tmp_path


def set_balance(name: str, value: int) -> None:
    elsewhere(lambda: Account.objects.filter(name=name).update(balance=value))


def has_old_snapshot() -> bool:
    """Ask SQLite whether any connection's snapshot is older than the last commit."""
    with closing(sqlite3.connect(connection.settings_dict["NAME"])) as other:
        [(is_busy, frames, copied_frames)] = other.execute("PRAGMA wal_checkpoint(PASSIVE)")
    return bool(is_busy) or copied_frames < frames


def drain(group_dir) -> None:
    assert has_old_snapshot()
    request_drain(group_dir)
    wait_until(lambda: not has_old_snapshot(), "the snapshot to end")
    withdraw_drain_request(group_dir)


def await_polls(group_dir) -> None:
    """Request a drain, and wait until the background thread has asked every reader."""

    class Witness:
        polls = 0

        def release_snapshot(self) -> None:
            self.polls += 1

    witness = Witness()
    request_drain(group_dir)
    long_readers.watch(witness, "default")
    wait_until(lambda: witness.polls > 3, "a few polls")
    withdraw_drain_request(group_dir)


# -- Iterators ------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(4))
def test_an_iterator_returns_the_rows_of_its_snapshot(group_dir, seed):
    random = Random(seed)
    Account.objects.bulk_create(Account(name=f"n{n}") for n in range(random.randint(60, 300)))
    accounts = Account.objects.order_by("pk").values_list("name", "balance")
    expected = list(accounts)
    iterator = accounts.iterator(chunk_size=random.randint(1, 20))
    rows = [next(iterator) for _ in range(random.randint(1, 20))]
    elsewhere(lambda: Account.objects.update(balance=1))
    drain(group_dir)
    elsewhere(lambda: Account.objects.all().delete())
    assert [*rows, *iterator] == expected


def test_an_iterator_releases_its_snapshot_if_its_loop_keeps_saving(monkeypatch):
    monkeypatch.setattr(iterator_module, "OWN_COMMITS_MAX", 5)
    Account.objects.bulk_create(Account(name=f"n{n}") for n in range(30))
    expected = list(Account.objects.order_by("pk").values_list("name", "balance"))
    rows = []
    for account in Account.objects.order_by("pk").iterator(chunk_size=3):
        rows.append((account.name, account.balance))
        if len(rows) == 6:
            assert has_old_snapshot()
        elif len(rows) == 7:
            wait_until(lambda: not has_old_snapshot(), "the snapshot to end")
        Account.objects.update(balance=len(rows))
    assert rows == expected


def test_iterators_leave_half_of_the_free_space(group_dir, monkeypatch):
    Account.objects.bulk_create(Account(name=f"{n:20}") for n in range(300))
    expected = list(Account.objects.order_by("pk").values_list("name"))
    iterators = [Account.objects.order_by("pk").values_list("name").iterator(10) for _ in range(3)]
    rows = [[next(each)] for each in iterators]
    set_balance("bob", 1)
    free_before = 20_000

    def disk_usage(path):
        return SimpleNamespace(free=free_before - sum(iterator_module._spills.values()))

    monkeypatch.setattr(iterator_module, "shutil", SimpleNamespace(disk_usage=disk_usage))
    await_polls(group_dir)
    assert 0.45 < disk_usage(None).free / free_before < 0.5
    assert [[*first, *rest] for first, rest in zip(rows, iterators, strict=True)] == [expected] * 3


def test_an_iterator_raises_its_error_after_the_earlier_rows(group_dir):
    Account.objects.bulk_create(Account(name=f"n{n}") for n in range(50))
    Account.objects.create(name="last", balance=-(2**63))
    accounts = Account.objects.order_by("pk").extra(select={"size": "abs(balance)"})

    def read(pause) -> list[str]:
        iterator = accounts.iterator(chunk_size=10)
        names = [next(iterator).name]
        pause()
        with pytest.raises(OperationalError, match="integer overflow"):
            names.extend(account.name for account in iterator)
        return names

    assert read(lambda: (set_balance("bob", 1), drain(group_dir))) == read(lambda: None)


# -- Transactions ---------------------------------------------------------------------------------


@pytest.mark.parametrize("locks_row", [False, True])
def test_a_job_continues_after_its_snapshot_was_released(group_dir, locks_row):
    accounts = Account.objects.select_for_update(skip_locked=True) if locks_row else Account.objects
    with transaction.atomic():
        account = accounts.get(name="ada")
        yield_lock()
        set_balance("bob", 5)
        drain(group_dir)
        assert balance("ada") == 0
        account.balance += 1
        account.save()
    assert (balance("ada"), balance("bob")) == (1, 5)


def test_a_changed_read_conflicts_and_the_advice_works(group_dir):
    advice = 'transaction_mode."DEFERRED"'
    with pytest.raises(TransactionConflict, match=advice), transaction.atomic():
        assert balance("ada") == 0
        yield_lock()
        set_balance("ada", 5)
        drain(group_dir)
        balance("ada")

    with transaction_mode("DEFERRED"), transaction.atomic():
        assert balance("ada") == 5
        set_balance("ada", 6)
        await_polls(group_dir)
        assert balance("ada") == 5


def test_a_write_that_conflicts_is_not_blamed_on_the_drain(group_dir):
    with pytest.raises(TransactionConflict) as raised, transaction.atomic():
        assert balance("ada") == 0
        yield_lock()
        set_balance("ada", 5)
        drain(group_dir)
        Account.objects.filter(name="ada").update(balance=1)
    assert "-wal" not in str(raised.value)


def test_a_transaction_that_yields_involuntarily_keeps_its_snapshot(group_dir):
    with transaction.atomic():
        Account.objects.select_for_update().get(name="bob")
        assert balance("ada") == 0
        give_way()
        set_balance("ada", 5)
        await_polls(group_dir)
        assert balance("ada") == 0


# -- Slow readers ---------------------------------------------------------------------------------


@contextmanager
def called(name):
    token = callers.current_caller.set(name)
    try:
        yield
    finally:
        callers.current_caller.reset(token)


def read_as(name) -> int:
    with called(name), transaction_mode("DEFERRED"), transaction.atomic():
        return balance("ada")


def test_only_a_slow_reader_waits_for_the_drain(group_dir, monkeypatch):
    monkeypatch.setattr(long_readers, "HOLD_MARGIN_S", 600)
    with monkeypatch.context() as patch:
        patch.setattr(long_readers, "SLOW_READER_S", 0)
        read_as("task report")
    request_drain(group_dir)
    with beside(lambda: read_as("task report")) as report:
        assert read_as("task mail") == 0
        set_balance("ada", 1)
        assert not report.done()
        withdraw_drain_request(group_dir)
    assert report.result() == 1


def test_a_slow_reader_does_not_wait_forever(group_dir, monkeypatch):
    monkeypatch.setattr(long_readers, "HOLD_MARGIN_S", 0.1)
    monkeypatch.setattr(long_readers, "SLOW_READER_S", 0)
    read_as("task report")
    request_drain(group_dir)
    assert read_as("task report") == 0


def test_a_view_waits_only_while_all_its_requests_are_slow(group_dir, monkeypatch, rf):
    monkeypatch.setattr(long_readers, "HOLD_MARGIN_S", 600)
    request = rf.get("/")

    def has_to_wait_after(*kinds: str) -> bool:
        for kind in kinds:
            monkeypatch.setattr(long_readers, "SLOW_READER_S", 0 if kind == "slow" else 600)
            read_as(request)
        request_drain(group_dir)
        with called(request), mock.patch.object(long_readers.time, "sleep") as sleep:
            sleep.side_effect = lambda seconds: withdraw_drain_request(group_dir)
            long_readers.wait_for_drain("default")
        withdraw_drain_request(group_dir)
        return sleep.called

    assert not has_to_wait_after("slow")
    assert has_to_wait_after("slow")
    assert not has_to_wait_after("quick")
    assert not has_to_wait_after("slow", "quick", "slow")
