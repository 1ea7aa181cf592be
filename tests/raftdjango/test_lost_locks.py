"""The block of a named lock commits nothing after the lock has been lost."""

import contextvars
from contextlib import contextmanager, nullcontext

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import caches
from django.core.files.base import ContentFile
from django.core.management import call_command
from django.db import connections, transaction
from django.db.models import F

from raftdjango.backends.sqlite3 import large_inserts
from raftdjango.exceptions import ClusterUnavailable, LockLost, TransactionConflict
from raftdjango.formats.system_tables.cache import CACHE_TABLES
from raftdjango.locks import HeldLock, lock
from raftdjango.models import LockPlace
from raftdjango.ops.cron.jobs import Job
from raftdjango.storage import ReplicatedStorage
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE, UNUSED_TABLE
from raftdjango.testing.faults import conflict, inject, unavailable
from raftdjango.transaction import atomic_retry, transaction_mode
from tests.support.backend.block_support import overtaken
from tests.support.backend.helpers import elsewhere, entries, kinds
from tests.support.backend.models import Account, Reading
from tests.support.flushing import drop_tables

pytestmark = pytest.mark.django_db(transaction=True, databases="__all__")


def take_away(name="payout"):
    """Delete a lock's slots, as a waiter does when their leases have expired."""
    elsewhere(lambda: contextvars.Context().run(LockPlace.objects.filter(lock=name).delete))


@contextmanager
def lost_lock():
    """Run the block with a lost lock, and expect one of its statements to fail."""
    with pytest.raises(LockLost, match="'payout' was lost"), lock("payout"):
        take_away()
        yield


def in_transaction(alias):
    with transaction.atomic(alias):
        Account.objects.using(alias).create(name="new")


WRITES = {
    "transaction": in_transaction,
    "insert": lambda alias: Account.objects.using(alias).create(name="new"),
    "save": lambda alias: Account(pk=1, name="ada", balance=5).save(using=alias),
    "update": lambda alias: Account.objects.using(alias).update(balance=F("balance") + 1),
    "delete": lambda alias: Account.objects.using(alias).all().delete(),
    "bulk_create": lambda alias: Reading.objects.using(alias).bulk_create(
        [Reading(number=number) for number in range(9)]
    ),
    "sql": lambda alias: (
        connections[alias]
        .cursor()
        .execute(f"UPDATE {Account._meta.db_table} SET balance = abs(random() % 9) + 1")
    ),
}


def contents(alias):
    return list(Account.objects.using(alias).values_list()), Reading.objects.using(alias).count()


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(large_inserts, "CHUNK_ROWS", 2)


@pytest.mark.parametrize("alias", ["default", "other", "plain"])
def test_every_kind_of_write_needs_the_lock(alias):
    for name, write in WRITES.items():
        Account.objects.using(alias).all().delete()
        Account.objects.using(alias).create(pk=1, name="ada")
        before = contents(alias)
        with lost_lock():
            write(alias)
        assert contents(alias) == before, name
        with lock("payout"):
            write(alias)
        assert contents(alias) != before, name


def test_the_check_is_atomic_with_a_commit_to_the_locks_database():
    Account.objects.create(pk=1, name="ada")
    before = contents("default")
    for name, write in WRITES.items():
        with pytest.raises(LockLost, match="was lost"), lock("payout"), overtaken(take_away):
            write("default")
        assert contents("default") == before, name


def test_an_update_stays_a_blind_write_while_other_locks_change():
    Account.objects.create(name="ada")
    other_lock = HeldLock("other", using="default", lease_s=900)
    with lock("payout"), entries() as write_sets, overtaken(other_lock.join):
        assert WRITES["update"]("default") == 1
    assert kinds(write_sets[-1]) == ["ChangeWhere"]
    assert Account.objects.get().balance == 1


def test_an_old_snapshot_of_the_locks_database_does_not_hide_the_loss():
    with pytest.raises(LockLost, match="was lost"), lock("payout"):
        with transaction_mode("DEFERRED", "default"), transaction.atomic():
            assert LockPlace.objects.exists()
            take_away()
            in_transaction("other")
    assert not Account.objects.using("other").exists()


def test_a_transaction_that_has_written_can_commit_to_another_database():
    with lock("payout"), transaction.atomic():
        Account.objects.create(name="ada")
        in_transaction("other")
    assert Account.objects.exists()
    assert Account.objects.using("other").exists()


@pytest.mark.parametrize("lost", ["outer", "inner"])
def test_nested_locks_are_all_checked_and_all_released(lost):
    with pytest.raises(LockLost, match=f"'{lost}' was lost"), lock("outer"), lock("inner"):
        take_away(lost)
        in_transaction("default")
    assert not Account.objects.exists()
    assert not LockPlace.objects.exists()


