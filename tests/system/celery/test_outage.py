"""Workers and schedulers outlast an outage, whether it begins before their start or during a task."""

from __future__ import annotations

from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from tests.support.waiting import wait_until
from tests.system.celery.brokers import Itself, Redis
from tests.system.celery.machines import Machines

pytestmark = pytest.mark.cluster

MODULE = "tests.system.celery.querying_tasks"


@pytest.mark.parametrize(
    "broker",
    ["itself", pytest.param("redis", marks=[pytest.mark.slow, pytest.mark.needs("redis-server")])],
)
def test_no_task_is_lost_or_repeated_in_an_outage(tmp_path: Path, broker: str) -> None:
    def await_log(name: str, log: str, text: str) -> None:
        wait_until(lambda: text in site.log_path(name, log).read_text(), f"{text!r} on {name}")

    def send(name: str, queue: str) -> None:
        site.call("n1", "send_task", f"{MODULE}.email_and_read", [name, str(go_file)], queue)

    go_file = tmp_path / "go"
    with ExitStack() as stack:
        site = stack.enter_context(Machines(tmp_path, Itself(), COMMIT_TIMEOUT_S=60))
        if broker == "redis":
            site.broker = stack.enter_context(closing(Redis(tmp_path / "redis")))
            del site.broker.settings["CELERY_BROKER_TRANSPORT_OPTIONS"]  # No task may run twice.
            site.broker.start()
        site.start_and_migrate()
        site.call("n1", "every", 1, "periodic")
        send("running", "n1")
        send("queued", "n1")
        send("loading", "n2")

        site.broker.settings["CELERY_IMPORTS"] = [MODULE]
        site.settings["COMMIT_TIMEOUT_S"] = 1
        site.run("worker", "n1", options=("--queues=n1,celery",))
        wait_until(lambda: site.notes("email"), "the first task")
        site.kill("n2", "n3")
        go_file.touch()
        site.run("worker", "n2", options=("--queues=n2", "--pool=solo"))
        del site.broker.settings["CELERY_IMPORTS"]
        site.run("beat", "n1")
        await_log("n1", "worker.log", "pauses until the cluster is available")
        await_log("n2", "worker.log", "pauses until the cluster is available")
        await_log("n1", "beat.log", "cannot send tasks right now")
        assert site.notes("read") == []

        site.settings["COMMIT_TIMEOUT_S"] = 60
        site.start("n2")
        wait_until(lambda: len(site.notes("read")) >= 3, "all tasks")
        wait_until(lambda: site.runs("periodic"), "a periodic task")
        for kind in ("email", "read"):
            names = sorted(note["name"] for note in site.notes(kind))
            assert names == ["loading", "queued", "running"]
