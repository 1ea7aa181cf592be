"""`python -m benchmarks.events` compares writes with and without a subscription to their table.

Two clusters run side by side, and take turns as in `encryption.py`. With `--watcher`, the benchmark
instead measures how soon a watcher sees a local write, and what an idle watcher costs.
"""

from __future__ import annotations

import argparse
import itertools
import tempfile
from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.systems import SETTINGS
from tests.support.harness import Cluster

WORKLOADS = ("create", "update", "atomic")
SUBSCRIBE = "from raftdjango.events import watch; watch(Item)"
FILL = """
from django.db import connection
from raftdjango.backends.sqlite3.replication import replication_of
with replication_of(connection).as_statements(), connection.cursor() as cursor:
    cursor.execute(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})"
        " INSERT INTO project_item (owner, name, note, token, price, weight, active, count, created)"
        " SELECT 1, 'item', '', '', 1, 1, 1, 0, '2026-01-01' FROM n"
    )
"""
UPDATE_ALL = """
import time
from django.db.models import F
began = time.perf_counter()
Item.objects.filter(owner=1).update(count=F("count") + 1)
print(time.perf_counter() - began)
"""
WATCH = """
import statistics, threading, time
from raftdjango.events import watch
changes, written_at, delays = watch(Item), [], []
def follow(changes=changes, written_at=written_at, delays=delays, time=time):
    for _ in changes:
        delays.append(time.perf_counter() - written_at[len(delays)])
threading.Thread(target=follow, daemon=True).start()
for _ in range({turns}):
    time.sleep(0.083)
    written_at.append(time.perf_counter())
    Item.objects.create(owner=1, name="item", price=1, created="2026-01-01T00:00Z")
time.sleep(1)
began = time.process_time()
time.sleep({idle_s})
print(statistics.median(delays), (time.process_time() - began) / {idle_s})
"""


def shell(cluster: Cluster, code: str) -> str:
    """Run code on the leader's machine, and return what it prints."""
    done = cluster.manage(cluster.leader(), "shell", "--verbosity=0", "--command", code)
    assert done.returncode == 0, done.stderr
    return done.stdout


def measure_watcher(options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="raftdjango-") as directory,
        Cluster(Path(directory), django_settings=SETTINGS, COMMIT_TIMEOUT_S=60) as cluster,
    ):
        cluster.start_and_migrate()
        output = shell(cluster, WATCH.format(turns=options.turns, idle_s=options.idle_s))
    delay_s, idle_share = map(float, output.split())
    print(f"{1000 * delay_s:6.2f} ms from the start of `create()` to the change (median)")
    print(f"{100 * idle_share:6.2f} % of a processor for a process with an idle watcher")


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.events", description=__doc__)
    parser.add_argument("--turns", type=int, default=40)
    parser.add_argument("--rows", type=int, default=1_000_000, help="of the large update")
    parser.add_argument("--watcher", action="store_true", help="measure a watcher instead")
    parser.add_argument("--idle-s", type=float, default=10, help="with --watcher")
    options = parser.parse_args()
    if options.watcher:
        measure_watcher(options)
        return
    times: dict[tuple[str, int], list[float]] = defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="raftdjango-") as directory, ExitStack() as stack:
        clusters = [
            stack.enter_context(Cluster(path, django_settings=SETTINGS, COMMIT_TIMEOUT_S=60))
            for path in (Path(directory, "without"), Path(directory, "with"))
        ]
        for cluster in clusters:
            cluster.start_and_migrate()
        shell(clusters[1], SUBSCRIBE)
        workers = [cluster.worker(cluster.leader()) for cluster in clusters]
        for _, workload, at in itertools.product(range(options.turns), WORKLOADS, (0, 1)):
            times[f"`{workload}`", at] += workers[at].call("time_writes", workload)
        for at, cluster in enumerate(clusters):
            shell(cluster, FILL.format(rows=options.rows))
            shell(cluster, "Item.objects.filter(owner=0).delete()")
            times[f"`update()` of {options.rows:,} rows", at] = [float(shell(cluster, UPDATE_ALL))]
            cluster.close()
    print("| median | without a subscription | with one | ratio |\n|---|---|---|---|")
    for name in dict.fromkeys(name for name, _ in times):
        plain, watched = (1000 * median(times[name, at]) for at in (0, 1))
        print(f"| {name} | {plain:,.2f} ms | {watched:,.2f} ms | {watched / plain:.2f} |")


if __name__ == "__main__":
    main()
