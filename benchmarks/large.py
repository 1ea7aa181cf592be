"""`python -m benchmarks.large` times large transactions, and how long they delay another writer.

One writer repeatedly updates or deletes 10,000 rows, or creates 100,000, while another writer
creates single rows.
"""

from __future__ import annotations

import argparse
import contextlib
import shutil
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.run import Writers
from benchmarks.systems import SYSTEMS, Floor
from benchmarks.workloads import LARGE


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large", description=__doc__)
    names = [system.name for system in SYSTEMS if not issubclass(system, Floor)]
    parser.add_argument("--systems", nargs="+", choices=names, default=names)
    parser.add_argument("--workloads", nargs="+", choices=list(LARGE), default=list(LARGE))
    parser.add_argument("--seconds", type=float, default=10.0, help="of each measurement")
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="raftdjango-bench-"))
    directory.chmod(0o755)
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, directory, ignore_errors=True)
        systems = [kind(directory) for kind in SYSTEMS if kind.name in options.systems]
        for system in systems:
            stack.callback(system.stop)
            system.start()
        print("| workload | system | s | longest wait of another writer, s |\n|---|---|---|---|")
        for workload in options.workloads:
            for system in systems:
                node = system.node_of("leader", 0)
                workloads = [(workload, node), ("create", node)]
                large, other = Writers(system, workloads, options.seconds).run(beside=True)
                cells = (median(large["latencies_s"]), max(other["latencies_s"]))
                figures = " | ".join(f"{seconds:.2f}" for seconds in cells)
                print(f"| {workload} | {system.name} | {figures} |", flush=True)


if __name__ == "__main__":
    main()
