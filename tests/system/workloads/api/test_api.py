"""Requests and other readers use one site with machines that differ, during failovers and outages."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count, product
from pathlib import Path

import pytest

from tests.support.waiting import wait_until, wait_while
from tests.system.workloads.api import rule, watchers
from tests.system.workloads.api.client import PROTOCOLS, READERS, Request
from tests.system.workloads.api.flows import FLOWS
from tests.system.workloads.api.runner import FAILOVERS, FAULTS, PARTITIONS, Plan, Run, sign_up
from tests.system.workloads.api.site import DIFFERENCES, Site
from tests.system.workloads.earlier_release import unpack_with_current_tests

pytestmark = [pytest.mark.cluster, pytest.mark.needs("redis-server", "git")]

_numbers = count(random.randrange(1_000_000))
"""Seeds and names, which must differ between the tests of one site."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("api")) as site:
        site.begin()
        yield site


def test_all_flows_see_earlier_writes_and_none_fails_in_a_failover(site: Site) -> None:
    plan = Plan(next(_numbers), faults=["kill-leader"], clients=1, has_watchers=False)
    report = Run(site, plan).complete()
    assert not report.wrong, str(report)


def test_no_answer_is_stale_and_only_the_partitioned_machine_fails_requests(site: Site) -> None:
    plan = Plan(next(_numbers), faults=PARTITIONS[:1], clients=0)
    report = Run(site, plan).complete()
    assert not report.wrong, str(report)
    (partition,) = report.faults
    failed = {o.workload for o in partition.failed_requests(report.operations)}
    # A task does not fail, but pauses until the partition has ended.
    assert failed - {watchers.WRITER} == {*watchers.READERS} - {"task"}, str(report)


def test_every_flow_fails_the_check_with_local_reads(site: Site) -> None:
    """A stale read needs an unlucky choice of machines, so runs are repeated until each occurs."""
    missing = {*FLOWS, "a lost update"}

    def run_again() -> str:
        plan = Plan(next(_numbers), seconds=3, clients=1, consistency="local", has_watchers=False)
        report = Run(site, plan).complete()
        for flow, found in report.violations.items():
            assert not found.unexpected, str(report)
            if found.counterexample:
                missing.discard(flow)
            if found.lost_updates:
                missing.discard("a lost update")
        return ", ".join(sorted(missing))

    wait_while(run_again, "violations", timeout_s=600)


@pytest.mark.slow
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("difference", DIFFERENCES)
def test_one_machine_differs_during_failovers(site: Site, difference: str, protocol: str) -> None:
    plan = Plan(next(_numbers), [protocol], [difference], FAILOVERS, seconds=10)
    report = Run(site, plan).complete()
    assert not report.wrong, str(report)


@pytest.mark.slow
def test_all_machines_differ_during_the_other_faults(site: Site) -> None:
    others = [fault for fault in FAULTS if fault not in FAILOVERS]
    report = Run(site, Plan(next(_numbers), faults=others)).complete()
    assert not report.wrong, str(report)


def follower(site: Site) -> str:
    """Restore the default settings, and return a machine that leads no database."""
    site.override_settings()
    leader = site.unite_leadership()
    return next(name for name in site.names if name != leader)


@pytest.mark.parametrize("reader", READERS)
def test_reader_on_a_lagging_machine_has_current_data(site: Site, reader: str) -> None:
    assert rule.violations_on_lazy_follower(site, follower(site), reader) == set()


@pytest.mark.parametrize(
    ("reader", "path"),
    [
        *product([*PROTOCOLS, "task", "consumer"], ["/step"]),
        *product(PROTOCOLS, [watchers.ASYNC_PATH]),
    ],
)
def test_reader_finds_the_row_that_its_api_call_has_created(
    site: Site, reader: str, path: str
) -> None:
    assert rule.misses_after_api_calls(site, follower(site), reader, path) == set()


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["task", "consumer"])
def test_task_or_message_has_current_data_without_a_pause(site: Site, reader: str) -> None:
    """On a distant machine, the gaps between the steps are shorter than a wait."""
    lazy = follower(site)
    with site.long_round_trip(lazy):
        assert rule.violations_on_lazy_follower(site, lazy, reader) == set()


def test_replaced_leader_serves_no_stale_read_under_its_write_lock(site: Site) -> None:
    site.override_settings()
    assert rule.stale_readers_on_replaced_leader(site) == set()


@pytest.mark.slow
def test_every_watcher_fails_the_check_in_an_earlier_release(site: Site, tmp_path: Path) -> None:
    """Release 0.9 reads the local data after a failed wait."""
    with site.running_sources(unpack_with_current_tests("0.9", tmp_path), *site.names):
        report = Run(site, Plan(next(_numbers), faults=PARTITIONS[:1], clients=0)).complete()
    stale = {name for name, found in report.violations.items() if found.counterexample}
    assert stale >= {*watchers.READERS}, str(report)


@contextmanager
def killed(site: Site, names: list[str]) -> Iterator[None]:
    site.kill(*names)
    try:
        yield
    finally:
        site.start(*names)
        site.settle()
        site.override_settings()
        for processes in site.processes.values():
            processes.await_every_database()


@pytest.mark.parametrize(
    "outage", ["no majority", pytest.param("no local raftnode", marks=pytest.mark.slow)]
)
def test_outage_fails_reads_until_it_ends(site: Site, outage: str) -> None:
    machine = follower(site)
    processes = site.processes[machine]
    row = rule.Row(site, machine)
    token = sign_up(site, row.name)
    stored = [f"/files/{row.name}", f"/cache/{row.name}"]
    for path in stored:
        assert processes.send("wsgi", Request("PUT", path, {"value": "text"}, token)).status == 200

    def statuses() -> set[int]:
        calls = [
            processes.send(p, Request("GET", path, token=token))
            for p in PROTOCOLS
            for path in stored
        ]
        steps = [row.hand_to(machine, reader, "read") for reader in READERS if reader != "task"]
        return {response.status for response in [*calls, *steps]}

    processes.configure({"COMMIT_TIMEOUT_S": 0.5})
    others = [name for name in site.names if name != machine]
    pauses = processes.worker_pauses()
    with ThreadPoolExecutor(1) as pool:
        with killed(site, [machine] if outage == "no local raftnode" else others):
            task = pool.submit(row.hand_to, machine, "task", "read")
            assert statuses() == {503}
            wait_until(lambda: processes.worker_pauses() > pauses, "the task to pause")
            assert not task.done()
        assert row.is_current_in(task.result())
    assert statuses() == {200}
