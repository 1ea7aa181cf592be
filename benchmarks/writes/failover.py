"""Measure the slowest write while the leader fails, with the default election timeout.

In each round, a writer on each follower creates rows. The leader fails in one of two ways:

* Its process is killed. The kernel closes its connections, so the followers notice immediately.
* Its machine loses power, which SIGSTOP simulates. The followers receive no further message, and
  no FIN or RST, so they must wait for their election timeout. Unlike a machine without power, the
  kernel still acknowledges their packets.
"""

from __future__ import annotations

import argparse
import contextlib
import signal
import tempfile
import threading
from pathlib import Path
from statistics import median

from benchmarks.common.systems import RaftDjango
from benchmarks.common.tables import markdown
from benchmarks.common.timing import add_seconds_option
from benchmarks.writes.writers import Writers

FAILURES = {
    "The leader's process is killed": signal.SIGKILL,
    "The leader's machine loses power": signal.SIGSTOP,
}


def slowest_write_s(system: RaftDjango, signal_number: int, seconds: float) -> float:
    """Run one round, and restart the former leader afterwards."""
    cluster = system.cluster
    leader = cluster.leader()
    followers = cluster.followers()
    writers = Writers(system, [("create", node) for node in followers], seconds)
    failure = threading.Timer(seconds / 4, cluster.signal, [signal_number, leader])
    failure.start()
    reports = writers.run()
    failure.join()
    status = cluster.await_status(followers[0])
    assert status["leader"] in followers, "The round ended before the failover. Raise --seconds."
    cluster.kill(leader)
    cluster.start(leader)
    cluster.await_ready(leader)
    cluster.settle()
    return max(max(report["latencies_s"]) for report in reports)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--rounds", type=int, default=10, help="the number of failures of each kind"
    )
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    rows = []
    with contextlib.ExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="raftdjango-bench-"))
        system = RaftDjango(Path(directory))
        stack.callback(system.stop)
        system.start()
        for failure, signal_number in FAILURES.items():
            waits_s = [
                slowest_write_s(system, signal_number, options.seconds)
                for _ in range(options.rounds)
            ]
            rows.append(
                [failure, str(len(waits_s)), f"{median(waits_s):.2f}", f"{max(waits_s):.2f}"]
            )
    print(markdown(["Failure", "Rounds", "Median (s)", "Worst (s)"], rows))
