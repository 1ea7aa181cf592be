"""`python -m benchmarks.failover` measures how long writers wait when the leader is killed.

In each round a writer on each follower creates rows while the leader's process is killed. Then that
node is started again.
"""

from __future__ import annotations

import argparse
import contextlib
import math
import tempfile
import threading
from pathlib import Path
from statistics import median

from benchmarks.run import Writers
from benchmarks.systems import RaftDjango
from tests.support.waiting import wait_until

WRITING_S = 1.5
KILL_AFTER_S = 0.75


def longest_wait_s(system: RaftDjango) -> float:
    """Kill the leader once, and return the longest time that a write on another node took."""
    cluster = system.cluster
    leader = cluster.leader()
    followers = cluster.followers()
    writers = Writers(system, [("create", node) for node in followers], WRITING_S)
    threading.Timer(KILL_AFTER_S, cluster.kill, [leader]).start()
    reports = writers.run()
    written = cluster.await_status(followers[0])["commit_index"]
    cluster.start(leader)
    wait_until(
        lambda: cluster.status(leader).get("applied_index", 0) >= written,
        "the killed node's return",
    )
    return float(max(max(report["latencies_s"]) for report in reports))


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.failover", description=__doc__)
    parser.add_argument("--kills", type=int, default=100)
    options = parser.parse_args()
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftdjango-bench-"))
        system = RaftDjango(Path(directory))
        stack.callback(system.stop)
        system.start()
        waits = sorted(longest_wait_s(system) for _ in range(options.kills))
    p90, p99 = (waits[math.ceil(part * len(waits)) - 1] for part in (0.9, 0.99))
    figures = " | ".join(f"{seconds:.2f}" for seconds in (median(waits), p90, p99, waits[-1]))
    print("| kills | median, s | p90 | p99 | longest |\n|---|---|---|---|---|")
    print(f"| {len(waits)} | {figures} |")


if __name__ == "__main__":
    main()
