"""The cache's size limit and the order of eviction."""

from random import Random

import pytest
from django.core.cache import caches
from django.db import connections
from django.test.utils import CaptureQueriesContext

from raftdjango.cache import ReplicatedCache, tables
from tests.raftdjango.cache.tables import PAGE, query, store_pages, used_bytes

pytestmark = [pytest.mark.extended, pytest.mark.django_db(databases=["other"])]


@pytest.fixture
def small(cache):
    return caches["small"]


def test_a_few_hundred_keys_evict_nothing(cache):
    values = {f"key{number}": number for number in range(600)}
    cache.set_many(values)
    assert cache.get_many(values) == values


def test_the_number_of_statements_does_not_follow_the_number_of_keys(cache, clock):
    def count_statements(size):
        cache.clear()
        values = {f"key{number}": number for number in range(size)}
        with CaptureQueriesContext(connections["other"]) as captured:
            cache.set_many({f"old{key}": 0 for key in values}, 5)
            clock.seconds += 5
            cache.set_many(values)
            cache.delete_many(list(values)[::2])
            assert cache.delete_pattern("key*") == size // 2
        return len(captured)

    assert count_statements(4) == count_statements(12)


def test_writes_of_many_keys_keep_the_totals_and_the_limit(small, clock, monkeypatch):
    monkeypatch.setattr(tables, "KEYS_PER_STATEMENT", 7)
    random = Random(1)
    keys = [f"key{number}" for number in range(100)]
    latest = {}
    for _ in range(15):
        clock.seconds += 1
        chosen = random.sample(keys, random.randint(1, 60))
        values = {key: random.randbytes(random.choice([10, 500, 4000])) for key in chosen}
        small.set_many(values, random.choice([2, None]))
        assert small.get(chosen[-1]) == values[chosen[-1]]
        deleted = random.sample(keys, 20)
        small.delete_many(deleted)
        latest |= values | dict.fromkeys(deleted)
        assert small.get_many(keys).items() <= latest.items()
        assert used_bytes() <= 65536
        large = query("SELECT ifnull(sum(size), 0) FROM raft_cache WHERE is_large")
        assert query("SELECT large_bytes FROM raft_cache_usage") == large


def test_the_oldest_pages_are_evicted_and_an_older_lock_is_kept(small, clock):
    small.add("lock", 1, 3600)
    store_pages(small, 25, clock)
    assert used_bytes() <= 65536
    assert [number for number in range(25) if f"page{number}" in small] == list(range(15, 25))
    assert "lock" in small


def test_small_entries_leave_room_for_pages(small, clock):
    small.set_many({f"key{number}": bytes(500) for number in range(150)}, None)
    store_pages(small, 4, clock)
    assert used_bytes() <= 65536
    assert all(f"page{number}" in small for number in range(4))


def test_expired_entries_are_evicted_before_older_live_entries(small, clock):
    store_pages(small, 8, clock)
    small.set_many({f"brief{number}": bytes(400) for number in range(28)}, 5)
    clock.seconds += 5
    small.set("new", PAGE)
    assert all(f"page{number}" in small for number in range(8))
    assert used_bytes() <= 65536


def test_writes_remove_expired_entries_before_the_cache_is_full(cache, clock):
    cache.set_many({"a": 1, "b": 2}, 5)
    clock.seconds += 5
    cache.set("c", 3)
    assert query("SELECT name FROM raft_cache") == [(":1:c",)]


def test_a_cache_shrinks_gradually_to_a_lowered_limit(small, clock):
    store_pages(ReplicatedCache("other", {"OPTIONS": {"NAMESPACE": "small"}}), 30, clock)
    small.set("key", 0)
    assert used_bytes() > 2 * 65536
    for number in range(10):
        small.set("key", number)
    assert used_bytes() <= 65536


def test_the_cache_recovers_after_its_rows_are_deleted_with_raw_sql(small, clock):
    store_pages(small, 10, clock)
    query("DELETE FROM raft_cache")
    store_pages(small, 3, clock)
    assert 3 * len(PAGE) < used_bytes() < 4 * len(PAGE)


def test_an_evicting_write_neither_scans_nor_sorts_the_entries(small, clock):
    store_pages(small, 10, clock)
    with CaptureQueriesContext(connections["other"]) as captured:
        small.add("new", PAGE)
        small.set_many({"page8": PAGE, "page9": PAGE, **dict.fromkeys("abc", PAGE[:1500])})
    statements = [item["sql"] for item in captured if "FROM raft_cache " in item["sql"]]
    steps = [row[3] for sql in statements for row in query(f"EXPLAIN QUERY PLAN {sql}")]
    assert any("raft_cache_written" in step for step in steps)
    assert all(searches_index(step) for step in steps), steps


def searches_index(step):
    if step.startswith(("MATERIALIZE", "CO-ROUTINE")) or "deleted" in step:
        return True  # The subquery that adds up the deleted sizes has a single row.
    if step.startswith("SEARCH") and "raft_cache_usage" in step:
        return True  # This table has one row for each namespace.
    return step.startswith("SEARCH") and "(namespace=? AND " in step
