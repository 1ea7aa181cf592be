"""Tests of who holds the cluster's write lock, who waits for it, and when a holder loses it."""

from __future__ import annotations

import time
from functools import partial

import pytest

from tests.support.harness import STEADY, Worker, WorkerError
from tests.support.waiting import wait_until
from tests.system.cluster.sites import NEVER_S, Site, machines

SETTINGS = STEADY | {"KEEP_LOCK": False}
IDLE_S = 0.7
"""An idle period that is several times `YIELD_TIMEOUT_S`."""
SHORT_S = 3
"""A timeout or lease that expires while a long transaction holds the lock."""


def holder_of(site: Site, machine: int = 0) -> Worker:
    """Return a process whose open transaction keeps the write lock however long it is idle."""
    holder = site.worker(machine, mode="IMMEDIATE", timeout=NEVER_S)
    holder.call("enter")
    return holder


@machines
@pytest.mark.parametrize("mode", ["DEFERRED", "IMMEDIATE"])
def test_an_idle_holder_yields_and_keeps_its_keys(
    site: Site, case: str, machines: tuple[int, ...], mode: str
) -> None:
    holder = site.worker(machines[0])
    other = site.worker(machines[1], number=1)
    holder.call("enter", mode, 0.5)
    keys = {f"{case} first": holder.call("create_item", f"{case} first")}
    keys[f"{case} single"] = other.call("create_item", f"{case} single")
    keys[f"{case} second"] = holder.call("create_item", f"{case} second")
    (keys[f"{case} block-0"],) = other.call("given_in_blocks", f"{case} block", 1)
    holder.call("leave")
    assert site.look("behind", min(keys.values()) - 1) == [
        [key, name] for name, key in keys.items()
    ]


def test_writer_keeps_the_lock_for_longer_than_its_busy_timeout(site: Site, case: str) -> None:
    key = site.prepare("create_account", case)
    buyer = site.worker(0, timeout=0.1)
    buyer.call("enter")
    buyer.call("set_balance", case, buyer.call("balance", case) + 7)
    second_buyer = site.worker(1).begin("take_one_by_key", case, key)
    site.await_writers(2)
    time.sleep(IDLE_S)
    assert not second_buyer.has_answered
    buyer.call("leave")
    second_buyer.result()
    assert site.look("balance", case) == 6


@machines
def test_holder_that_yielded_fails_if_data_it_read_has_changed(
    site: Site, case: str, machines: tuple[int, ...]
) -> None:
    site.prepare("create_account", case)
    holder = site.worker(machines[0])
    other = site.worker(machines[1], number=1)
    holder.call("enter")
    assert holder.call("balance", case) == 0
    other.call("take_one_unasked", case, 0)
    with pytest.raises(WorkerError) as first:
        holder.call("create_item", case)
    assert first.value.kind == "TransactionConflict"
    assert "IMMEDIATE" in first.value.message
    with pytest.raises(WorkerError, match="TransactionConflict"):
        holder.call("leave")
    assert site.look("items", case) == {}


@pytest.mark.parametrize("way", ["IMMEDIATE", "EXCLUSIVE", "context manager", "statement"])
def test_an_immediate_holder_may_be_idle_until_its_timeout(site: Site, case: str, way: str) -> None:
    key = site.prepare("create_account", case)
    waiters = [site.worker(0, number=1), site.worker(1), site.worker(2)]
    holder = site.new_worker(site.name(0), way if way.isupper() else "", timeout=NEVER_S)
    if way == "statement":
        holder.call("begin_by_statement")
    holder.call("enter", *(["IMMEDIATE", NEVER_S] if way == "context manager" else []))
    actions = ["take_one_by_key", "take_one_bare", "take_one"]
    for waiter, action in zip(waiters, actions, strict=True):
        waiter.begin(action, case, key)
    site.await_writers(4)
    time.sleep(IDLE_S)
    assert holder.call("balance", case) == 0
    holder.call("set_balance", case, 10)
    assert not any(waiter.has_answered for waiter in waiters)
    holder.call("leave")
    for waiter in waiters:
        waiter.result()
    assert site.look("balance", case) == 7


@machines
def test_queued_update_is_still_replicated_as_a_condition(
    site: Site, case: str, machines: tuple[int, ...]
) -> None:
    site.prepare("create_account", case)
    holder = holder_of(site, machines[0])
    waiter = site.worker(machines[1], number=1).begin("raise_balances", case)
    status = site.cluster.status
    leader = site.cluster.leader()
    # The count includes the holder.
    wait_until(lambda: status(leader).get("turns", {}).get("waiting") == 2, "the update to queue")
    holder.call("set_balance", case, 10)
    holder.call("leave")
    assert waiter.result() == ["ChangeWhere"]
    assert site.look("balance", case) == 11


