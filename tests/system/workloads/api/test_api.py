"""HTTP clients use one site with machines that differ, during failovers and outages."""

from __future__ import annotations

import random
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import pytest

from tests.support.waiting import wait_until, wait_while
from tests.system.workloads.api.client import Request, Response, send
from tests.system.workloads.api.flows import FLOWS
from tests.system.workloads.api.runner import FAILOVERS, FAULTS, Plan, Run, sign_up
from tests.system.workloads.api.site import DIFFERENCES, PROTOCOLS, Server, Site

pytestmark = pytest.mark.cluster

_numbers = count(random.randrange(1_000_000))
"""Seeds and names, which must differ between the tests of one site."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("api")) as site:
        site.begin()
        yield site


def test_requests_see_earlier_writes_and_none_fails_in_a_failover(site: Site) -> None:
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


class Document:
    """A new document, and the requests that one machine's servers receive for it."""

    def __init__(self, site: Site, machine: str) -> None:
        self.name = f"document-{next(_numbers)}"
        self.servers = [site.servers[Server(machine, protocol)] for protocol in PROTOCOLS]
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
            assert send(site.servers[Server(other, "wsgi")], patch).status == 200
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
