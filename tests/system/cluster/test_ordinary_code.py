"""Ordinary Django code waits for other writers instead of failing.

Several processes run code without any retry at the same moment, on one machine and on several,
while a process on another machine creates ten rows a second. No conflict may reach the code, and
none of its writes may be lost.
"""

from __future__ import annotations

import json

import pytest

from tests.support.harness import STEADY
from tests.system.cluster.sites import NEVER_S, ROUNDS, THREE, Site

SETTINGS = STEADY
pytestmark = pytest.mark.usefixtures("traffic")


# -- many rows ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_clearsessions_deletes_many_sessions(site: Site, case: str) -> None:
    worker = site.worker(0)
    for start in range(0, 40_000, 4_000):
        worker.call("add_sessions", case, start, start + 4_000)
    site.see_traffic(case)
    worker.call("command", "clearsessions")
    assert worker.call("count_sessions") == 0


# `loaddata` never yields the write lock. With the default timeout, the background writer would fail
# if the load took more than 35 s.
@pytest.mark.sampled(every=2)
@pytest.mark.parametrize("traffic", [{"timeout": NEVER_S}], indirect=True, ids=["patient"])
@pytest.mark.parametrize(("rows", "tags_each"), [(100, 30), (1_500, 1)])
def test_loaddata_loads_a_fixture(site: Site, case: str, rows: int, tags_each: int) -> None:
    worker = site.worker(0)
    tags = worker.call("make_tags", case, tags_each)
    fixture = site.directory / f"{case}.json"
    fixture.write_text(
        json.dumps(
            [
                {"model": "project.account", "fields": {"name": f"{case}-{n}", "tags": tags}}
                for n in range(rows)
            ]
        )
    )
    site.see_traffic(case)
    worker.call("command", "loaddata", str(fixture))
    assert [len(tags) for tags in worker.call("tags_of", case)] == [tags_each] * rows


def test_large_bulk_create_and_delete_succeed_outside_atomic(site: Site, case: str) -> None:
    worker = site.worker(0)
    site.see_traffic(case)
    worker.call("create_many", case, 20_000)
    assert len(worker.call("items", f"{case}-")) == 20_000
    assert worker.call("delete_items", case) == 20_000
    assert worker.call("items", f"{case}-") == {}


@pytest.mark.slow
def test_large_delete_cascades_outside_atomic(site: Site, case: str) -> None:
    worker = site.worker(0)
    for part in range(4):
        worker.call("prepare_accounts", f"{case}-{part}", 2_500, ["first", "second"])
    site.see_traffic(case)
    deleted = worker.call("delete_accounts", case)
    assert deleted == {"project.Account": 10_000, "project.Account_tags": 20_000}


def test_slow_import_in_one_transaction_succeeds(site: Site, case: str) -> None:
    worker = site.worker(0)
    site.see_traffic(case)
    worker.call("import_rows", case, 100)
    assert worker.call("items", f"{case}-") == {f"{case}-{n}": n for n in range(100)}


def test_transaction_that_catches_all_errors_commits_after_losing_the_lock(
    site: Site, case: str
) -> None:
    rounds = 8
    rows = 20
    worker = site.worker(0)
    worker.call("create_many", case, rows)
    for n in range(rounds):
        assert worker.call("update_regardless", case, n) == []
    assert worker.call("items", f"{case}-") == {f"{case}-{n}": rounds for n in range(rows)}
    assert len(worker.call("items", f"{case} round")) == rounds


# -- requests -------------------------------------------------------------------------------------


def test_a_slow_request_is_answered_and_its_view_runs_once(site: Site, case: str) -> None:
    requests = 4
    site.see_traffic(case)
    assert site.at_once((0,), "post_order", case, requests) == [[200] * requests]
    worker = site.worker(0)
    assert worker.call("count_runs", case) == requests
    assert len(worker.call("items", f"{case}-")) == requests


@pytest.mark.parametrize("request_", ["get_count", "post_count", "get_count_by_hand"])
def test_concurrent_requests_lose_no_counter_update(site: Site, case: str, request_: str) -> None:
    rounds = ROUNDS
    processes = 6
    site.worker(0).call("create_account", case)
    # The first write of a GET view in each process can conflict, and protects the later writes.
    for number in range(processes):
        assert site.worker(0, number).call(request_, case, 0) == 200
    answers = site.at_once((0,) * processes, request_, case, rounds)
    assert answers == [[200] * rounds] * processes
    assert site.worker(0).call("balance", case) == -(rounds + 1) * processes


def test_requests_are_served_while_the_schema_changes(site: Site, case: str) -> None:
    stop = site.directory / f"{case} served"
    site.worker(0).call("create_account", case)
    servers = [site.worker(machine, number=1) for machine in range(3)]
    for number, server in enumerate(servers):
        server.call("catch_up")
        server.begin("serve_until", str(stop), case, f"{case}-{number}")
    try:
        site.new_worker(site.name(0)).call("change_schema", 2)
    finally:
        stop.touch()
        served = [server.result() for server in servers]
    assert all(served)
    assert site.look("balance", case) == -sum(served)
    assert len(site.look("items", f"{case}-")) == sum(served)


# -- the same row ---------------------------------------------------------------------------------


@pytest.mark.parametrize("action", ["take_one", "take_one_by_statement"])
def test_transactions_on_the_same_row_wait_for_each_other(
    site: Site, case: str, action: str
) -> None:
    site.worker(0).call("create_account", case)
    site.at_once(THREE, action, case)
    assert site.look("balance", case) == -ROUNDS * len(THREE)