def test_async_code_and_callbacks_belong_to_the_block():
    async def create():
        await Account.objects.acreate(name="async")

    with lost_lock():
        async_to_sync(create)()
    with lost_lock(), transaction.atomic():
        transaction.on_commit(lambda: Account.objects.create(name="callback"))
    assert not Account.objects.exists()


def test_a_thread_with_the_blocks_context_is_checked_until_the_block_ends():
    def write():
        try:
            context.run(in_transaction, "plain")
        finally:
            connections["plain"]._close()  # `close()` leaves an in-memory database open.

    with lost_lock():
        context = contextvars.copy_context()
        elsewhere(write)
    elsewhere(write)
    assert Account.objects.using("plain").count() == 1


def test_the_cache_stores_nothing_but_can_be_cleaned_up(settings, request):
    request.addfinalizer(lambda: drop_tables(*CACHE_TABLES, using="other"))
    backend = "raftdjango.cache.ReplicatedCache"
    settings.CACHES = {"default": {"BACKEND": backend, "LOCATION": "other"}}
    cache = caches["default"]
    cache.set("total", 1)
    with pytest.raises(LockLost, match="was lost"), lock("payout"), cache.lock("inner"):
        take_away()
        cache.delete("total")
        cache.set("total", 2)
    assert cache.get("total") is None
    assert not cache.lock("inner").locked()


def test_an_upload_is_not_saved(request):
    request.addfinalizer(lambda: drop_tables(FILE_TABLE, CHUNK_TABLE, UNUSED_TABLE, using="other"))
    storage = ReplicatedStorage(database="other")
    storage.save("first.txt", ContentFile(b"first"))
    with lost_lock():
        storage.save("late.txt", ContentFile(b"late"))
    assert storage.listdir("") == ([], ["first.txt"])


def test_a_slot_that_reuses_the_primary_key_after_a_restore_is_not_ours():
    with pytest.raises(LockLost, match="was lost"), lock("payout") as held:
        LockPlace.objects.update(token=F("token") + 1)
        held.renew()
    assert LockPlace.objects.exists()


def test_leaving_the_block_reports_the_loss_and_keeps_its_commits():
    with pytest.raises(LockLost, match="do not simply repeat it"), lock("payout"):
        in_transaction("default")
        take_away()
    assert Account.objects.exists()


@pytest.mark.parametrize("is_expired", [False, True])
def test_a_failed_release_is_an_error_only_after_the_lease(is_expired):
    outage = inject(unavailable, times=None)
    try:
        with pytest.raises(LockLost) if is_expired else nullcontext():
            with lock("payout", lease=900) as held:
                held.lease_s = 0 if is_expired else 900
                outage.__enter__()
    finally:
        outage.__exit__(None, None, None)


@pytest.mark.parametrize("has_committed", [False, True])
def test_an_error_invites_a_retry_only_if_the_block_has_committed_nothing(has_committed):
    with pytest.raises(TransactionConflict) as caught, lock("payout"):
        if has_committed:
            Account.objects.create(name="first")
        with inject(conflict):
            in_transaction("default")
    assert ("Retry" in str(caught.value)) is not has_committed
    assert ("could repeat them" in str(caught.value)) is has_committed


def test_a_write_that_failed_does_not_count_as_a_commit():
    with pytest.raises(ClusterUnavailable) as caught, lock("payout"), inject(unavailable):
        in_transaction("default")
    assert "could repeat" not in str(caught.value)


@pytest.mark.parametrize(("alias", "payouts"), [("default", 1), ("other", 2)])
def test_atomic_retry_does_not_repeat_a_block_that_has_committed(alias, payouts):
    calls = []

    @atomic_retry(using="other", attempts=2)
    def pay():
        with lock("payout"):
            calls.append(Reading.objects.using(alias).create())
        raise TransactionConflict("A conflicting transaction committed first.")

    with pytest.raises(TransactionConflict):
        pay()
    assert len(calls) == payouts


def test_a_job_that_flushes_the_database_keeps_its_lock_and_its_claim():
    def reset_demo():
        call_command("flush", interactive=False, verbosity=0)
        Account.objects.create(name="demo")
        return 0

    Account.objects.create(name="visitor")
    job = Job("reset", 3600, warn=pytest.fail)
    assert [job.run_once(10**9, reset_demo) for _ in range(2)] == [0, None]
    assert [account.name for account in Account.objects.all()] == ["demo"]
