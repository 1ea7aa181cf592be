"""Control the replication lag of a machine's databases."""

import sqlite3
from contextlib import closing, contextmanager

from tests.support.harness import applied_index
from tests.support.waiting import wait_until


@contextmanager
def lagging(cluster, name):
    """Keep a machine from applying entries to its main database, as a large entry does."""
    cluster.settle()
    with closing(sqlite3.connect(cluster.database(name), timeout=60)) as database:
        database.execute("BEGIN IMMEDIATE")
        yield


def sync_cache(cluster, source, target):
    def index(name):
        return applied_index(cluster.database(name).with_name("cache.sqlite3"))

    required = index(source)
    wait_until(lambda: index(target) >= required, f"{target} to apply the cache's writes")
