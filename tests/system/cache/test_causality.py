"""Tests of the cache and the channel layer while one machine's main database lags.

The cache and the channel layer use a separate database.
"""

import pytest

from tests.support.harness import Cluster
from tests.support.harness.releases import SUPPORTED, add_current_tests, unpack
from tests.support.waiting import wait_until
from tests.system.cache.lag import lagging, sync_cache

pytestmark = pytest.mark.cluster

DELETED = ["plain", "added", "default", "gathered"]
PAGES = [*DELETED, "early", "generation", "snapshot", "stamp"]


@pytest.fixture
def cluster(tmp_path):
    settings = "tests.system.cache.own_database"
    with Cluster(tmp_path, django_settings=settings, COMMIT_TIMEOUT_S=60) as cluster:
        cluster.files.append("cache.sqlite3")
        yield cluster


def start(cluster):
    cluster.start_and_migrate()
    migrated = cluster.manage("n1", "migrate", "--run-syncdb", "--database=cache", "--skip-checks")
    assert migrated.returncode == 0, migrated.stderr


def change_price(writer, price):
    writer.call("set_price_and_delete_before_the_commit", price, "early")
    writer.call("call", "delete_many", DELETED)
    writer.call("call", "set_many", {"generation": price, "stamp": price})


def assert_pages_show(worker, price):
    assert worker.call("visit", PAGES) == dict.fromkeys(PAGES, price)


def assert_no_stale_refill(cluster, fast, slow):
    writer = cluster.worker(fast)
    visitor = cluster.worker(slow)
    change_price(writer, 1)
    assert_pages_show(writer, 1)
    with lagging(cluster, slow):
        change_price(writer, 2)
        sync_cache(cluster, fast, slow)
        assert_pages_show(visitor, 1)
        sync_cache(cluster, slow, fast)
        assert_pages_show(writer, 2)
    cluster.settle()
    assert_pages_show(visitor, 2)
    cluster.dismiss_workers(writer, visitor)


def test_a_lagging_machine_never_caches_the_old_price(cluster, tmp_path):
    start(cluster)
    fast, slow = cluster.followers()
    writer = cluster.worker(fast)
    writer.call("set_price", 7)
    backup = str(tmp_path / "backup.sqlite3")
    cluster.raftctl(fast, "backup", backup)
    assert_no_stale_refill(cluster, fast, slow)

    # Log positions that were recorded before a restore must not prevent the cache from being
    # refilled, or take precedence over newer positions.
    writer.call("call", "clear")
    cluster.raftctl(fast, "restore", backup, "--yes")
    cluster.settle()
    visitor = cluster.worker(slow)
    assert visitor.call("plain") == visitor.call("call", "get", "plain") == 7
    cluster.add_replica("r1", fast)
    cluster.await_ready("r1")
    assert_no_stale_refill(cluster, fast, "r1")

    # Without a majority, a lagging machine still answers local reads.
    with lagging(cluster, slow):
        change_price(writer, 3)
        sync_cache(cluster, fast, slow)
        cluster.kill(*set(cluster.names) - {slow})
        assert visitor.call("read_locally", "plain_and_stamp") == {"stamp": 3}
        assert visitor.call("read_locally", "price") == 2


def test_readers_and_consumers_wait_for_the_new_price(cluster, tmp_path):
    start(cluster)
    fast, slow = cluster.followers()
    writer = cluster.worker(fast)
    writer.call("set_price", 1)
    cluster.settle()
    readers = {
        name: cluster.worker(slow)
        for name in ["plain", "atomic", "price_under_lock", "direct", "member", "queue"]
    }
    channels = {name: readers[name].call("layer", "new_channel") for name in ["direct", "member"]}
    channels["queue"] = "queue"
    readers["member"].call("layer", "group_add", "group", channels["member"])
    writer.call("layer", "group_add", "group", "queue")
    for name, reader in readers.items():
        reader.call("wait_patiently", str(tmp_path / name))

    with lagging(cluster, slow):
        writer.call("set_price", 2)
        writer.call("call", "delete_many", ["plain", "atomic", "lock"])
        writer.call("layer", "send", channels["direct"], {"type": "changed"})
        writer.call("layer", "group_send", "group", {"type": "changed"})
        sync_cache(cluster, fast, slow)
        for name, reader in readers.items():
            if name in channels:
                reader.begin("price_after_message", channels[name])
            else:
                reader.begin("read_locally", name)
        wait_until(
            lambda: all(
                (tmp_path / name).exists() or reader.has_answered
                for name, reader in readers.items()
            ),
            "the readers to wait",
        )
    assert {name: reader.result() for name, reader in readers.items()} == dict.fromkeys(readers, 2)
    assert readers["plain"].call("call", "get", "plain") == 2
    assert readers["atomic"].call("call", "get", "atomic") == 2


@pytest.mark.slow
@pytest.mark.needs("git")
def test_the_cache_and_the_channel_layer_work_beside_an_earlier_release(cluster, tmp_path_factory):
    root = unpack(SUPPORTED[0], tmp_path_factory.mktemp("release"))
    add_current_tests(root, "tests/system/cache")
    cluster.roots["n1"] = root
    start(cluster)
    old = cluster.worker("n1")
    new = cluster.worker("n2")
    old.call("call", "set", "old", 5)
    cluster.settle()
    assert new.call("call", "get", "old") == 5

    slow = "n2" if cluster.leader() == "n3" else "n3"
    assert_no_stale_refill(cluster, "n3" if slow == "n2" else "n2", slow)
    assert old.call("call", "get", "plain") == 2

    for sender, receiver in [(old, new), (new, old)]:
        channel = receiver.call("layer", "new_channel")
        receiver.call("layer", "group_add", "group", channel)
        sender.call("layer", "group_send", "group", {"type": "changed"})
        sender.call("layer", "send", channel, {"type": "changed"})
        assert [receiver.call("price_after_message", channel) for _ in range(2)] == [2, 2]

    # Together, these workers write more than ten times `MAX_BYTES`.
    workers = [old, new, cluster.worker("n2"), cluster.worker("n3")]
    for worker in workers:
        worker.begin("churn", 60)
    for worker in workers:
        worker.result()
    cluster.assert_equal()
