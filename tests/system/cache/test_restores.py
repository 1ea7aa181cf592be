"""Tests of restoring the main database when the cache has a separate database.

The project's settings are written by hand.
"""

import json
import shlex

import pytest

from tests.support.harness import Cluster
from tests.support.harness.releases import SUPPORTED, add_current_tests, unpack
from tests.system.cache.lag import lagging, sync_cache

pytestmark = pytest.mark.cluster

RESTORE_WITH_FAULT = """
import os
from unittest import mock
from django.core.management import call_command
from django.db import OperationalError
with mock.patch({target!r}, side_effect={fault}):
    call_command("raftctl", "restore", {backup!r}, "--yes", "--timeout=60")
"""
KILL = "lambda *arguments: os._exit(9)"


def new_cluster(directory, size):
    settings = "tests.system.cache.own_database"
    cluster = Cluster(directory, size, django_settings=settings, COMMIT_TIMEOUT_S=60)
    cluster.files.append("cache.sqlite3")
    return cluster


def cache_price(worker, price):
    worker.call("set_price", price)
    worker.call("call", "set_many", {"plain": price, "counter": 5})
    assert worker.call("call", "get", "plain") == price


def assert_was_emptied(worker, price):
    assert worker.call("call", "get", "plain") is None
    assert worker.call("call", "keys", "*") == []
    assert worker.call("visit", ["plain"]) == {"plain": price}
    assert worker.call("call", "get", "plain") == price
    assert worker.call("call", "add", "counter", 0)


def test_the_cache_is_emptied_however_the_data_is_replaced(tmp_path):
    backup = str(tmp_path / "backup.sqlite3")

    def restore_with_fault(target, fault):
        script = RESTORE_WITH_FAULT.format(target=target, fault=fault, backup=backup)
        return cluster.manage("n1", "shell", "-c", script)

    with new_cluster(tmp_path, 1) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        cache_price(worker, 1)
        cluster.raftctl("n1", "backup", backup)
        cache_price(worker, 2)
        undo = json.loads(cluster.raftctl("n1", "adopt", backup, "--yes", "--json"))["undo"]
        assert_was_emptied(worker, 1)
        cluster.raftctl("n1", *shlex.split(undo)[2:], "--yes")
        assert_was_emptied(worker, 2)

        killed = restore_with_fault("raftdjango.ops.restore.pending.PendingRestore.commit", KILL)
        assert killed.returncode == 9
        cache_price(worker, 3)
        killed = restore_with_fault("raftdjango.ops.restore.caches.empty_caches", KILL)
        assert killed.returncode == 9
        assert_was_emptied(worker, 1)

        # This time, no earlier announcement is pending, and a write comes before any read.
        restore_with_fault("raftdjango.ops.restore.caches.empty_caches", KILL)
        assert worker.call("call", "add", "counter", 0)

        cache_price(worker, 4)
        failed = restore_with_fault(
            "raftdjango.cache.database.CacheDatabase.write", "OperationalError('No leader')"
        )
        assert failed.returncode == 0
        advice = shlex.split(failed.stderr.splitlines()[-1])
        assert cluster.manage("n1", *advice[1:]).returncode == 0
        assert_was_emptied(worker, 1)

        worker.call("delete_price")
        rows = ["restore", backup, "--yes", "--missing-rows", "project.Account"]
        assert "--keep-cache" in cluster.manage("n1", "raftctl", *rows).stderr
        cluster.raftctl("n1", *rows, "--empty-cache")
        assert_was_emptied(worker, 1)

        cluster.dismiss_workers()
        cluster.stop("n1")
        cluster.raftctl("n1", "recover", "--yes", "--database=default")
        cluster.start()
        cluster.settle()
        assert_was_emptied(cluster.worker("n1"), 1)


@pytest.mark.needs("git")
def test_a_lagging_replica_and_an_earlier_release_keep_no_old_data(tmp_path, tmp_path_factory):
    backup = str(tmp_path / "backup.sqlite3")
    with new_cluster(tmp_path, 2) as cluster:
        cluster.roots["n2"] = unpack(SUPPORTED[0], tmp_path_factory.mktemp("release"))
        package = "tests/system/cache"
        add_current_tests(cluster.roots["n2"], package)
        cluster.start_and_migrate()
        cluster.add_replica("r1", "n1")
        old = cluster.worker("n2")
        cache_price(old, 1)
        cluster.raftctl("n1", "backup", backup)
        cache_price(old, 2)
        slow = cluster.worker("r1")
        with lagging(cluster, "r1"):
            cluster.raftctl("n1", "restore", backup, "--yes")
            sync_cache(cluster, "n1", "r1")
            # This write does not follow a cache miss, so the cache can tell only from its baseline
            # that the value is stale.
            slow.call("call", "set", "plain", slow.call("price"))
            assert slow.call("visit", ["added", "default"]) == {"added": 2, "default": 2}
        cluster.settle()
        assert old.call("call", "get_many", ["plain", "counter", "default"]) == {}
        assert slow.call("visit", ["added", "plain"]) == {"added": 1, "plain": 1}
        assert slow.call("call", "get", "plain") == 1
        cluster.assert_equal()
