"""Requests and other readers use one site with machines that differ, during failovers and outages."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from raftdjango.client.thread_activity import WAIT_SAMPLES
from tests.support.waiting import wait_until, wait_while
from tests.system.workloads.api import rule
from tests.system.workloads.api.client import (
    BACKGROUND_READERS,
    PROTOCOLS,
    READERS,
    Request,
    Response,
    send,
)
from tests.system.workloads.api.flows import FIELDS, FLOWS
from tests.system.workloads.api.runner import FAILOVERS, FAULTS, Plan, Run, sign_up
from tests.system.workloads.api.site import DIFFERENCES, Site
from tests.system.workloads.earlier_release import WITHOUT_WAITS, unpack_with_current_tests

pytestmark = [pytest.mark.cluster, pytest.mark.needs("redis-server", "git")]

_numbers = count(random.randrange(1_000_000))
"""Seeds and names, which must differ between the tests of one site."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("api")) as site:
        site.begin()
        yield site


def test_all_readers_see_earlier_writes_and_none_fails_in_a_failover(site: Site) -> None:
    report = Run(site, Plan(next(_numbers), faults=["kill-leader"], clients=1)).complete()
    assert not report.wrong, str(report)


def test_every_flow_fails_the_check_with_local_reads(site: Site) -> None:
    """A stale read needs an unlucky choice of machines, so runs are repeated until each occurs."""
    missing = {*FLOWS, "a lost update"}

    def run_again() -> str:
        plan = Plan(next(_numbers), seconds=3, clients=1, consistency="local")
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
def test_all_machines_differ_during_outages(site: Site) -> None:
    outages = [fault for fault in FAULTS if fault not in FAILOVERS]
    report = Run(site, Plan(next(_numbers), faults=outages)).complete()
    assert not report.wrong, str(report)


def follower(site: Site) -> str:
    """Restore the default settings, and return a machine that leads no database."""
    site.override_settings()
    leader = site.unite_leadership()
    return next(name for name in site.names if name != leader)


@pytest.mark.parametrize("reader", READERS)
def test_reader_on_a_lagging_machine_has_current_data(site: Site, reader: str) -> None:
    assert rule.violations_on_lazy_follower(site, follower(site), reader) == set()


@pytest.mark.slow
@pytest.mark.parametrize("reader", ["task", "consumer"])
def test_task_or_message_has_current_data_without_a_pause(site: Site, reader: str) -> None:
    """On a distant machine, the gaps between the steps are shorter than a wait."""
    lazy = follower(site)
    row = rule.Row(site, lazy)
    with site.long_round_trip(lazy):
        # The process measures a pause by its recent waits, so all of them must be slow.
        for _ in range(WAIT_SAMPLES + 8):
            row.hand_to(lazy, reader, "read")
        assert rule.violations_on_lazy_follower(site, lazy, reader) == set()


def test_replaced_leader_serves_no_stale_read_under_its_write_lock(site: Site) -> None:
    site.override_settings()
    assert rule.stale_readers_on_replaced_leader(site) == set()


def test_loop_that_never_pauses_lags_by_a_second_at_most(site: Site) -> None:
    assert max(rule.lags_of_a_loop(site, follower(site))) <= rule.LOOP_LAG_S_MAX


