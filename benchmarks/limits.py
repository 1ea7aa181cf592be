"""`python -m benchmarks.limits` measures the time and memory of one large transaction.

A case is `KIND:ROWS` or `KIND:ROWS:ROW_BYTES`, with a kind from `tests/system/cluster/large.py`. Each case
runs on three new nodes, and with `--stock` also on stock SQLite.
"""

from __future__ import annotations

import argparse
import tempfile
import time
from pathlib import Path

from benchmarks.processes import cpu_s, peak_memory, reset_peak_memory
from tests.support.harness import Cluster, WorkerError

TIMEOUT_S = 3600
GROWTH = [
    f"{kind}:{rows}"
    for kind in ("cascade", "deep_cascade", "tree_cascade", "set_null", "loaddata", "saves")
    for rows in (10_000, 100_000)
]
AT_THE_LIMIT = [
    "loaddata:90000:1000",
    "insert_select:5000000:1000",
    "update_texts:500000:10000",
    "one_value:300000000",
    "tiny_rows:11000000",
]
HEAD = (
    "| case | system | outcome | s | worker, CPU s | worker, MiB | node, CPU s | node, MiB |\n"
    "|---|---|---|---|---|---|---|---|"
)


def measure(case: str, directory: Path, *, stock: bool) -> str:
    """Return a row of the table. Memory is a process's peak usage minus its initial usage."""
    kind, *numbers = case.split(":")
    settings = "tests.system.cluster.settings.large"
    with Cluster(directory, django_settings=settings, COMMIT_TIMEOUT_S=TIMEOUT_S) as cluster:
        if stock:
            worker = cluster.worker("n1", STOCK_DATABASE=str(directory / "stock.sqlite3"))
        else:
            cluster.start_and_migrate()
            worker = cluster.worker(cluster.leader())
        worker.call("prepare", kind, *map(int, numbers), timeout_s=TIMEOUT_S)
        pids = [process.pid for process in (worker.process, *cluster.nodes.values())]
        before = [(cpu_s(pid), reset_peak_memory(pid)) for pid in pids]
        began = time.monotonic()
        outcome = "committed"
        try:
            worker.call("run", timeout_s=TIMEOUT_S)
        except WorkerError as error:
            outcome = error.kind
        seconds = time.monotonic() - began
        own, *nodes = [
            (cpu_s(pid) - cpu, peak_memory(pid) - memory)
            for pid, (cpu, memory) in zip(pids, before, strict=True)
        ]
    cells = [case, "sqlite" if stock else "raftdjango", outcome, f"{seconds:.2f}"]
    cells += [f"{own[0]:.2f}", f"{own[1]:.0f}"]
    cpus, memories = zip(*nodes or [(0, 0)], strict=True)
    cells += ["", ""] if stock else [f"{max(cpus):.2f}", f"{max(memories):.0f}"]
    return f"| {' | '.join(cells)} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.limits", description=__doc__)
    parser.add_argument("cases", nargs="*", default=GROWTH + AT_THE_LIMIT)
    parser.add_argument("--stock", action="store_true", help="also measure stock SQLite")
    options = parser.parse_args()
    print(HEAD)
    for case in options.cases:
        for stock in (False, True) if options.stock else (False,):
            with tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as directory:
                print(measure(case, Path(directory), stock=stock), flush=True)


if __name__ == "__main__":
    main()
