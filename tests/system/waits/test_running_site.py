"""An idle site never waits, and a busy site's waits outlast a failover and a rolling restart."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.celery.brokers import Itself, Redis
from tests.system.waits.site import Site

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def running_site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("waits"), COMMIT_TIMEOUT_S=60) as site:
        site.start_and_migrate()
        yield site
        site.assert_equal()


@pytest.fixture
def site(running_site: Site) -> Iterator[Site]:
    running_site.broker = Itself()
    running_site.forget_notes()
    yield running_site
    for kind, name in list(running_site.processes):
        running_site.stop_process(kind, name)
    running_site.dismiss_workers()


@pytest.mark.parametrize("idle_s", [4, pytest.param(60, marks=pytest.mark.slow)])
def test_an_idle_site_makes_no_round_trips_for_reads(site: Site, idle_s: int) -> None:
    worker_log = site.log_path("n2", "worker.log")
    worker_log.unlink(missing_ok=True)  # An earlier test's worker has also said that it was ready.
    site.run("beat", "n1", "n2")
    site.run("worker", "n2")
    alerts = ["django", "raftctl", "alerts", "--no-email"]
    site.processes["alerts", "n3"] = site.spawn("n3", alerts, log="alerts.log")
    site.worker("n3").begin("listen")
    web = site.worker("n1")
    wait_until(lambda: " ready." in worker_log.read_text(), "the worker")
    wait_until(lambda: site.notes("listening"), "the listener")
    wait_until(lambda: web.call("has_scheduler"), "an active scheduler")
    started_at = time.monotonic()
    refreshes_at_start = site.notes("refresh")

    def has_been_idle() -> bool:
        assert web.call("check_health") in {200, 503}
        return time.monotonic() > started_at + idle_s

    wait_until(has_been_idle, "an idle period", timeout_s=idle_s + TIMEOUT_S, pause_s_min=0.5)
    assert all(process.poll() is None for process in site.processes.values())
    assert site.notes("wait") == []
    assert site.notes("refresh") == refreshes_at_start


@pytest.mark.parametrize(
    "broker",
    ["itself", pytest.param("redis", marks=[pytest.mark.slow, pytest.mark.needs("redis-server")])],
)
def test_no_task_or_request_fails_in_a_failover_or_a_rolling_restart(
    site: Site, broker: str, tmp_path: Path
) -> None:
    def await_progress() -> None:
        for name in site.names:
            site.await_ready(name)
        count = len(site.notes("incremented"))
        wait_until(lambda: len(site.notes("incremented")) > count + 3, "further tasks")

    with ExitStack() as stack:
        if broker == "redis":
            site.broker = stack.enter_context(closing(Redis(tmp_path / "redis")))
            del site.broker.settings["CELERY_BROKER_TRANSPORT_OPTIONS"]  # No task may run twice.
            site.broker.start()
        stop_file = tmp_path / "stop"
        leader = site.leader()
        machines = [leader, site.followers()[0]]
        site.run("worker", *machines)
        webs = [site.worker(name) for name in machines]
        for name, web in zip(machines, webs, strict=True):
            web.begin("order_until", str(stop_file), f"{broker}-{name}")
        await_progress()

        site.kill(leader)
        site.leader(*site.running)
        site.start(leader)
        await_progress()
        for name in site.names:
            site.restart_with(name, site.roots[name])
            await_progress()

        stop_file.touch()
        orders = [order for web in webs for order in web.result()]
        wait_until(lambda: len(site.notes("incremented")) >= len(orders), "all tasks")
        assert [note for note in site.notes("incremented") if note["error"]] == []
        assert site.worker("n1").call("items", broker) == dict.fromkeys(orders, 2)
        for name in machines:
            site.stop_process("worker", name)


@pytest.mark.slow
def test_a_transaction_that_waits_for_readers_on_its_machine_does_not_deadlock(
    site: Site, tmp_path: Path
) -> None:
    """The transaction blocks the applier, and therefore the readers, until it is made to yield."""
    name = site.followers()[0]
    holder = site.worker(name).begin("read_beside_a_transaction", str(tmp_path / "go"))
    wait_until(lambda: site.notes("holding"), "the transaction")
    # An entry that needs no write lock is committed while the transaction is open.
    with closing(site.client(site.leader())) as client:
        client.refresh(timeout_s=TIMEOUT_S, by_entry=True)
    (tmp_path / "go").touch()
    assert holder.result() == [0, 0]
