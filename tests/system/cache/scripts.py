"""The functions that the cache's cluster test runs in application processes."""

from pathlib import Path

from django.core.cache import cache
from django.db import connection, transaction

from raftdjango.consistency import local
from raftdjango.exceptions import ClusterUnavailable
from tests.support.waiting import wait_until


def call(method, *arguments):
    return getattr(cache, method)(*arguments)


def until_available(method, *arguments):
    """Retry a call only after `ClusterUnavailable`, which guarantees that nothing was written."""

    def attempt():
        try:
            return [call(method, *arguments)]
        except ClusterUnavailable:
            return None

    return wait_until(attempt, f"{method}() to succeed")[0]


def count_and_lock(rounds, killed):
    """Return the counter's values, and the rounds whose lock this process won.

    The last rounds wait for the file `killed`, so that they cannot finish before the leader dies.
    """
    values = []
    won = []
    for number in range(rounds):
        if number == rounds - 5:
            wait_until(Path(killed).exists, "the leader to be killed")
        until_available("add", "counter", 0)
        values.append(until_available("incr", "counter"))
        if until_available("add", f"lock{number}", 1):
            won.append(number)
    return values, won


def call_locally(method, *arguments):
    with local():
        return call(method, *arguments)


def refill_in_a_transaction(key, value):
    """Return the result of a query that follows `get_or_set()` in the same local transaction."""
    with local(), transaction.atomic(), connection.cursor() as cursor:
        cache.get_or_set(key, value)
        cursor.execute("SELECT 1")
        return cursor.fetchone()[0]