@machines
def test_a_holder_that_yields_keeps_the_rows_that_it_locked(
    site: Site, case: str, machines: tuple[int, ...]
) -> None:
    key = site.prepare("create_account", case)
    holder = site.worker(machines[0])
    writer = site.worker(machines[1], number=1)
    third = site.worker(2)
    holder.call("enter")
    holder.call("read_for_update", case)
    writer.begin("take_one_by_key", case, key)
    site.await_writers(2)
    time.sleep(IDLE_S)
    third.call("create_item", case)
    assert not writer.has_answered
    holder.call("set_balance", case, 7)
    holder.call("leave")
    writer.result()
    assert site.look("balance", case) == 6


def test_long_transaction_and_steady_writers_all_succeed(site: Site, case: str) -> None:
    stop = site.directory / f"{case} stops"
    site.prepare("create_account", case)
    writers = [site.worker(machine, number=1) for machine in range(3)]
    for number, writer in enumerate(writers):
        writer.begin("write_steadily_until", str(stop), f"{case} traffic {number}")
        wait_until(partial(site.worker(0).call, "items", f"{case} traffic {number}"), "its rows")
    for machine in (0, 2):
        for exclusive_after in (None, 0):
            site.worker(machine).call("long_block", case, IDLE_S / 2, exclusive_after)
    stop.touch()
    assert all(writer.result()["created"] for writer in writers)
    assert site.look("balance", case) == 8


def test_reads_do_not_wait_for_the_lock_holder(site: Site, case: str) -> None:
    site.prepare("create_account", case)
    readers = [site.worker(machine, number=1) for machine in range(3)]
    holder = holder_of(site)
    holder.call("set_balance", case, 7)
    for reader in readers:
        for method in ("GET", "HEAD", "OPTIONS"):
            assert reader.call("shown", method, case) == 0
        reader.call("enter", "DEFERRED")
        assert reader.call("balance", case) == 0
        reader.call("leave")
    readers[1].begin("shown", "POST", case)
    site.await_writers(2)
    holder.call("leave")
    assert readers[1].result() == 7


def test_writers_and_named_locks_outlast_a_long_holder(site: Site, case: str) -> None:
    """The holder writes for longer than the others' `COMMIT_TIMEOUT_S` and the lock's lease."""
    stop = site.directory / f"{case} stops"
    site.prepare("create_account", case)
    *singles, block = (site.worker(n, commit_timeout_s=SHORT_S) for n in (0, 2, 1))
    owner = site.worker(1)
    rival = site.worker(2)
    holder = site.worker(0)
    owner.call("take_named_lock", case, SHORT_S)
    rival.begin("take_named_lock", case, SHORT_S)
    wait_until(lambda: holder.call("count_places", case) == 2, "the rival to be in line")
    holder.call("enter", "IMMEDIATE")
    holder.begin("save_until", str(stop), case)
    for number, single in enumerate(singles):
        single.begin("create_item", f"{case} {number}")
    block.begin("given_in_blocks", case, 1)
    site.await_writers(4)
    time.sleep(1.5 * SHORT_S)
    assert not any(waiter.has_answered for waiter in (*singles, block))
    stop.touch()
    saved = holder.result()
    holder.call("leave")
    for waiter in (*singles, block):
        waiter.result()
    assert site.look("balance", case) == saved
    assert len(site.look("items", case)) == 3
    time.sleep(IDLE_S)
    owner.call("confirm_named_lock", case)
    assert not rival.has_answered
    owner.call("leave")
    rival.result()
    rival.call("confirm_named_lock", case)
    rival.call("leave")


@pytest.mark.slow
def test_lock_timeout_error_names_the_holder(site: Site, case: str) -> None:
    waiters = [site.worker(1), site.worker(2)]
    holder = site.worker(0)
    holder.call("enter", "IMMEDIATE", NEVER_S)
    waiters[0].begin("create_item", case)
    waiters[1].begin("given_in_blocks", case, 1)
    for waiter in waiters:
        with pytest.raises(WorkerError) as error:
            waiter.result()
        assert error.value.kind == "ClusterUnavailable"
        assert site.name(0) in error.value.message
        assert str(holder.process.pid) in error.value.message
    holder.call("create_item", f"{case} held")
    holder.call("leave")
    assert site.look("items", case) == {f"{case} held": 0}


@pytest.mark.slow
def test_holder_that_never_pauses_eventually_loses_the_lock(site: Site, case: str) -> None:
    stop = site.directory / f"{case} stops"
    site.prepare("create_account", case)
    holder = site.worker(0, mode="IMMEDIATE")
    waiter = site.worker(1)
    holder.call("enter")
    holder.begin("save_until", str(stop), case)
    with pytest.raises(WorkerError, match="ClusterUnavailable"):
        waiter.call("create_item", case)
    waiter.call("create_item", case)
    stop.touch()
    saved = holder.result()
    holder.call("leave")
    assert site.look("balance", case) == saved
