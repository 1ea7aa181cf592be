"""The cache's API, with real commits: results, transactions and failures."""

import asyncio
import random
import re
from contextlib import suppress
from unittest import mock

import pytest
from asgiref.sync import async_to_sync
from django.core.cache import caches
from django.core.cache.backends import base, locmem
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import connections, transaction

from raftdjango.backends.node_client.own_writes import recording
from raftdjango.cache import ReplicatedCache, ValueTooLarge
from raftdjango.cache.failures import FailurePolicy
from raftdjango.cache.tables import CacheWriter
from raftdjango.consistency import at_least
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionConflict
from raftdjango.testing.faults import conflict, inject, unavailable, uncertain
from raftdjango.transaction import atomic_retry, retry
from tests.raftdjango.cache.tables import PAGE, store_pages, used_bytes
from tests.support.backend.helpers import elsewhere

pytestmark = [
    pytest.mark.extended,
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("leave_no_tables"),
]

STRICT_WRITES = {
    "set": lambda cache: cache.set("key", 2),
    "set_many": lambda cache: cache.set_many({"key": 2, "new": 1}),
    "add": lambda cache: cache.add("new", 1),
    "incr": lambda cache: cache.incr("key"),
    "decr": lambda cache: cache.decr("key"),
    "touch": lambda cache: cache.touch("key", 5),
    "delete": lambda cache: cache.delete("key"),
    "delete_many": lambda cache: cache.delete_many(["key"]),
    "incr_version": lambda cache: cache.incr_version("key"),
    "adecr_version": lambda cache: async_to_sync(cache.adecr_version)("key"),
    "clear": lambda cache: cache.clear(),
}


def outcome(cache, method, arguments):
    try:
        return repr(getattr(cache, method)(*arguments))
    except (ValueError, TypeError) as error:
        return type(error)


def test_random_operations_give_the_same_results_as_locmem(cache, clock, monkeypatch):
    monkeypatch.setattr(locmem, "time", clock)
    monkeypatch.setattr(base, "time", clock)
    oracle = locmem.LocMemCache("oracle", {})
    oracle.clear()
    keys = ["a", "b", "é'%s"]
    for _ in range(400):
        key = random.choice(keys)
        value = random.choice([0, 7, True, False, 2**63 - 1, -(2**80), 1.5, None, "x" * 2000, b""])
        timeout = random.choice([None, -1, 0, 2, 5, 60])
        method, *arguments = random.choice(
            [
                ("set", key, value, timeout),
                ("add", key, value, timeout),
                ("get_or_set", key, value, timeout),
                ("set_many", dict.fromkeys(random.sample(keys, 2), value), timeout),
                ("incr", key, random.choice([1, 2**64])),
                ("decr", key),
                ("touch", key, timeout),
                ("incr_version", key),
                ("decr_version", key, 1, 2),
                ("delete", key),
                ("delete_many", random.sample(keys, 2)) if random.random() < 0.7 else ("clear",),
            ]
        )
        assert outcome(cache, method, arguments) == outcome(oracle, method, arguments)
        clock.seconds += random.choice([0, 1])
        # This also removes the oracle's expired keys, for which its `delete()` would return True.
        for version in (1, 2):
            assert repr(cache.get_many(keys, version)) == repr(oracle.get_many(keys, version))


def test_reads_write_nothing_even_for_an_expired_entry(cache, clock):
    cache.set("key", 1, 5)
    clock.seconds += 5
    with recording() as writes:
        assert cache.get("key") is None
        assert "key" not in cache
    assert not writes


def test_reads_wait_for_the_active_consistency_level(cache):
    cache.set("key", 1)
    with at_least(10**9, using="other", timeout_s=0.01), pytest.raises(ClusterUnavailable):
        cache.get("key")


def test_a_rollback_removes_the_new_tables_and_the_cache_still_works(cache):
    with suppress(ZeroDivisionError), transaction.atomic("other"):
        assert cache.get("key") is None
        cache.set("key", 1)
        assert cache.get("key") == 1
        raise ZeroDivisionError
    assert "raft_cache" not in connections["other"].introspection.table_names()
    assert cache.get("key") is None
    assert cache.add("key", 2)
    assert cache.get("key") == 2


def test_a_transaction_sees_its_own_entries_after_it_yields_the_write_lock(cache):
    cache.set("key", 1)
    with transaction.atomic("other"):
        cache.set("key", 2)
        connections["other"].replication.transaction.yield_lock()
        assert cache.get("key") == 2


def during_a_yield(function):
    """Yield the write lock of the cache's database, and call `function` on another connection."""
    connections["other"].replication.transaction.yield_lock()
    return elsewhere(function)


