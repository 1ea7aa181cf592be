"""Time a full restore of a site with many rows and uploads, beside an earlier release.

The restore checks that each row has its file, and searches for the missing files. In the second
case, the backup of the uploads omits some files, which the current database still has.
"""

from __future__ import annotations

import argparse
import hashlib
import sqlite3
import statistics
import tempfile
import time
from contextlib import ExitStack, closing
from pathlib import Path

from benchmarks.common.tables import markdown
from raftdjango.storage import tables
from tests.support.harness import ROOT, Cluster, releases

SETTINGS = "tests.system.manual.invoices.settings"
TIMEOUT_S = 3600
FILE = b"x" * 1024
MISSING_FILES = 60


def fill(backup: Path, rows: int, uploads: int) -> None:
    """Add the uploads to a backup, and rows of which each refers to one of them."""
    numbers = "WITH RECURSIVE n(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM n LIMIT ?)"
    with closing(sqlite3.connect(backup / "default.sqlite3")) as database, database:
        database.execute(
            f"{numbers} INSERT INTO invoices_invoice (file) SELECT 'scans/' || (n * 7919 % ?) FROM n",
            (rows, uploads),
        )
    with closing(sqlite3.connect(backup / "files.sqlite3")) as database, database:
        database.executescript(";".join(tables.SCHEMA))
        database.execute(
            f"{numbers} INSERT INTO raft_file SELECT 'default', 'scans/' || n, n, ?, ?, 0, 0 FROM n",
            (uploads, len(FILE), hashlib.sha256(FILE).hexdigest()),
        )
        database.execute("INSERT INTO raft_file_piece SELECT content, 0, ? FROM raft_file", [FILE])


def restore(cluster: Cluster, backup: Path) -> float:
    """Restore a backup, and return the duration in seconds."""
    began = time.monotonic()
    cluster.raftctl("n1", "restore", str(backup), "--all", "--yes", timeout_s=TIMEOUT_S)
    return time.monotonic() - began


def prepare(cluster: Cluster, rows: int, uploads: int) -> dict[str, Path]:
    """Give a cluster its data, and return a backup for each case."""
    complete = cluster.directory / "complete"
    incomplete = cluster.directory / "incomplete"
    cluster.files += ["cache.sqlite3", "files.sqlite3"]
    cluster.start_and_migrate()
    cluster.raftctl("n1", "backup", str(cluster.directory / "empty"), "--all")
    fill(cluster.directory / "empty", rows, uploads)
    restore(cluster, cluster.directory / "empty")
    for backup in (complete, incomplete):
        cluster.raftctl("n1", "backup", str(backup), "--all", timeout_s=TIMEOUT_S)
    with closing(sqlite3.connect(incomplete / "files.sqlite3")) as database, database:
        database.execute("DELETE FROM raft_file WHERE rowid <= ?", [MISSING_FILES])
    return {"No file is missing": complete, f"{MISSING_FILES} files are missing": incomplete}


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--rows", type=int, default=1_000_000)
    parser.add_argument("--uploads", type=int, default=100_000)
    parser.add_argument(
        "--release", default=releases.SUPPORTED[-1], help="the release to compare with"
    )
    parser.add_argument("--rounds", type=int, default=3)


def main(options: argparse.Namespace) -> None:
    with ExitStack() as cleanup:
        directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory()))
        (directory / "sources").mkdir()
        roots = {options.release: releases.unpack(options.release, directory / "sources")}
        roots["this version"] = ROOT
        sites = {}
        for name, root in roots.items():
            cluster = Cluster(directory / name[:3], 1, django_settings=SETTINGS, forks=False)
            cleanup.enter_context(cluster).roots["n1"] = root
            sites[name] = cluster, prepare(cluster, options.rows, options.uploads)
        durations: dict[str, dict[str, list[float]]] = {}
        for _ in range(options.rounds):
            for name, (cluster, backups) in sites.items():
                for case, backup in backups.items():
                    seconds = restore(cluster, backup)
                    durations.setdefault(case, {}).setdefault(name, []).append(seconds)
    rows = []
    for case, seconds_by_name in durations.items():
        earlier, current = map(statistics.median, seconds_by_name.values())
        rows.append([case, f"{earlier:.1f}", f"{current:.1f}", f"{current / earlier:.2f}"])
    print(markdown(["Backup", *(f"{name} (s)" for name in roots), "Ratio"], rows))
