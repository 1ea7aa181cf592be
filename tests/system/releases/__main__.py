"""Generate the stored files with each release's own code: `python -m tests.system.releases 0.5`.

This requires the repository's history. The nodes are killed at the end, when `n3` has applied only
the first part of its log.
"""

from __future__ import annotations

import re
import shutil
import sqlite3
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

from tests.support.harness import ROOT, Cluster, Worker, applied_index, dump, releases
from tests.support.harness.forked import run_module
from tests.support.waiting import wait_until
from tests.system.releases.stored import (
    BROKER_SETTINGS,
    FILES_WITH_PATHS,
    PLACEHOLDER_DIRECTORY,
    SETTINGS,
    STORED_JOB,
    archived_index,
    has,
    pack,
)

LEVELS = dict.fromkeys(releases.COMMITS, 9) | {"0.1": 1, "0.2": 7}
RACES = ("update", "locked read", "query", "deleted row", "row count", "keys", "keys alone")
FEW_ROWS = {"CHUNK_ROWS": "10", "ROWS_MIN": "20", "RUN_LENGTH_MIN": "20", "DELETED_ROWS_MIN": "20"}
"""Lowered thresholds for the encodings of large writes."""
EARLIER_FEW_ROWS = {
    "0.1": {},
    "0.2": {"PIECE_BYTES, PIECE_ROWS": "2**21, 10", "ROWS_MIN": "20"},
    "0.3": {"PIECE_BYTES, PIECE_ROWS": "2**21, 10", "ROWS_MIN": "20", "DELETED_ROWS_MIN": "20"},
    "0.4": {"PIECE_BYTES, PIECE_ROWS": "2**21, 10", "ROWS_MIN": "20", "DELETED_ROWS_MIN": "20"},
}
"""The thresholds of the releases that have other names for them."""
EARLY_COMPACTION = {"LOG_COMPACT_BYTES": "4096", "FIRST_SEGMENT_BYTES": "8192"}
"""Lower thresholds for log compaction, in release 0.3 and later."""
NOT_STORED = ("raftnode.log", "worker.log")


def sources(release: str, directory: Path, limits: dict[str, str]) -> Path:
    """Unpack a release and add the project. Lower its limits so that small writes reach them."""
    directory.mkdir()
    releases.unpack(release, directory)
    releases.add_current_tests(directory, "tests/system/releases/shop")
    shutil.copy(ROOT / "tests/support/harness/worker_main.py", directory / "tests/support/harness")
    unpatched = set(limits)
    for path in directory.glob("raft*/**/*.py"):
        for name, value in limits.items():
            code, count = re.subn(rf"(?m)^{name} = .*", f"{name} = {value}", path.read_text())
            if count:
                path.write_text(code)
                unpatched.discard(name)
    if unpatched:
        raise LookupError(
            f"Release {release} does not define the constants {sorted(unpatched)}. Update "
            "FEW_ROWS or EARLY_COMPACTION with the names that this release uses."
        )
    return directory


def start(cluster: Cluster, release: str) -> None:
    """Start the nodes and create the tables. The current client cannot query their status."""

    def level() -> int:
        rows = dump(cluster.database("n1"))["raftdjango_lock"]
        return next((until for name, _, until in rows if name == "level"), 1)

    cluster.start()
    wait_until(lambda: all(" ready" in cluster.log_of(name) for name in cluster.names), "the nodes")
    wait_until(lambda: level() == LEVELS[release], "the release's level")
    migrated = cluster.manage("n1", "migrate", "--run-syncdb", "--skip-checks")
    assert migrated.returncode == 0, migrated.stderr


def back_up(cluster: Cluster) -> None:
    """Write a backup to standard output, so that the audit trail does not record a path."""
    with (cluster.directory / "backup.sqlite3").open("wb") as file:
        command = ["django", "raftctl", "backup", "-"]
        root = cluster.roots["n1"]
        assert run_module(command, root, env=cluster.environment("n1"), stdout=file).wait() == 0


def fill_service_tables(cluster: Cluster, worker: Worker, release: str) -> dict[str, Any]:
    """Write to raftdjango's own tables, and return the metadata that describes the rows."""
    metadata = {}
    if has(release, "0.4"):
        metadata["tasks"] = worker.call("send_tasks")
    if has(release, "0.5"):
        metadata["cache"] = worker.call("fill_cache")
        metadata["messages"] = worker.call("send_messages")
        job = cluster.manage("n1", "raftonce", *STORED_JOB, "--", "true")
        assert job.returncode == 0, job.stderr
    if has(release, "0.6"):
        metadata["retired_release"] = worker.call("retire_a_release")
    return metadata