@pytest.mark.usefixtures("cache_tables")
@pytest.mark.parametrize("write", STRICT_WRITES.values(), ids=STRICT_WRITES)
def test_a_transaction_does_not_conflict_with_writes_to_other_keys(cache, write):
    cache.set("key", 1, version=2)
    cache.set("key", 1)
    with transaction.atomic("other"):
        write(cache)
        during_a_yield(lambda: cache.set("unrelated", PAGE))
        cache.set("last", 1)
    assert cache.get("last") == 1
    assert used_bytes() > 0


@pytest.mark.usefixtures("cache_tables")
@pytest.mark.parametrize(
    ("name", "concurrent_write"),
    [
        ("incr", lambda cache: cache.incr("key")),
        ("add", lambda cache: cache.add("new", 2)),
        ("delete", lambda cache: cache.delete("key")),
        ("touch", lambda cache: cache.delete("key")),
    ],
)
def test_a_transaction_conflicts_if_a_result_has_changed(cache, name, concurrent_write):
    cache.set("key", 1)
    with pytest.raises(TransactionConflict), transaction.atomic("other"):
        STRICT_WRITES[name](cache)
        assert during_a_yield(lambda: concurrent_write(cache))


def test_a_replayed_set_replaces_a_concurrent_value(cache):
    cache.set("key", 1)
    with transaction.atomic("other"):
        cache.set("key", 2)
        during_a_yield(lambda: cache.set("key", PAGE))
    assert cache.get("key") == 2
    assert used_bytes() < len(PAGE)


def test_a_replayed_eviction_keeps_an_entry_that_was_written_again(cache, clock):
    cache.add("lock", "first", 5)
    clock.seconds += 5
    with transaction.atomic("other"):
        cache.set("key", 1)  # This removes the expired lock.
        assert during_a_yield(lambda: cache.add("lock", "second"))
    assert cache.get_many(["lock", "key"]) == {"lock": "second", "key": 1}
    assert used_bytes() > 0


def test_a_full_cache_returns_to_its_limit_after_a_replayed_eviction(cache, clock):
    small = caches["small"]
    store_pages(small, 12, clock)
    with transaction.atomic("other"):
        small.set("mine", PAGE)
        during_a_yield(lambda: small.set("theirs", PAGE))
    assert used_bytes() <= 65536 + len(PAGE) + 200
    small.set("next", 1)
    assert used_bytes() <= 65536
    assert all(key in small for key in ("mine", "theirs"))


def test_entries_survive_a_rollback_in_another_database(cache):
    with suppress(ZeroDivisionError), transaction.atomic():
        cache.set("key", 1)
        raise ZeroDivisionError
    assert cache.get("key") == 1


@pytest.mark.usefixtures("cache_tables")
@pytest.mark.parametrize("write", STRICT_WRITES.values(), ids=STRICT_WRITES)
@pytest.mark.parametrize(
    ("fault", "error"), [(unavailable, ClusterUnavailable), (uncertain, CommitUncertain)]
)
def test_writes_that_callers_rely_on_raise_the_clusters_errors(cache, write, fault, error):
    cache.set("key", 1)
    with inject(fault, using="other"), pytest.raises(error):
        write(cache)
    assert cache.get_many(["key", "new"]) == {"key": 1}


def test_an_uncertain_increment_is_not_repeated(cache):
    cache.set("key", 1)
    with inject(uncertain, applied=True, using="other"), pytest.raises(CommitUncertain):
        cache.incr("key")
    assert cache.get("key") == 2


def test_an_increment_is_repeated_after_a_conflict(cache):
    cache.set("key", 1)
    with inject(conflict, using="other", before=lambda: caches["default"].incr("key", 10)):
        assert cache.incr("key") == 12


def test_an_increment_counts_once_when_its_transaction_is_replayed_or_retried(cache):
    @atomic_retry("other")
    def increment():
        value = cache.incr("key")
        connections["other"].replication.transaction.yield_lock()
        return value

    cache.set("key", 1)
    with inject(conflict, using="other"):
        assert increment() == 2
    assert cache.get("key") == 2


def test_incr_version_moves_the_latest_value(cache):
    cache.set("key", 1)
    with inject(conflict, using="other", before=lambda: caches["default"].incr("key", 10)):
        assert cache.incr_version("key") == 2
    assert (cache.get("key"), cache.get("key", version=2)) == (None, 11)


def test_add_returns_false_only_after_the_cluster_confirms_the_read(cache, monkeypatch):
    def refresh(timeout_s, **options):
        raise ClusterUnavailable("There is no majority.")

    cache.set("key", 1)
    monkeypatch.setattr(connections["other"].replication.consistency, "refresh", refresh)
    with pytest.raises(ClusterUnavailable):
        cache.add("key", 2)
    with pytest.raises(ClusterUnavailable):
        cache.incr("missing")


