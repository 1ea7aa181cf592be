"""Compare the cluster with Redis as Celery's broker.

Each of three nodes runs a worker with the prefork pool. Tasks are empty, are acknowledged late and
have no result. The cluster's queues are in a separate database. Redis is measured twice: syncing
every write to disk, and in memory only.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import celery

from benchmarks.common.tables import comparison, figure, median_and_tail
from benchmarks.common.timing import add_seconds_option, time_calls
from benchmarks.services.redis_server import running_redis
from tests.support.harness import Cluster
from tests.support.waiting import TIMEOUT_S, wait_until

app = celery.Celery("benchmarks")
app.conf.update(task_acks_late=True, task_ignore_result=True)

REDIS_OPTIONS = {
    "Redis, `appendfsync always`": ["--appendonly", "yes", "--appendfsync", "always"],
    "Redis in memory": [],
}
STARTS = "BENCH_STARTS"
"""The environment variable that names the file where tasks record their send and start times."""
PAUSE_S = 0.083
"""The pause between individual tasks.

It is long enough for the workers to become idle, and differs from every polling interval.
"""


@app.task(name="empty")
def empty(sent: float) -> None:
    began = time.monotonic()  # All processes of a machine share this clock.
    with Path(os.environ[STARTS]).open("a") as file:
        file.write(f"{sent} {began}\n")


def send(seconds: float, pause_s: float = 0.0) -> list[float]:
    """Send tasks, and return how long each `delay()` took. This runs in an application process."""
    return time_calls(seconds, lambda: empty.delay(time.monotonic()), pause_s)


def are_workers_ready() -> bool:
    return len(app.control.ping(limit=3, timeout=5)) == 3


def await_starts(count: int) -> list[tuple[float, ...]]:
    """Wait until `count` tasks have started, then return their times and clear the file."""
    file = Path(os.environ[STARTS])
    for _ in range(int(5 * TIMEOUT_S)):  # `wait_until` polls too often, which would cost CPU time.
        if (text := file.read_text()).count("\n") >= count:
            file.write_text("")
            return [tuple(map(float, line.split())) for line in text.splitlines()]
        time.sleep(0.2)
    raise AssertionError(f"Timed out waiting for {count} tasks to start.")


def measure(cluster: Cluster, seconds: float) -> dict[str, str]:
    """Send tasks from the followers of the queues' database, and return a column of the table."""
    leader = cluster.await_status("n1", "tasks")["leader"]
    senders = [cluster.worker(name) for name in cluster.names if name != leader]
    wait_until(lambda: senders[0].call("are_workers_ready"), "the workers to respond")
    for sender in senders:
        await_starts(len(sender.call("send", 0.5)))  # Warm up.

    durations_s = senders[0].call("send", seconds, PAUSE_S)
    waits_s = [started - sent for sent, started in await_starts(len(durations_s))]

    for sender in senders:
        sender.begin("send", seconds)
    count = sum(len(sender.result()) for sender in senders)
    sent, started = zip(*await_starts(count), strict=True)
    return {
        "Duration of `delay()` (ms)": median_and_tail(durations_s),
        "Time from `delay()` until the task starts (ms)": median_and_tail(waits_s),
        "Tasks per second, sent and run": figure(count / (max(started) - min(sent))),
    }


@contextmanager
def workers(cluster: Cluster, url: str, concurrency: int) -> Iterator[None]:
    """Run a worker on each node. New senders use the same broker."""
    os.environ["CELERY_BROKER_URL"] = url
    command = [
        "celery",
        "-A",
        "benchmarks.services.tasks",
        "worker",
        f"--concurrency={concurrency}",
    ]
    started = [cluster.spawn(n, [*command, "-n", n], log="celery.log") for n in cluster.names]
    yield
    cluster.dismiss_workers()
    for process in started:
        process.terminate()
    for process in started:
        process.wait(TIMEOUT_S)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--concurrency", type=int, default=4, help="the processes per worker")
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    print(f"Celery {celery.__version__}")
    columns = {}
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as name, ExitStack() as stack:
        directory = Path(name)
        os.environ[STARTS] = str(directory / "starts")
        (directory / "starts").touch()
        settings = "benchmarks.services.task_settings"
        cluster = stack.enter_context(Cluster(directory, django_settings=settings))
        cluster.start_and_migrate()
        cluster.files.append("tasks.sqlite3")
        done = cluster.manage("n1", "migrate", "--database=tasks", "raftdjango_celery")
        assert done.returncode == 0, done.stderr
        cluster.settle()
        urls = {"raftdjango": "raftdjango://tasks"}
        for title, redis_options in REDIS_OPTIONS.items():
            port = stack.enter_context(running_redis(directory, *redis_options))
            urls[title] = f"redis://127.0.0.1:{port}"
        for title, url in urls.items():
            with workers(cluster, url, options.concurrency):
                columns[title] = measure(cluster, options.seconds)
    print(comparison("Median (99th percentile)", columns))
