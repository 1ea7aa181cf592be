"""Count a site's requests and bytes with a proxy in front of SeaweedFS (`weed` on the PATH).

month: One node holds random data, and its clocks skip a day at a time. Each day has one write, the
archive's maintenance and a daily backup. The rehearsal is weekly, or nightly as with Celery in
earlier releases. After 16 days, when the first files have expired, four weeks are measured and
scaled to 30 days. The polls of the skipped hours are not included.

idle: Three nodes run in real time, with a cache, uploads and the channel layer. Each node has a
Celery worker and a scheduler. There are no visitors and no tasks.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import positive_seconds
from benchmarks.operations.bucket import simulated_days
from benchmarks.operations.bucket.meter import Meter, Request
from benchmarks.operations.bucket.simulated_days import DAY, FINISHED_RUNS, REQUESTED_RUNS
from tests.support.archive.s3 import S3Server
from tests.support.harness import STEADY, Cluster, releases
from tests.support.waiting import wait_until

PACKAGE = "benchmarks.operations.bucket"
WARM_UP_DAYS = 16
MEASURED_DAYS = 28
ARCHIVED_ALIASES = ("default", "files")
SETTLING_S = 40
"""How long the nodes of a new cluster may keep looking for its first base backup."""


def create_cluster(directory: Path, size: int, release: str | None) -> Cluster:
    settings = f"{PACKAGE}.settings"
    cluster = Cluster(directory, size, django_settings=settings, COMMIT_TIMEOUT_S=60, **STEADY)
    if release:
        (root := directory / "release").mkdir()
        releases.unpack(release, root)
        package = PACKAGE.replace(".", "/")
        releases.add_current_tests(root, package)
        cluster.roots = dict.fromkeys(cluster.names, root)
    return cluster


def has_base(cluster: Cluster, name: str, alias: str = "default") -> bool:
    return bool(cluster.await_status(name, alias)["archive"]["complete_since"])


def maintain(cluster: Cluster, counters: memoryview) -> None:
    """Wait until all entries are archived, and run the archive's maintenance once."""
    index = cluster.await_status("n1")["applied_index"]
    wait_until(
        lambda: cluster.await_status("n1")["archive"]["index"] >= index,
        "the last entry",
        pause_s_min=0.1,
    )
    counters[REQUESTED_RUNS] += 1
    wait_until(lambda: counters[FINISHED_RUNS] == counters[REQUESTED_RUNS], "the maintenance")


def month(directory: Path, meter: Meter, options: argparse.Namespace) -> str:
    path = directory / "counters"
    path.write_bytes(bytes(simulated_days.FILE_BYTES))
    counters = simulated_days.open_counters(path)
    os.environ[simulated_days.VARIABLE] = str(path)
    size = options.mib * 2**20
    requests: dict[str, list[Request]] = defaultdict(list)
    with create_cluster(directory, 1, options.release) as cluster:
        cluster.start_and_migrate()
        worker = cluster.worker("n1")
        worker.call("fill", size)
        wait_until(partial(has_base, cluster, "n1"), "the first base backup")
        for day in range(1, WARM_UP_DAYS + MEASURED_DAYS + 1):
            with meter.recording(requests["Archive"]):
                counters[DAY] = day
                worker.call("change", size * options.change / 100)
                maintain(cluster, counters)
                maintain(cluster, counters)  # This run prunes what a new base has made obsolete.
            with meter.recording(requests["Daily backups"]):
                worker.call("back_up")
            if day <= WARM_UP_DAYS:
                requests.clear()
            elif options.release or day % 7 == 0:
                with meter.recording(requests["Rehearsals"]):
                    worker.call("rehearse")
        cluster.assert_quiet_logs()
        return month_table(requests, cluster.database("n1").stat().st_size)


def month_table(requests_by_job: dict[str, list[Request]], database_bytes: int) -> str:
    scale = 30 / MEASURED_DAYS
    total = [request for requests in requests_by_job.values() for request in requests]
    rows = []
    for job, requests in (requests_by_job | {"Total": total}).items():
        uploaded = sum(request.uploaded for request in requests) / database_bytes
        downloaded = sum(request.downloaded for request in requests) / database_bytes
        rows.append([job, *(figure(scale * n) for n in (uploaded, downloaded, len(requests)))])
    title = f"30 days of a database of {database_bytes / 2**20:.1f} MiB"
    return markdown([title, "Copies uploaded", "Copies downloaded", "Requests"], rows)


def idle(directory: Path, meter: Meter, options: argparse.Namespace) -> str:
    worker_command = ["worker", "--pool=threads"]
    if options.events:
        worker_command.append("--task-events")
    requests: list[Request] = []
    with create_cluster(directory, 3, options.release) as cluster:
        cluster.start_and_migrate()
        cluster.files += ["cache.sqlite3", "files.sqlite3"]
        processes = [
            cluster.spawn(name, ["celery", "-A", f"{PACKAGE}.workload", *command], log="celery.log")
            for name in cluster.names
            for command in ([*worker_command, "-n", name], ["beat"])
        ]
        wait_until(partial(cluster.worker("n1").call, "is_celery_ready", 3), "Celery to start")
        for alias in ARCHIVED_ALIASES:
            wait_until(partial(has_base, cluster, "n1", alias), "the first base backup")
        time.sleep(SETTLING_S)
        with meter.recording(requests):
            time.sleep(options.seconds)
        assert all(process.poll() is None for process in processes), "A Celery process has exited."
        print(cluster.await_status("n1")["health"]["summary"], end="\n\n")
    return idle_table(requests, options.seconds / 60)


def idle_table(requests: list[Request], minutes: float) -> str:
    kinds = sorted({request.kind for request in requests})
    rows = []
    for alias in ARCHIVED_ALIASES:
        counts = Counter(request.kind for request in requests if f"/{alias}/" in request.target)
        values = [*(counts[kind] for kind in kinds), counts.total()]
        rows.append([alias, *(figure(value / minutes) for value in values)])
    return markdown(["Requests per minute", *kinds, "Total"], rows)


SCENARIOS = {"month": month, "idle": idle}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("scenario", nargs="?", choices=SCENARIOS, default="month")
    parser.add_argument("--release", choices=["0.6"], help="measure an earlier release instead")
    parser.add_argument("--mib", type=int, default=8, help="month: the size of the data")
    parser.add_argument(
        "--change", type=float, default=0.1, help="month: the percentage that is rewritten each day"
    )
    parser.add_argument("--seconds", type=positive_seconds, default=600, help="idle: the duration")
    parser.add_argument("--events", action="store_true", help="idle: enable Celery's events")


def main(options: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as name, ExitStack() as stack:
        directory = Path(name)
        os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.settings")
        server = stack.enter_context(closing(S3Server(directory / "s3")))
        server.launch()
        server.make_bucket()
        meter = stack.enter_context(closing(Meter(server.port)))
        endpoint = {"endpoint_url": f"http://127.0.0.1:{meter.server_port}"}
        os.environ["BENCH_BUCKET"] = json.dumps(server.options | endpoint)
        print(SCENARIOS[options.scenario](directory, meter, options))
