"""A payment keeps its locks through restarts, removals, and changes of the leader or the source."""

from __future__ import annotations

import pytest

from raftdjango.formats.entries import ChangeMember, MemberRole, TransferLeadership
from raftdjango.formats.wire.lock_limits import ROW_LOCK_TIMEOUT_S
from raftdjango.formats.wire.peer_pb2 import LockMessage
from raftdjango.hosting.systemd.units import SERVICES
from raftdjango.node.archiving.archiver import SHUTDOWN_TIMEOUT_S
from raftdjango.node.limits import DRAIN_TIMEOUT_S, TRANSFER_TIMEOUT_S
from raftdjango.node.replica.tree.source_selector import BACKOFF_MAX_S, FAILURE_PENALTY_S
from tests.raftdjango.node.write_lock.faults import deliver, hold_back, is_lock_message
from tests.raftdjango.node.write_lock.workers import Workers
from tests.support.node.nodes import lock, make_table
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

PAYMENT_S = ROW_LOCK_TIMEOUT_S - 1
COMMIT_TIMEOUT_S = 10
both_locks = pytest.mark.parametrize("keys", [(1,), ()], ids=["yield_lock", "KEEP_LOCK"])


def workers_on(cluster, name: str) -> Workers:
    """Return a machine's application processes. If `name` is "r1", add a replica of `n2`."""
    if name == "r1":
        cluster.add_replica("r1", "n2")
        cluster.await_ready("r1")
    return Workers(cluster, name)


def pay(shop: Workers, keys, seconds: float = PAYMENT_S) -> None:
    """Let time pass while the buyer holds the given rows, or otherwise the write lock."""
    for _ in range(int(2 * seconds)):
        shop.cluster.pass_time(0.5)
        assert keys or shop.keep_alive(b"buyer").granted


def commit(shop: Workers, keys) -> None:
    if keys:
        assert shop.take(b"buyer")
    shop.write(b"buyer")
    assert wait_until(lambda: shop.ends.get(b"buyer"), "the commit") > 0


@pytest.mark.sampled(every=3)
@both_locks
@pytest.mark.parametrize(
    ("home", "stopped"), [("n1", "n1"), ("n2", "n2"), ("n2", "n1"), ("r1", "r1"), ("r1", "n2")]
)
def test_buyer_and_waiter_survive_a_restart(cluster, n3, home, stopped, keys):
    shop = workers_on(cluster, home)
    assert shop.take(b"buyer", *keys)
    n3.take(b"rival", *keys)
    shop.take(b"waiter", *keys, timeout_s=COMMIT_TIMEOUT_S)
    cluster[stopped].stop()
    pay(shop, keys)
    assert n3.waits(b"rival")
    assert shop.waits(b"waiter")
    n3.end(b"rival")
    commit(shop, keys)
    cluster.pass_time(1)
    assert not cluster[stopped].is_up
    cluster.pass_time(4)
    cluster.start(stopped)
    wait_until(lambda: not shop.waits(b"waiter"), "the waiter's response")
    assert shop.has(b"waiter")


@pytest.mark.parametrize(("size", "home"), [(1, "n1"), (3, "n2"), (3, "r1")])
def test_buyer_can_use_another_database_while_its_node_stops(size, home):
    with Cluster(size, groups=["default", "cache"]) as cluster:
        cluster.version = make_table(cluster.start().await_newest_format().client("n1"))
        cluster.proposed = set()
        shop = workers_on(cluster, home)
        cluster.settle()
        assert shop.take(b"buyer", 1)
        cluster[home].stop()
        cluster.pass_time(PAYMENT_S)
        cache = cluster.client(home, "cache")
        make_table(cache)
        assert lock(cache, b"counter", holds_other_locks=True).granted
        cache.unlock(b"counter")
        commit(shop, (1,))
        assert not cluster.await_end(home)


@pytest.mark.parametrize("home", ["n2", "r1"])
def test_expired_row_locks_do_not_delay_a_stop(cluster, home):
    shop = workers_on(cluster, home)
    assert shop.take(b"long job", 1)
    cluster.pass_time(ROW_LOCK_TIMEOUT_S + 1)
    cluster[home].stop()
    cluster.pass_time(1)
    assert not cluster[home].is_up


def test_endless_transaction_does_not_make_systemd_kill_the_raftnode(cluster, n1):
    assert n1.take(b"endless")
    cluster["n1"].stop()
    other_steps_s = TRANSFER_TIMEOUT_S + DRAIN_TIMEOUT_S + SHUTDOWN_TIMEOUT_S
    cluster.pass_time(SERVICES["raftnode"].stop_timeout_s - other_steps_s)
    assert not cluster["n1"].is_up
    assert "transactions still hold locks" in cluster.log_of("n1")


@both_locks
@pytest.mark.parametrize("home", ["n1", "n2"])
def test_locks_survive_a_transfer_even_if_they_are_reported_late(cluster, workers, n3, home, keys):
    def is_report(sender, to, item) -> bool:
        return (sender, to) == (home, "n3") and is_lock_message(item)

    shop = workers[home]
    assert shop.take(b"buyer", *keys)
    n3.take(b"rival", *keys)
    reports = hold_back(cluster, is_report)
    n3.write(b"transfer", TransferLeadership("n3"))
    wait_until(lambda: reports, "the transfer")
    cluster.pass_time(0.5)
    cluster.network.heal()
    deliver(cluster, reports)
    pay(shop, keys, 2)
    assert n3.waits(b"rival")
    commit(shop, keys)
    assert n3.has(b"rival")


@both_locks
@pytest.mark.parametrize("home", ["n1", "n2"])
def test_removal_waits_for_the_buyer(cluster, workers, n3, home, keys):
    shop = workers[home]
    assert shop.take(b"buyer", *keys)
    n3.write(b"remove", ChangeMember(home, role=MemberRole.LEAVING))
    pay(shop, keys)
    assert not shop.take(b"newcomer", 2)
    shop.end(b"newcomer")
    commit(shop, keys)
    assert "removed" in cluster.await_end(home)


@pytest.mark.parametrize("ignores_drain", [False, True], ids=["drained", "message lost"])
def test_endless_transaction_does_not_prevent_a_removal(cluster, n2, n3, ignores_drain):
    if ignores_drain:
        cluster.network.lose(lambda sender, to, item: is_lock_message(item, LockMessage.DRAIN))
    assert n2.take(b"endless")
    n3.write(b"remove", ChangeMember("n2", role=MemberRole.LEAVING))
    assert "removed" in cluster.await_end("n2")


def test_replica_returns_to_its_restarted_source_only_between_transactions(cluster):
    def source() -> str:
        return cluster.status("r1")["replica"]["source"]

    shop = workers_on(cluster, "r1")
    cluster.stop("n2")
    wait_until(lambda: source() == "n3", "another source")
    cluster.await_ready("r1")
    assert shop.take(b"buyer")
    cluster.start("n2")
    pay(shop, (), FAILURE_PENALTY_S + BACKOFF_MAX_S)
    commit(shop, ())
    wait_until(lambda: source() == "n2", "the preferred source")