def test_set_raises_an_error_that_aborts_the_callers_transaction(cache, monkeypatch):
    def begin(writer):
        raise ClusterUnavailable("The write lock was not granted.")

    monkeypatch.setattr(CacheWriter, "begin", begin)
    with pytest.raises(ClusterUnavailable), transaction.atomic("other"):
        cache.set("key", 1)


def test_a_failed_commit_discards_the_entries_of_the_callers_transaction(cache):
    cache.set("key", 1)
    with (
        inject(unavailable, using="other"),
        pytest.raises(ClusterUnavailable),
        transaction.atomic("other"),
    ):
        cache.set("key", 2)
    assert cache.get("key") == 1


def test_only_a_refill_is_skipped_if_every_attempt_conflicts(cache, monkeypatch):
    monkeypatch.setattr(retry, "BACKOFF_S_MAX", 0)
    with inject(conflict, times=None, using="other"):
        with pytest.raises(TransactionConflict):
            cache.set_many({"key": 1})
        assert cache.get_or_set("key", 2) == 2
    assert cache.get("key") is None


def test_a_refill_in_a_transaction_is_skipped_while_the_node_is_read_only(cache, monkeypatch):
    monkeypatch.setattr(FailurePolicy, "_is_read_only", lambda self: True)
    with transaction.atomic("other"):
        assert cache.get_or_set("key", 1) == 1
    assert cache.get("key") is None


def test_set_counts_for_read_your_writes_but_does_not_prevent_a_retry(cache):
    with recording() as writes:
        cache.set("key", 1)
        assert writes["other"] == connections["other"].replication.last_index
        assert not writes.may_have_written
        cache.incr("key")
        assert writes.may_have_written


def test_concurrent_async_increments_are_all_counted(cache):
    async def count():
        await cache.aset_many({"key": 0, "other": 0})
        await asyncio.gather(*(cache.aincr("key", 2) for _ in range(5)), cache.adecr("key"))
        await cache.adelete_many(["other"])
        return await cache.aget_many(["key", "other"])

    assert async_to_sync(count)() == {"key": 9}


def test_the_cache_never_consults_a_router(cache, settings):
    router = mock.Mock()
    settings.DATABASE_ROUTERS = [router]
    cache.set("key", 1)
    assert cache.incr("key") == cache.get("key") == 2
    assert router.method_calls == []


def test_namespaces_are_cleared_separately(cache):
    cache.set("key", 1)
    caches["small"].set("key", 2)
    cache.clear()
    assert (cache.get("key"), caches["small"].get("key")) == (None, 2)


def test_the_advice_for_a_value_that_is_too_large_works(cache):
    small = caches["small"]
    small.set("key", "old")
    with pytest.raises(ValueTooLarge, match="limit for one entry is 8,192 bytes") as raised:
        small.set("key", bytes(9000))
    assert small.get("key") == "old"
    max_bytes = int(re.search(r"to (\d+)\.$", str(raised.value))[1])
    larger = ReplicatedCache("other", {"OPTIONS": {"MAX_BYTES": max_bytes}})
    assert larger.add("key", bytes(9000))


def test_set_many_stores_more_than_one_batch(cache):
    values = {str(number): bytes([number]) * 400_000 for number in range(4)}
    assert cache.set_many(values) == []
    assert cache.get_many(values) == values


def test_flush_all_empties_the_cache(cache):
    cache.set("key", 1)
    call_command("flush", all_databases=True, interactive=False)
    assert cache.get("key") is None


def test_the_flush_after_a_transaction_test_case_empties_the_cache(cache):
    cache.set("key", 1)
    call_command("flush", database="other", reset_sequences=False, interactive=False)
    assert cache.get("key") is None


@pytest.fixture
def project_cursor():
    """A cursor on a database in which the project has its own table named `raft_cache`."""
    with connections["other"].cursor() as cursor:
        cursor.execute("CREATE TABLE raft_cache (id integer PRIMARY KEY)")
        cursor.execute("INSERT INTO raft_cache VALUES (1)")
        yield cursor


def test_flush_all_keeps_a_project_table_named_raft_cache(project_cursor):
    call_command("flush", all_databases=True, interactive=False)
    assert project_cursor.execute("SELECT id FROM raft_cache").fetchall() == [(1,)]


def test_the_advice_for_a_project_table_named_raft_cache_works(cache, project_cursor):
    for use in (lambda: cache.get("key"), lambda: cache.set("key", 1), cache.clear):
        with pytest.raises(ImproperlyConfigured, match="Rename that table"):
            use()
    assert project_cursor.execute("SELECT id FROM raft_cache").fetchall() == [(1,)]
    project_cursor.execute("ALTER TABLE raft_cache RENAME TO renamed")
    try:
        assert cache.add("key", 1)
    finally:
        project_cursor.execute("DROP TABLE renamed")
