"""Run many clients that write a few rows on three nodes.

Usage: `python -m tests.system.cluster.hot_rows`

The clients run ordinary code without retries. No client may see a conflict, and each row must
include exactly the acknowledged increments. The only exception is an increment that raised
`CommitUncertain`, which may or may not have been applied.
"""

from __future__ import annotations

import argparse
import random
import shutil
import sys
import tempfile
import time
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.harness import Cluster

PROCESSES_PER_NODE = 2
UNCERTAIN = "CommitUncertain"


@dataclass
class Report:
    """The results that the clients saw, and the final values of the rows."""

    waits: dict[str, list[float]] = field(default_factory=lambda: defaultdict(list))
    """Latencies in seconds, keyed by kind of operation."""
    errors: dict[str, Counter[str]] = field(default_factory=lambda: defaultdict(Counter))
    examples: dict[str, str] = field(default_factory=dict)
    acknowledged: Counter[str] = field(default_factory=Counter)
    uncertain: Counter[str] = field(default_factory=Counter)
    counted: dict[str, int] = field(default_factory=dict)
    kills: int = 0

    def add(self, part: dict[str, Any]) -> None:
        """Merge the results of one process into the report."""
        for kind, waits in part["waits"].items():
            self.waits[kind] += waits
        for kind, errors in part["errors"].items():
            self.errors[kind].update(errors)
        self.examples = part["examples"] | self.examples
        self.acknowledged.update(part["acknowledged"])
        self.uncertain.update(part["uncertain"])

    @property
    def failures(self) -> Counter[str]:
        """Errors that ordinary code should never see."""
        errors = sum(self.errors.values(), Counter[str]())
        del errors[UNCERTAIN]
        return errors

    @property
    def miscounted(self) -> list[str]:
        """Descriptions of the rows that lost an increment or include a failed increment."""
        wrong = []
        for name in sorted(self.acknowledged.keys() | self.uncertain.keys()):
            if name in self.acknowledged and name not in self.counted:
                wrong.append(f"{name} is not there")
                continue
            least = self.acknowledged[name]
            counted = self.counted.get(name, 0)
            most = least + self.uncertain[name]
            if not least <= counted <= most:
                wrong.append(f"{name}: {counted}, not {least} to {most}")
        return wrong

    def __str__(self) -> str:
        lines = [f"{'':<30}{'count':>7}{'p50 ms':>9}{'p99 ms':>9}{'longest':>9}  errors"]
        for kind, unsorted in self.waits.items():
            waits = sorted(unsorted)
            times = [waits[len(waits) // 2], waits[len(waits) * 99 // 100], waits[-1]]
            errors = ", ".join(f"{count} {cls}" for cls, count in self.errors[kind].items())
            cells = "".join(f"{1000 * wait:9.0f}" for wait in times)
            lines.append(f"{kind:<30}{len(waits):>7}{cells}  {errors}")
        lines += [f"{cls}, for example: {text}" for cls, text in self.examples.items()]
        lines += self.miscounted
        total = sum(map(len, self.waits.values()))
        lines.append(
            f"{total} operations, {self.kills} leaders killed, {self.failures.total()} failed, "
            f"{len(self.miscounted)} rows miscounted"
        )
        return "\n".join(lines)


def run(
    directory: Path,
    *,
    seconds: float,
    clients: int,
    seed: int,
    rows: int = 10,
    kill_every_s: float | None = None,
    **settings: Any,
) -> Report:
    """Run the clients on a new cluster, and assert that its databases end up equal."""
    with Cluster(
        directory,
        COMMIT_TIMEOUT_S=30,
        django_settings="tests.system.cluster.settings.ordinary",
        **settings,
    ) as cluster:
        report = Report()
        cluster.start_and_migrate()
        cluster.worker("n1").call("make_hot_rows", rows)
        cluster.assert_equal()
        processes = len(cluster.names) * PROCESSES_PER_NODE
        workers = [cluster.worker(cluster.names[n % 3]) for n in range(processes)]
        for n, worker in enumerate(workers):
            worker.begin("write_hot_rows", list(range(n, clients, processes)), seed, rows, seconds)
        if kill_every_s is None:
            time.sleep(seconds)
        else:
            report.kills = kill_leaders(cluster, seconds, kill_every_s, random.Random(seed))
        for worker in workers:
            report.add(worker.result())
        cluster.assert_equal()
        report.counted = cluster.worker("n1").call("hot_counters")
        cluster.assert_quiet_logs()
    return report


def kill_leaders(cluster: Cluster, seconds: float, every_s: float, rng: random.Random) -> int:
    """Kill and restart the leader at random intervals, and return the number of kills."""
    until = time.monotonic() + seconds
    kills = 0
    while (pause_s := every_s * rng.uniform(0.5, 1.5)) < until - time.monotonic():
        time.sleep(pause_s)
        leader = cluster.leader()
        cluster.kill(leader)
        time.sleep(rng.uniform(0, 1))
        cluster.start(leader)
        kills += 1
    time.sleep(max(0.0, until - time.monotonic()))
    return kills


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m tests.system.cluster.hot_rows", description=__doc__
    )
    parser.add_argument("--seconds", type=float, default=60)
    parser.add_argument("--clients", type=int, default=30, help="on all three machines together")
    parser.add_argument("--rows", type=int, default=10)
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument(
        "--kill-every", type=float, metavar="S", help="kill -9 the leader about every S seconds"
    )
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="hot-rows-"))
    tell(f"seed {options.seed}, in {directory}")
    report = run(
        directory,
        seconds=options.seconds,
        clients=options.clients,
        seed=options.seed,
        rows=options.rows,
        kill_every_s=options.kill_every,
    )
    tell(str(report))
    wrong = bool(report.failures or report.miscounted)
    if not wrong:
        shutil.rmtree(directory)
    return int(wrong)


def tell(text: str) -> None:
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


if __name__ == "__main__":
    sys.exit(main())
