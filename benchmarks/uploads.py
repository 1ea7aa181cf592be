"""`python -m benchmarks.uploads` compares file storage on three nodes with a local directory."""

from __future__ import annotations

import argparse
import statistics
import tempfile
from pathlib import Path

from tests.support.harness import Cluster

SIZES = {"100 KiB": (100 << 10, 20), "5 MiB": (5 << 20, 5)}
"""The size in bytes of each kind of file, and the number of files to time."""


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.uploads", description=__doc__)
    parser.add_argument("--mebibytes", type=int, default=1024, help="of the largest file")
    largest = parser.parse_args().mebibytes
    with (
        tempfile.TemporaryDirectory(prefix="uploads-") as directory,
        Cluster(Path(directory), django_settings="tests.system.files.settings") as cluster,
    ):
        cluster.start()
        worker = cluster.worker(cluster.followers()[0])
        print("| file | save, folder | save, replicated | read, folder | read, replicated |")
        print("|---|---|---|---|---|")
        for label, (size, count) in (SIZES | {f"{largest} MiB": (largest << 20, 1)}).items():
            runs = [
                worker.call("time_both", size, f"{directory}/media", timeout_s=1800)
                for _ in range(count)
            ]
            cells = (
                f"{1000 * statistics.median(times):,.1f} ms" for times in zip(*runs, strict=True)
            )
            print(f"| {label} | {' | '.join(cells)} |")
        print(f"The worker needed {worker.call('peak_mebibytes')} MiB at most.")


if __name__ == "__main__":
    main()