@pytest.fixture(scope="module")
def earlier_sources(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack_with_current_tests(WITHOUT_WAITS, tmp_path_factory.mktemp("release"))


def test_only_requests_have_current_data_in_the_earlier_release(
    site: Site, earlier_sources: Path
) -> None:
    lazy = follower(site)
    with site.running_sources(earlier_sources, lazy):
        found = {reader: rule.violations_on_lazy_follower(site, lazy, reader) for reader in READERS}
    violations = {
        f"{kind} in {table}" for kind in ("a stale read", "a lost update") for table in FIELDS
    }
    assert found == {r: violations if r in BACKGROUND_READERS else set() for r in READERS}


@pytest.mark.slow
def test_replaced_leader_serves_stale_reads_in_the_earlier_release(
    site: Site, earlier_sources: Path
) -> None:
    """A read must begin while the old leader still grants its lock, so the case is repeated."""
    missing = set(READERS)

    def run_again() -> str:
        with site.running_sources(earlier_sources, site.unite_leadership()):
            missing.difference_update(rule.stale_readers_on_replaced_leader(site))
        return ", ".join(sorted(missing))

    wait_while(run_again, "stale reads")


@pytest.mark.slow
def test_random_handovers_fail_the_check_in_the_earlier_release(
    site: Site, earlier_sources: Path
) -> None:
    missing = {name for name, flow in FLOWS.items() if flow.other_readers}

    def run_again() -> str:
        report = Run(site, Plan(next(_numbers), seconds=10)).complete()
        missing.difference_update(
            f for f, found in report.violations.items() if found.counterexample
        )
        return ", ".join(sorted(missing))

    with site.running_sources(earlier_sources, *site.names):
        wait_while(run_again, "violations", timeout_s=600)


class Document:
    """A new document, and the requests that one machine's servers receive for it."""

    def __init__(self, site: Site, machine: str) -> None:
        self.name = f"document-{next(_numbers)}"
        self.servers = [*site.processes[machine].web.values()]
        self._token = sign_up(site, self.name)
        data = {"name": self.name, "title": "old", "text": "old"}
        assert send(self.servers[0], Request("POST", "/documents", data, self._token)).status == 201
        site.assert_equal()

    def request(self, method: str, data: object = None) -> Request:
        return Request(method, f"/documents/{self.name}", data, self._token)

    def get(self) -> list[Response]:
        return [send(web, self.request("GET")) for web in self.servers]

    def await_current_reads(self) -> None:
        wait_until(
            lambda: not any(response.failed_waits for response in self.get()),
            "the servers to wait for current data again",
            pause_s_min=0.2,
        )


@contextmanager
def killed(site: Site, names: list[str]) -> Iterator[None]:
    site.kill(*names)
    try:
        yield
    finally:
        site.start(*names)
        site.settle()


@pytest.mark.parametrize("outage", ["no majority", "no local raftnode"])
def test_outage_leaves_the_site_readable_and_nothing_stale_is_saved(
    site: Site, outage: str, tmp_path: Path
) -> None:
    site.override_settings()
    machine, other = site.followers()
    document = Document(site, machine)
    site.override_settings(COMMIT_TIMEOUT_S=1)
    down = [machine] if outage == "no local raftnode" else [other, site.leader()]
    with ThreadPoolExecutor() as pool:
        try:
            with killed(site, down):
                for response in document.get() + document.get():
                    assert (response.status, response.failed_waits) == (200, {"default"})
                    assert response.data["title"] == "old"
                request = Request("POST", f"/test/paused/{document.name}?signals={tmp_path}")
                paused = [pool.submit(send, web, request) for web in document.servers]
                wait_until(lambda: len([*tmp_path.glob("read-*")]) == 2, "the stale reads")
            # The cluster works again, and another client changes what those requests have read.
            site.override_settings()
            patch = document.request("PATCH", {"title": "new"})
            assert site.processes[other].send("wsgi", patch).status == 200
        finally:
            (tmp_path / "may-write").touch()
    for future in paused:
        response = future.result()
        assert (response.status, response.data["code"]) == (503, "unavailable")
    document.await_current_reads()
    for response in document.get():
        assert (response.data["title"], response.data["text"]) == ("new", "old")
    for web in document.servers:
        assert send(web, document.request("PATCH", {"text": "sent again"})).status == 200


def test_outage_leaves_uploads_readable_but_calls_none_missing(site: Site) -> None:
    machine = follower(site)
    name = f"upload-{next(_numbers)}"
    token = sign_up(site, name)
    web = site.processes[machine].web["wsgi"]
    existing, missing = (Request("GET", f"/files/{n}", token=token) for n in (name, f"no-{name}"))
    assert send(web, Request("PUT", existing.path, {"value": "text"}, token)).status == 200
    with killed(site, [other for other in site.names if other != machine]):
        response = send(web, existing)
        assert (response.status, response.data) == (200, {"value": "text"})
        assert send(web, missing).status == 503
    wait_until(lambda: not send(web, existing).failed_waits, "current reads", pause_s_min=0.2)
    assert send(web, missing).status == 404