def work(cluster: Cluster, release: str) -> None:
    """Perform every kind of write, kill the nodes, and store their files."""
    metadata: dict[str, Any] = {}
    first, second = cluster.worker("n1"), cluster.worker("n2")
    if has(release, "0.3"):
        cluster.add_replica("r1", "n1", start=False)
        cluster.roots["r1"] = cluster.roots["n1"]
        cluster.start("r1")
        metadata["watched_from"], _ = first.call("changes", None)
    second.call("write_rows", "early")
    cluster.assert_equal()
    metadata["earlier_rows"] = first.call("read_all")
    metadata["earlier_index"] = applied_index(cluster.database("n1"))
    if release != "0.1":
        back_up(cluster)
        cluster.raftctl("n1", "verify")
        for name in ("n2", "n1"):
            # Ignore the exit status, because a transfer to the current leader fails.
            cluster.manage("n1", "raftctl", "transfer", name)

    # While this connection has SQLite's lock, n3 adds to its log but applies nothing.
    with closing(sqlite3.connect(cluster.database("n3"), timeout=60)) as blocking:
        blocking.execute("BEGIN IMMEDIATE")
        first.call("write_rows", "late")
        first.call("write_many_rows")
        # From release 0.10, a transaction keeps its locks, so there would be no race.
        for race in () if has(release, "0.10") else RACES:
            first.call("prepare_race", race)
            cluster.assert_equal("n1", "n2")
            second.call("begin_race", race)
            first.call("win_race", race)
            second.call("end_race")
        cluster.assert_equal("n1", "n2")
        first.call("change_schema", release != "0.1")
        cluster.assert_equal("n1", "n2")
        metadata |= fill_service_tables(cluster, first, release)
        second.call("insert", "last")
        cluster.assert_equal("n1", "n2", *cluster.replicas)
        metadata["rows"] = first.call("read_all")
        metadata["index"] = applied_index(cluster.database("n1"))
        if has(release, "0.3"):
            wait_until(lambda: not any(cluster.data_dir("n2").rglob("*01.wal")), "a compaction")
            _, metadata["changes"] = first.call("changes", metadata["watched_from"])
            archive = cluster.directory / "archive"
            wait_until(lambda: archived_index(archive) == metadata["index"], "the archive")
        cluster.dismiss_workers()
        cluster.kill(*cluster.machines)
        # Closing the last connection would move the -wal file into the database.
        files = {
            str(path.relative_to(cluster.directory)): path.read_bytes()
            for path in cluster.directory.rglob("*")
            if path.is_file() and path.name not in NOT_STORED
        }
    for name in files:
        if name.endswith(FILES_WITH_PATHS):
            files[name] = files[name].replace(bytes(cluster.directory), PLACEHOLDER_DIRECTORY)
        assert bytes(cluster.directory.parent) not in files[name], (
            f"{name} has a path of this machine"
        )
    pack(release, files, metadata)


def make(release: str, directory: Path) -> None:
    settings = {"SECRET": "of the stored files", "COMMIT_TIMEOUT_S": 60}
    if has(release, "0.3"):
        (directory / "nodes/archive").mkdir(parents=True)
        settings["ARCHIVE"] = str(directory / "nodes/archive")
    else:
        # An open transaction then blocks its node's applier, so a conflict is detected only when
        # the transaction's log entry is applied.
        settings["LOCK_YIELD_MS"] = 30_000
    module = BROKER_SETTINGS if has(release, "0.4") else SETTINGS
    with Cluster(directory / "nodes", django_settings=module, **settings) as cluster:
        # Nodes that later start from the stored files will contact these addresses, so no other
        # test may listen on them.
        for name, url in cluster.urls.items():
            cluster.urls[name] = url.replace("127.0.0.1", "127.0.3.1")
        limits = EARLIER_FEW_ROWS.get(release, FEW_ROWS)
        cluster.roots = dict.fromkeys(cluster.names, sources(release, directory / "a", limits))
        if has(release, "0.3"):
            cluster.roots["n2"] = sources(release, directory / "b", limits | EARLY_COMPACTION)
        start(cluster, release)
        work(cluster, release)


if __name__ == "__main__":
    for release_name in sys.argv[1:]:
        with tempfile.TemporaryDirectory() as temporary:
            make(release_name, Path(temporary))
