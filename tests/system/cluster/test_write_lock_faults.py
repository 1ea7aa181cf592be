"""Applications keep working after losing the write lock's holder, the leader or the majority.

`tests/raftdjango/node/write_lock` tests the nodes' side of these cases, with the holder on each kind of
machine.
"""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from tests.support.harness import Worker
from tests.support.harness.cluster import STEADY
from tests.support.waiting import wait_until
from tests.system.cluster.sites import NEVER_S, Site

MODES = ["", "IMMEDIATE", "DEFERRED"]
SETTINGS = STEADY


@pytest.fixture(autouse=True)
def healed(site: Site) -> Iterator[None]:
    """Resume or restart all nodes after each test."""
    yield
    cluster = site.cluster
    cluster.signal(signal.SIGCONT)
    for name, node in list(cluster.nodes.items()):
        if node.poll() is not None:
            cluster.start(name)
    cluster.settle(*cluster.names)


def write_both_ways(worker: Worker, case: str) -> None:
    worker.call("create_item", f"{case} single")
    worker.call("given_in_blocks", f"{case} block", 1)


def test_a_holder_that_is_killed_loses_the_lock(site: Site, case: str) -> None:
    holder = site.new_worker(site.name(0), "IMMEDIATE", timeout=NEVER_S)
    other = site.worker(1)
    holder.call("enter")
    holder.call("create_item", f"{case} lost")
    holder.signal(signal.SIGKILL)
    write_both_ways(other, case)
    assert other.call("items", case) == {f"{case} single": 0, f"{case} block-0": 0}


def test_a_stopped_holder_loses_the_lock_and_commits_later(site: Site, case: str) -> None:
    site.prepare("create_account", case)
    holder = site.worker(0)
    other = site.worker(1)
    holder.call("enter", "IMMEDIATE", 1)
    holder.call("set_balance", case, 7)
    holder.signal(signal.SIGSTOP)
    write_both_ways(other, case)
    holder.signal(signal.SIGCONT)
    holder.call("leave")
    assert site.look("balance", case) == 7


def test_an_idle_holder_keeps_the_lock_under_the_next_leader(site: Site, case: str) -> None:
    site.prepare("create_account", case)
    holder = site.worker(0, mode="IMMEDIATE")
    reader = site.worker(0, number=1)
    other = site.worker(1)
    holder.call("enter")
    holder.call("set_balance", case, holder.call("balance", case) + 7)
    survivors = [site.name(0), site.name(1)]
    site.cluster.kill(site.name(2))
    # This read needs the new leader's first entry, which the holder's open transaction blocks.
    assert reader.call("balance", case) == 0
    other.begin("take_one_unasked", case, 0)
    leader = site.cluster.leader(*survivors)
    wait_until(lambda: site.cluster.await_status(leader)["turns"]["waiting"] == 2, "the writer")
    holder.call("leave")
    other.result()
    assert holder.call("balance", case) == 6


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["majority", "majority, silently", "raftnode"])
def test_read_only_transactions_need_no_lock(site: Site, case: str, lost: str) -> None:
    site.prepare("create_account", case)
    name, *others = (site.name(machine) for machine in range(3))
    # Without a mode, `KEEP_LOCK` makes a transaction wait for the lock as long as a write would.
    readers = [site.worker(0, mode=mode, commit_timeout_s=NEVER_S if mode else 5) for mode in MODES]
    for reader in readers:
        assert reader.call("shown", "POST", case) == 0
    if lost == "majority, silently":
        site.cluster.signal(signal.SIGSTOP, *others)
    else:
        site.cluster.kill(*others if lost == "majority" else [name])
    readers.append(site.new_worker(name, "IMMEDIATE", commit_timeout_s=NEVER_S))
    for reader in readers:
        # Outside `local()`, a read would wait for current data as long as a write.
        reader.call("enter_without_waiting")
        assert reader.call("balance", case) == 0
        reader.call("leave")


@pytest.mark.parametrize("how", ["transfer", "stop"])
def test_planned_leader_change_fails_no_transaction(site: Site, case: str, how: str) -> None:
    """Any two of these transactions conflict unless the write lock serializes them."""
    cluster = site.cluster
    stop = site.directory / f"{case} stops"
    first, second, leader = (site.name(machine) for machine in range(3))
    machines = (0, 0, 1, 2) if how == "transfer" else (0, 0, 1, 1)
    writers = [site.worker(machine, n, "IMMEDIATE") for n, machine in enumerate(machines)]
    reader = site.worker(0)

    def progress() -> None:
        goal = reader.call("count_items") + 20
        wait_until(lambda: reader.call("count_items") > goal, "more invoices")

    for writer in writers:
        writer.begin("number_invoices_until", str(stop), case)
    progress()
    if how == "stop":
        assert cluster.stop(leader) == 0
    else:
        for name in (first, second):
            assert f"{name} is now the leader" in cluster.raftctl(first, "transfer", name)
    progress()
    stop.touch()
    made = sum(writer.result() for writer in writers)
    reader.call("catch_up")
    assert sorted(reader.call("items", case).values()) == list(range(1, made + 1))
