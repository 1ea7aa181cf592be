"""Helpers that fill and inspect the cache's tables."""

from django.db import connections

PAGE = bytes(6000)


def query(sql):
    with connections["other"].cursor() as cursor:
        cursor.execute(sql)
        return cursor.fetchall()


def used_bytes():
    ((actual,),) = query("SELECT sum(size) FROM raft_cache")
    assert query("SELECT sum(small_bytes + large_bytes) FROM raft_cache_usage") == [(actual,)]
    return actual


def store_pages(cache, count, clock, timeout=None):
    for number in range(count):
        clock.seconds += 1
        cache.set(f"page{number}", PAGE, timeout)
