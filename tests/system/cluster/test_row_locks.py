"""`skip_locked` and `nowait` lock only rows, so their transactions can run concurrently."""

from __future__ import annotations

import pytest

from tests.support.harness import STEADY, WorkerError
from tests.system.cluster.sites import ROUNDS, Site, machines

SETTINGS = STEADY | {"KEEP_LOCK": False}


@machines
def test_workers_of_a_queue_take_each_job_once(
    site: Site, case: str, machines: tuple[int, ...]
) -> None:
    site.worker(0).call("create_many", case, ROUNDS)
    taken = site.at_once(machines, "take_next", case)
    jobs = sorted(job for jobs in taken for job in jobs if job is not None)
    assert jobs == sorted(f"{case}-{n}" for n in range(ROUNDS))


@machines
def test_queue_workers_hold_different_jobs_concurrently(
    site: Site, case: str, machines: tuple[int, ...]
) -> None:
    site.prepare("create_many", case, 2)
    workers = [site.worker(machine, number) for number, machine in enumerate(machines)]
    for number, worker in enumerate(workers):
        worker.call("enter")
        assert worker.call("next_job", case) == f"{case}-{number}"
    site.worker(2).call("given_in_blocks", f"{case} beside them", 1)
    for number, worker in reversed(list(enumerate(workers))):
        worker.call("set_value", f"{case}-{number}", 7)
        worker.call("leave")
    assert site.look("items", f"{case}-") == {f"{case}-0": 7, f"{case}-1": 7}


@machines
@pytest.mark.parametrize("how", [{}, {"nowait": True}], ids=["plain", "nowait"])
def test_nowait_raises_while_another_transaction_has_locked_the_row(
    site: Site, case: str, machines: tuple[int, ...], how: dict[str, bool]
) -> None:
    site.prepare("create_account", case)
    holder = site.worker(machines[0])
    other = site.worker(machines[1], number=1)
    holder.call("enter")
    holder.call("read_for_update", case, how)
    with pytest.raises(WorkerError, match=r"nowait=True") as raised:
        other.call("try_to_take", case)
    assert raised.value.kind == "OperationalError"
    holder.call("set_balance", case, 7)
    holder.call("leave")
    assert other.call("try_to_take", case) == 7


@machines
@pytest.mark.parametrize("action", ["take_one_bare", "take_one_by_key", "take_one_with_a_lock"])
def test_writer_of_a_locked_row_waits_without_blocking_others(
    site: Site, case: str, machines: tuple[int, ...], action: str
) -> None:
    site.worker(0).call("create_item", f"{case} other")
    key = site.prepare("create_account", case)
    holder = site.worker(machines[0])
    writer = site.worker(machines[1], number=1)
    third = site.worker(2)
    holder.call("enter")
    holder.call("read_for_update", case, {"skip_locked": True})
    writer.begin(action, case, key)
    site.await_writers(2)
    third.call("given_in_blocks", f"{case} beside them", 1)
    assert not writer.has_answered
    holder.call("set_balance", case, 7)
    holder.call("leave")
    writer.result()
    assert site.look("balance", case) == 6


def test_select_for_update_outside_atomic_returns_the_row(site: Site, case: str) -> None:
    site.prepare("create_account", case)
    worker = site.new_worker(site.cluster.leader())
    assert worker.call("read_for_update", case) == 0, "as the first query of a process"
    assert worker.call("read_for_update", case) == 0
