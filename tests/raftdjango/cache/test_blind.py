"""`set()` needs no write lock, but keeps the totals exact and the size within the limit."""

import random
from contextlib import closing, contextmanager
from unittest import mock

import pytest
from django.core.cache import caches
from django.db import connections

from raftdjango.cache.blind import EXPIRED_ROWS_MIN, entry_operations
from raftdjango.cache.database import CacheDatabase
from raftdjango.cache.options import Options
from raftdjango.formats.system_tables.cache import SCHEMA
from tests.raftdjango.cache.tables import PAGE, query, store_pages, used_bytes
from tests.raftdjango.node.applier.replica import Replica
from tests.support.backend.helpers import elsewhere

pytestmark = [
    pytest.mark.django_db(transaction=True, databases=["default", "other"]),
    pytest.mark.usefixtures("leave_no_tables"),
]


@pytest.fixture
def small(cache, clock):
    caches["small"].add("counter", 1, None)
    return caches["small"]


@contextmanager
def overtaken_by(write):
    """Commit another write after this thread has planned its next write."""
    proposer = connections["other"].replication.proposer

    def propose(*args, **kwargs):
        del proposer.propose
        elsewhere(write)
        return proposer.propose(*args, **kwargs)

    proposer.propose = propose
    yield
    assert "propose" not in vars(proposer)


def test_ten_times_the_limit_is_written_without_a_transaction(small, clock):
    with mock.patch.object(CacheDatabase, "write", side_effect=AssertionError):
        for number in range(110):
            clock.seconds += 1
            small.set_many({f"page{number}": PAGE, "last": number}, random.choice([None, 3]))
            assert used_bytes() <= 65536
    assert list(small.get_many(["counter", "page0", "page109"])) == ["counter", "page109"]


def test_the_totals_count_a_concurrent_value_of_another_size_class(small):
    with overtaken_by(lambda: small.set("key", PAGE)):
        small.set("key", 1)
    assert small.get("key") == 1
    assert query("SELECT small_bytes, large_bytes FROM raft_cache_usage") == [(used_bytes(), 0)]


def test_a_write_that_no_longer_fits_is_repeated_as_a_transaction(small, clock):
    def fill():
        for number in range(10):
            small.add(f"page{number}", PAGE)

    with overtaken_by(fill):
        small.set("key", PAGE)
    assert "key" in small
    assert used_bytes() <= 65536


def test_an_eviction_keeps_the_entries_that_were_written_again(small, clock):
    def write_again():
        assert small.add("lock", "second")
        assert small.touch("page0")

    store_pages(small, 9, clock)
    small.add("lock", "first", 5)
    clock.seconds += 5
    with overtaken_by(write_again):
        small.set("key", bytes(7000))
    assert len(small.get_many(["lock", "page0", "key"])) == 3
    assert used_bytes() <= 65536


def test_a_write_that_follows_a_concurrent_clear_is_stored(small):
    with overtaken_by(small.clear):
        small.set("key", PAGE)
    assert list(small.get_many(["counter", "key"])) == ["key"]
    assert used_bytes() > len(PAGE)


def test_the_totals_are_corrected_after_rows_are_deleted_with_raw_sql(small, clock):
    store_pages(small, 9, clock)
    query("DELETE FROM raft_cache")
    small.set("key", bytes(8000))
    assert used_bytes() < 2 * len(PAGE)


def test_expired_entries_are_removed_before_the_cache_is_full(small, clock):
    small.set_many(dict.fromkeys(range(EXPIRED_ROWS_MIN), 1), 5)
    clock.seconds += 5
    small.set("key", 1)
    assert query("SELECT name FROM raft_cache ORDER BY name") == [(":1:counter",), (":1:key",)]
    assert used_bytes() > 0


def test_a_write_that_evicts_nothing_is_applied_on_the_event_loop():
    node = Replica(*SCHEMA, "INSERT INTO raft_cache_usage VALUES ('', 0, 0)")

    def read(sql, params):
        return node.connection.execute(sql.replace("%s", "?"), params).fetchall()

    with closing(node.connection):
        operations = entry_operations(read, Options("", 65536), {"key": b"value"}, None)
        node.apply(*operations)  # This loads the schema.
        assert node.applier.apply_inline(node.entries([node.command(*operations)]))
