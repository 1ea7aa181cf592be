"""Tests of the cache on three real nodes and a replica."""

import pytest

from tests.support.harness import Cluster, WorkerError
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(tmp_path):
    with Cluster(
        tmp_path, django_settings="tests.system.cache.settings", COMMIT_TIMEOUT_S=60
    ) as cluster:
        cluster.start()
        cluster.settle()
        yield cluster


def test_the_cache_through_a_failover_a_restore_and_an_outage(cluster, tmp_path):
    workers = [cluster.worker(name) for name in cluster.names for _ in range(2)]
    observer = cluster.worker("n1")
    assert observer.call("call", "get", "counter") is None

    # The first writes race to create the tables.
    killed = tmp_path / "killed"
    for worker in workers:
        worker.begin("count_and_lock", 30, str(killed))
    wait_until(lambda: observer.call("call", "get", "counter", 0) >= 20, "counting to begin")
    leader = cluster.leader()
    cluster.kill(leader)
    killed.touch()
    cluster.start(leader)
    results = [worker.result() for worker in workers]
    assert sorted(value for values, _ in results for value in values) == list(range(1, 181))
    assert sorted(number for _, won in results for number in won) == list(range(30))
    cluster.dismiss_workers(*workers)

    cluster.add_replica("r1", "n1")
    cluster.await_ready("r1")
    on_replica = cluster.worker("r1")
    assert on_replica.call("until_available", "incr", "counter") == 181
    assert on_replica.call("call", "get", "counter") == 181
    cluster.settle()
    cluster.assert_equal(*cluster.machines)

    # A restore brings back neither the locks nor the counter.
    backup = str(tmp_path / "backup.sqlite3")
    cluster.raftctl("n1", "backup", backup)
    cluster.raftctl("n1", "restore", backup, "--yes")
    assert observer.call("call", "get_many", ["counter", "lock0"]) == {}
    assert observer.call("until_available", "add", "counter", 6)
    observer.call("until_available", "clear")
    assert observer.call("until_available", "add", "counter", 7)
    cluster.settle()
    cluster.assert_equal(*cluster.machines)
    cluster.assert_quiet_logs()

    # Restart one node alone, with a timeout that makes it detect the outage soon.
    cluster.kill()
    cluster.settings["COMMIT_TIMEOUT_S"] = 4
    cluster.start("n1")
    wait_until(lambda: cluster.status("n1").get("read_only"), "n1 to reject writes")
    alone = cluster.worker("n1")
    assert alone.call("refill_in_a_transaction", "page", "rendered") == 1
    assert alone.call("call_locally", "get_or_set", "page", "rendered") == "rendered"
    for call in (["get", "counter"], ["set", "counter", 8], ["incr", "counter"], ["delete", "x"]):
        with pytest.raises(WorkerError, match=r"^ClusterUnavailable"):
            alone.call("call", *call)
    assert alone.call("call_locally", "get_many", ["counter", "page"]) == {"counter": 7}
    assert on_replica.call("call", "get_many", ["counter", "page"]) == {"counter": 7}
