"""The functions that `benchmarks.cache` runs in application processes, also on release 0.5."""

from __future__ import annotations

import os
import time
from functools import partial

from django.core.cache import caches
from django.db import connections
from django.template import Context, Engine

from raftdjango.cache import ReplicatedCache

FRAGMENTS = 100
PAGE = Engine(builtins=["django.templatetags.cache"]).from_string(
    "{% for number in numbers %}"
    "{% cache 300 fragment page number using=alias %}{{ text }}{% endcache %}"
    "{% endfor %}"
)


def time_calls(alias: str, calls: int, value_bytes: int) -> dict[str, list[float]]:
    """Return the duration of each call in seconds, by operation."""
    cache = caches[alias]
    value = bytes(value_bytes)
    cache.set_many({"key": value, "counter": 0})
    operations = {
        "get": partial(cache.get, "key"),
        "set": partial(cache.set, "key", value),
        "incr": partial(cache.incr, "counter"),
    }
    durations: dict[str, list[float]] = {name: [] for name in operations}
    for name, operation in operations.items():
        for _ in range(calls):
            began = time.perf_counter()
            operation()
            durations[name].append(time.perf_counter() - began)
    assert cache.get_many(["counter", "key"]) == {"counter": calls, "key": value}
    return durations


def store_values(alias: str, count: int, value_bytes: int) -> None:
    """Store each value under a new key."""
    cache = caches[alias]
    for _ in range(count):
        key = os.urandom(8).hex()
        cache.set(key, bytes(value_bytes))
    assert key in cache


def visit(alias: str, page: str, value_bytes: int) -> float:
    """Render a page of cached fragments, and return the duration in seconds."""
    context = {"alias": alias, "page": page, "numbers": range(FRAGMENTS), "text": "x" * value_bytes}
    began = time.perf_counter()
    assert len(PAGE.render(Context(context))) == FRAGMENTS * value_bytes
    return time.perf_counter() - began


def overfill(max_bytes: int, count: int, value_bytes: int) -> int:
    """Write to a small cache, and return the largest size that the cache had after a write."""
    cache = ReplicatedCache("cache", {"OPTIONS": {"NAMESPACE": "small", "MAX_BYTES": max_bytes}})
    usage_sql = "SELECT small_bytes + large_bytes FROM raft_cache_usage WHERE namespace = 'small'"
    largest = 0
    with connections["cache"].cursor() as cursor:
        for _ in range(count):
            cache.set(os.urandom(8).hex(), bytes(value_bytes))
            cursor.execute(usage_sql)
            largest = max(largest, cursor.fetchone()[0])
        cursor.execute(
            f"SELECT sum(size) = ({usage_sql}) FROM raft_cache WHERE namespace = 'small'"
        )
        assert cursor.fetchone()[0], "The totals are not exact."
    return largest
