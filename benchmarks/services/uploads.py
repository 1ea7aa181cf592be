"""Compare `ReplicatedStorage` on a follower of three nodes with Django's `FileSystemStorage`.

Each figure is a median. `FileSystemStorage` does not sync files to disk.
"""

from __future__ import annotations

import argparse
import os
import tempfile
import time
from functools import partial
from pathlib import Path
from statistics import median

from django.core.files.base import ContentFile
from django.core.files.storage import FileSystemStorage, Storage

from benchmarks.common.systems import SETTINGS
from benchmarks.common.tables import figure, markdown
from benchmarks.common.timing import add_seconds_option, repeat_for
from tests.support.harness import Cluster

TIMEOUT_S = 1800
COLUMNS = [
    "File size (KiB)",
    "Save to a directory (ms)",
    "Read from a directory (ms)",
    "Save to the cluster (ms)",
    "Read from the cluster (ms)",
]


def save_and_read(storage: Storage, size: int) -> tuple[float, float]:
    """Return the seconds taken to save a new file, and to read it."""
    content = ContentFile(os.urandom(size))
    started_at = time.perf_counter()
    name = storage.save("timed", content)
    saved_at = time.perf_counter()
    with storage.open(name) as file:
        assert sum(map(len, file.chunks())) == size
    read_at = time.perf_counter()
    storage.delete(name)
    return saved_at - started_at, read_at - saved_at


def measure(kibibytes: int, directory: str, seconds: float) -> list[str]:
    """Return one row of the table. This runs in an application process."""
    from raftdjango.storage import ReplicatedStorage

    cells = [f"{kibibytes:,}"]
    for storage in (FileSystemStorage(directory), ReplicatedStorage(database="default")):
        samples = repeat_for(seconds, partial(save_and_read, storage, 1024 * kibibytes))
        cells += [figure(1000 * median(times_s)) for times_s in zip(*samples, strict=True)]
    return cells


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--sizes", nargs="+", type=int, default=[100, 5120], help="file sizes, in KiB"
    )
    add_seconds_option(parser)


def main(options: argparse.Namespace) -> None:
    with (
        tempfile.TemporaryDirectory(prefix="uploads-") as directory,
        Cluster(Path(directory), django_settings=SETTINGS) as cluster,
    ):
        cluster.start_and_migrate()
        worker = cluster.worker(cluster.followers()[0], BENCH_SCRIPTS=__name__)
        rows = [
            worker.call("measure", size, f"{directory}/media", options.seconds, timeout_s=TIMEOUT_S)
            for size in options.sizes
        ]
    print(markdown(COLUMNS, rows))
