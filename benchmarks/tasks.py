"""`python -m benchmarks.tasks` compares the cluster with Redis as Celery's broker.

Each of three nodes runs a worker with the prefork pool. Tasks are empty, are acknowledged late and
have no result. The cluster's queues are in a separate database. Redis is measured twice: syncing
every write to disk, and in memory only.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from statistics import mean, median, quantiles

from celery import Celery
from redis import Redis as Client

from benchmarks.encryption import time_writes
from benchmarks.processes import threads_cpu_s
from tests.support.harness import Cluster
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.celery.brokers import Redis

__all__ = ["time_writes"]

app = Celery("benchmarks")
app.conf.update(task_acks_late=True, task_ignore_result=True)

STARTS = "BENCH_STARTS"
"""The environment variable that names the file where tasks record their send and start times."""
PAUSE_S = 0.083
"""The pause between single tasks. It lets the workers become idle, and matches no poll interval."""
SITE_TURNS = 8


@app.task(name="empty")
def empty(sent: float) -> None:
    began = time.monotonic()  # All processes of a machine share this clock.
    with Path(os.environ[STARTS]).open("a") as file:
        file.write(f"{sent} {began}\n")


def send(count: int, pause_s: float = 0.0) -> list[float]:
    """Send tasks one by one, and return how long each `delay()` took. This runs on a node."""
    took = []
    for _ in range(count):
        began = time.monotonic()
        empty.delay(began)
        took.append(time.monotonic() - began)
        time.sleep(pause_s)
    return took


def consume(is_on: bool) -> bool:
    """Start or stop task consumption. Return whether all three workers replied."""
    command = app.control.add_consumer if is_on else app.control.cancel_consumer
    return len(command("celery", reply=True, limit=3, timeout=5)) == 3


class Bench:
    """Three workers of one broker, and a sender on a follower of the queues' database."""

    def __init__(self, cluster: Cluster, options: argparse.Namespace, pids: list[int]) -> None:
        self.cluster = cluster
        self.options = options
        self.worker_pids = pids
        self.file = Path(os.environ[STARTS])
        leader = cluster.await_status("n1", "tasks")["leader"]
        self.senders = [cluster.worker(name) for name in cluster.names if name != leader]
        self.sender = self.senders[0]

    def starts(self, count: int) -> list[tuple[float, ...]]:
        """Wait until `count` tasks have started, then return their times and clear the file."""
        for _ in range(int(5 * TIMEOUT_S)):  # `wait_until` polls too often, which would cost CPU.
            if (text := self.file.read_text()).count("\n") >= count:
                self.file.write_text("")
                return [tuple(map(float, line.split())) for line in text.splitlines()]
            time.sleep(0.2)
        raise AssertionError(f"Not all of {count} tasks have begun.")

    def fill(self) -> None:
        """Send the tasks from two machines at once."""
        for sender in self.senders:
            sender.begin("send", self.options.tasks // 2)
        for sender in self.senders:
            sender.result()

    def consume(self, is_on: bool) -> None:
        wait_until(lambda: self.sender.call("consume", is_on), "the workers to answer")

    def entries(self) -> int:
        statuses = (self.cluster.await_status("n1", alias) for alias in self.cluster.databases)
        return sum(status["last_index"] for status in statuses)

    def workers_cpu_s(self) -> float:
        """Return the mean CPU time of the workers' main processes."""
        return mean(map(threads_cpu_s, self.worker_pids))

    def site_writes(self, goes_on: Callable[[int], bool]) -> str:
        """Time writes to the default database, and return their median and 99th percentile."""
        times: list[float] = []
        turn = 0
        while goes_on(turn):
            times += self.sender.call("time_writes", "create")
            turn += 1
        return spread(times)

    def run(self) -> Iterator[tuple[str, str]]:
        """Yield the name and the value of each figure."""
        options = self.options
        count = self.options.tasks // 2 * 2
        self.consume(True)
        self.sender.call("send", 30)
        self.starts(30)

        took = self.sender.call("send", options.singles, PAUSE_S)
        waits = [began - sent for sent, began in self.starts(options.singles)]
        yield "`delay()` returns", spread(took)
        yield "from `delay()` to the task's start", spread(waits)

        time.sleep(1)
        before = self.entries()
        cpu_before_s = self.workers_cpu_s()
        time.sleep(options.idle_s)
        idle_share = (self.workers_cpu_s() - cpu_before_s) / options.idle_s
        yield "processor time of an idle worker", f"{100 * idle_share:.2f} %"
        yield (
            f"entries that idle workers append in {options.idle_s} s",
            f"{self.entries() - before}",
        )
        if options.no_load:
            return
        quiet = self.site_writes(lambda turn: turn < SITE_TURNS)
        yield "a write of the site, beside idle workers", quiet

        self.fill()
        sent, began = zip(*self.starts(count), strict=True)
        yield "tasks a second, sent and run", f"{count / (max(began) - min(sent)):,.0f}"

        self.consume(False)
        self.fill()
        self.consume(True)
        _, began = zip(*self.starts(count), strict=True)
        yield "tasks a second, from a full queue", f"{count / (max(began) - min(began)):,.0f}"

        self.consume(False)
        self.fill()
        self.consume(True)
        busy = self.site_writes(lambda turn: not turn or self.file.read_text().count("\n") < count)
        self.starts(count)
        yield "a write of the site, while they empty that queue", busy


def spread(seconds: list[float]) -> str:
    slow = quantiles(seconds, n=100, method="inclusive")[-1]
    return f"{1000 * median(seconds):.1f} ms ({1000 * slow:.0f})"


@contextmanager
def workers(cluster: Cluster, url: str, concurrency: int) -> Iterator[list[int]]:
    """Run a worker on each node, and yield their pids. New senders use the same broker."""
    os.environ["CELERY_BROKER_URL"] = url
    command = ["celery", "-A", "benchmarks.tasks", "worker", f"--concurrency={concurrency}"]
    started = [cluster.spawn(n, [*command, "-n", n], log="celery.log") for n in cluster.names]
    yield [process.pid for process in started]
    cluster.dismiss_workers()
    for process in started:
        process.terminate()
    for process in started:
        process.wait(TIMEOUT_S)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.tasks", description=__doc__)
    parser.add_argument("--tasks", type=int, default=3000, help="in a full queue")
    parser.add_argument("--singles", type=int, default=200, help="tasks that are sent alone")
    parser.add_argument("--idle-s", type=int, default=10)
    parser.add_argument("--concurrency", type=int, default=4, help="of each worker")
    parser.add_argument("--no-load", action="store_true", help="only latency and idle workers")
    options = parser.parse_args()
    columns = {}
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as name, ExitStack() as stack:
        directory = Path(name)
        os.environ[STARTS] = str(directory / "starts")
        (directory / "starts").touch()
        settings = "benchmarks.project.task_settings"
        cluster = stack.enter_context(Cluster(directory, django_settings=settings))
        cluster.start_and_migrate()
        cluster.files.append("tasks.sqlite3")
        done = cluster.manage("n1", "migrate", "--database=tasks", "raftdjango_celery")
        assert done.returncode == 0, done.stderr
        cluster.settle()
        urls = {"raftdjango": "raftdjango://tasks"}
        for title, appends in {
            "Redis, `appendfsync always`": "yes",
            "Redis in memory": "no",
        }.items():
            redis = stack.enter_context(closing(Redis(directory / f"redis-{appends}")))
            redis.start()
            urls[title] = redis.settings["CELERY_BROKER_URL"]
            Client.from_url(urls[title]).config_set("appendonly", appends)
        for title, url in urls.items():
            with workers(cluster, url, options.concurrency) as pids:
                columns[title] = dict(Bench(cluster, options, pids).run())
    print(f"| median (99th percentile) | {' | '.join(columns)} |\n|{'---|' * (len(columns) + 1)}")
    for figure in columns["raftdjango"]:
        print(f"| {figure} | {' | '.join(column[figure] for column in columns.values())} |")


if __name__ == "__main__":
    main()
