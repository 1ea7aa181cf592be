"""`python -m benchmarks.plans` compares each write optimization with plain row capture.

A caller on one follower alternates between writing with and without the optimization. Meanwhile, a
writer on the other follower creates a row every 10 ms.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import threading
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any
from unittest import mock

from benchmarks.pages.network import HOST, Network
from benchmarks.processes import threads_cpu_s
from benchmarks.systems import RaftDjango
from benchmarks.workloads import new_item

if TYPE_CHECKING:
    from collections.abc import Callable

    from tests.support.harness import Cluster, Worker

BACKEND = "raftdjango.backends.sqlite3"
NEVER_BLIND = {f"{BACKEND}.planner.Planner._target_table": lambda *_: None}
NO_KEY = {f"{BACKEND}.blind.by_key.change_by_key": lambda *_: None}
WAYS: dict[str, dict[str, dict[str, Any]]] = {
    "create": {"unexecuted": {}, "rows": NEVER_BLIND},
    "save": {"by key": {}, "by condition": NO_KEY, "rows": NEVER_BLIND},
    "delete": {"counted": {}, "rows": NEVER_BLIND},
    "insert": {"pieces": {}, "rows": {f"{BACKEND}.large_inserts.CHUNKS_MIN": 10**9}},
}
"""The strategies for each kind of write, and the patches that force each strategy."""
CASES = [
    "create:20",
    "save:20",
    "delete:500",
    "delete:10000",
    "insert:30000",
    "insert:100000",
    "insert:400:100000",
]
FIGURES = [
    "caller, ms",
    "its CPU, ms",
    "leader, CPU ms",
    "requests",
    "lock held, ms",
    "other writer's longest wait, ms",
]

# These functions run in the application processes.

_calls: list[Callable[[], object]] = []
_waits_s: list[float] = []
_stop = threading.Event()
_beside: list[threading.Thread] = []


def prepare(kind: str, count: int, note_bytes: int = 150) -> None:
    """Prepare the next turn: `count` single writes, or one write of `count` rows."""
    from benchmarks.project.models import Item

    Item.objects.filter(owner=1).delete()
    items = [new_item(1, n) for n in range(count)]
    for item in items:
        item.note = "x" * note_bytes
    if kind in {"save", "delete"}:
        Item.objects.bulk_create(items)
        for item in items:
            item.count += 1
    if kind == "delete":
        _calls[:] = [Item.objects.filter(owner=1).delete]
    elif kind == "insert":
        _calls[:] = [partial(Item.objects.bulk_create, items)]
    else:
        _calls[:] = [item.save for item in items]


def write(kind: str, way: str) -> list[float]:
    """Run the prepared calls. Return wall time, CPU time, requests and lock time per call."""
    from django.db import connection

    replication: Any = connection.replication  # type: ignore[attr-defined]
    client = replication.client
    lock = replication.transaction.lock
    requests = []
    held_s = {}

    def noting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            requests.append(name)
            if lock.hold is not None:  # The last request of a holder releases the lock.
                held_s[lock.hold] = time.monotonic() - lock.hold.granted_at
            return method(*args, **kwargs)

        return call

    with ExitStack() as patches:
        for target, value in WAYS[kind][way].items():
            patches.enter_context(mock.patch(target, value))
        for name in ("lock", "propose"):
            patches.enter_context(
                mock.patch.object(client, name, noting(name, getattr(client, name)))
            )
        patches.enter_context(mock.patch.object(lock, "release_all", noting("", lock.release_all)))
        began = time.perf_counter()
        cpu = time.process_time()
        for call in _calls:
            call()
        took = time.perf_counter() - began
        cpu = time.process_time() - cpu
    totals = 1000 * took, 1000 * cpu, sum(map(bool, requests)), 1000 * sum(held_s.values())
    return [total / len(_calls) for total in totals]


def begin_beside() -> None:
    """Create rows in a thread, until `end_beside`."""
    from django.db import connection

    def create() -> None:
        while not _stop.wait(0.01) or not _waits_s:
            began = time.perf_counter()
            new_item(2, 0).save()
            _waits_s.append(time.perf_counter() - began)
        connection.close()

    _stop.clear()
    _waits_s.clear()
    _beside.append(threading.Thread(target=create))
    _beside[0].start()
    while not _waits_s:
        time.sleep(0.001)


def end_beside() -> float:
    """Return the longest wait in ms, ignoring the first write, which opens the connection."""
    _stop.set()
    _beside.pop().join()
    return 1000 * max(_waits_s[1:] or _waits_s)


# These functions run in the main process.


def turn(cluster: Cluster, caller: Worker, other: Worker, case: str, way: str) -> list[float]:
    """Return the `FIGURES` of one turn."""
    kind, *numbers = case.split(":")
    caller.call("prepare", kind, *map(int, numbers), timeout_s=600)
    cluster.settle()
    leader = cluster.nodes[cluster.leader()].pid
    other.call("begin_beside")
    before = threads_cpu_s(leader)
    took, cpu, requests, held = caller.call("write", kind, way, timeout_s=600)
    leader_ms = 1000 * (threads_cpu_s(leader) - before)
    calls = int(numbers[0]) if kind in {"create", "save"} else 1
    return [took, cpu, leader_ms / calls, requests, held, other.call("end_beside")]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.plans", description=__doc__)
    parser.add_argument("cases", nargs="*", default=CASES, help="KIND:COUNT or KIND:COUNT:BYTES")
    parser.add_argument("--delays", nargs="+", type=float, default=[0, 20], help="round trips, ms")
    parser.add_argument("--turns", type=int, default=5)
    options = parser.parse_args()
    os.environ["BENCH_SCRIPTS"] = "benchmarks.plans"
    with ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftdjango-bench-"))
        network = stack.enter_context(closing(Network()))
        cluster = stack.enter_context(RaftDjango(Path(directory)).cluster)
        for name in cluster.names:
            port = cluster.urls[name].rpartition(":")[2]
            cluster.listen[name] = f"{HOST}:{port}"
            cluster.urls[name] = f"http://{HOST}:{network.route(int(port))}"
        cluster.start_and_migrate()
        caller, other = map(cluster.worker, cluster.followers())
        print(f"| case | round trip, ms | way | {' | '.join(FIGURES)} |\n{'|---' * 9}|")
        for case in options.cases:
            for delay in options.delays:
                network.set_round_trip(delay)
                found = defaultdict(list)
                for _ in range(options.turns):
                    for way in WAYS[case.partition(":")[0]]:
                        found[way].append(turn(cluster, caller, other, case, way))
                for way, turns in found.items():
                    cells = " | ".join(
                        f"{median(column):.1f}" for column in zip(*turns, strict=True)
                    )
                    print(f"| `{case}` | {delay:g} | {way} | {cells} |", flush=True)


if __name__ == "__main__":
    main()
