"""Each database file belongs to one node, and only the owner can read files that contain rows."""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from tests.raftdjango.ops.databases import with_a_changed_index
from tests.support.harness import Cluster, disk_faults
from tests.support.waiting import wait_until

ROW = "a secret of the site"
BEGINNINGS = (b"SQLite format 3", b"\x37\x7f\x06", b"\x1f\x8b")
"""The magic bytes of a SQLite database, a WAL file and a gzip file."""


def files_in(directory: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


def has_rows(path: Path) -> bool:
    content = path.read_bytes()
    return content.startswith(BEGINNINGS) or ROW.encode() in content or "archive" in path.parts


@contextmanager
def no_leaks_in(directory: Path) -> Iterator[None]:
    """Assert that other users cannot access files with rows.

    The directory is scanned repeatedly, because most such files exist only while a command runs.
    """
    leaks = set()
    is_over = threading.Event()

    def walk() -> None:
        for path in files_in(directory):
            with suppress(FileNotFoundError):
                mode = path.lstat().st_mode
                if stat.S_ISREG(mode) and mode & 0o077 and has_rows(path):
                    leaks.add(f"{path.relative_to(directory)}")

    def watch() -> None:
        while not is_over.wait(0.01):
            walk()

    (thread := threading.Thread(target=watch)).start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()
    walk()
    assert not leaks, "\n".join(sorted(leaks))


@pytest.fixture(autouse=True)
def usual_umask() -> Iterator[None]:
    before = os.umask(0o022)
    yield
    os.umask(before)


def test_no_operation_lets_other_users_read_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    archive = tmp_path / "archive"
    scratch = tmp_path / "tmp"
    backup = f"{tmp_path}/backup"
    archive.mkdir()
    scratch.mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    with (
        no_leaks_in(tmp_path),
        Cluster(tmp_path, COMMIT_TIMEOUT_S=60, ARCHIVE=str(archive)) as cluster,
    ):
        cluster.start_and_migrate()
        cluster.add_replica("r1", "n1")
        cluster.worker("n1").call("create_item", ROW)
        wait_until(lambda: list(archive.glob("**/*.base")), "the first base backup")
        cluster.await_ready("r1")
        cluster.raftctl("r1", "backup", f"{tmp_path}/all", "--all")
        cluster.raftctl("n1", "backup", backup)
        cluster.raftctl("n2", "backup", f"{tmp_path}/latest", "--as-of", "latest")
        cluster.raftctl("n2", "history")
        cluster.worker("n1").call("delete_item", ROW)
        cluster.raftctl("n1", "restore", backup, "--missing-rows", "project.Item", "--yes")
        cluster.own_settings["n1"] = {"ARCHIVE": ""}  # The restore then saves a backup.
        cluster.raftctl("n1", "restore", backup, "--yes")
        cluster.assert_equal()

        cluster.dismiss_workers()
        cluster.stop("n3")
        disk_faults.overwrite_page(cluster.database("n3"), 1)
        disk_faults.flip_a_bit_in_the_header(cluster.data_dir("n3") / "default/log")
        cluster.start("n3")
        cluster.await_ready("n3")

        cluster.kill()
        cluster.raftctl("n2", "vacuum")
        cluster.raftctl("n2", "recover", "--yes")
    for kind in ("before-restore-*", "db.sqlite3.damaged-1", "log.damaged-1", "default.before-*"):
        assert list(tmp_path.rglob(kind)), kind


def test_files_stay_private_in_a_project_without_nodes(tmp_path: Path) -> None:
    """An application process creates n1's file. n2 adopts a plain SQLite file after a repair."""
    with Cluster(tmp_path, size=2, NODES={}, COMMIT_TIMEOUT_S=60) as cluster:
        with no_leaks_in(tmp_path / "n1"):
            worker = cluster.worker("n1")
            assert cluster.manage("n1", "migrate", "--run-syncdb").returncode == 0
            worker.call("create_item", ROW)

        cluster.database("n2").symlink_to(cluster.database("n1"))
        rejected = cluster.manage("n2", "raftctl", "verify", "--timeout=60")
        assert rejected.returncode, rejected.stdout
        assert "is in use by n1" in rejected.stderr
        worker.call("create_item", "later")
        cluster.dismiss_workers()

        cluster.database("n2").unlink()
        with_a_changed_index(cluster.database("n2"))
        rejected = cluster.manage("n2", "raftctl", "adopt")
        assert "is corrupt: row 1 missing from index by_name" in rejected.stderr
        _, *rebuild = shlex.split(rejected.stderr.splitlines()[-1].replace("FILE", "db.sqlite3"))
        subprocess.run([sys.executable, *rebuild], cwd=tmp_path / "n2", check=True)
        with no_leaks_in(cluster.data_dir("n2")):
            cluster.raftctl("n2", "adopt")
        assert (tmp_path / "n2/db.sqlite3.before").stat().st_mode & 0o777 == 0o600
        assert cluster.database("n2").stat().st_mode & 0o777 == 0o644
        for name in cluster.names:  # Stop the nodes that were started on demand.
            cluster.raftctl(name, "vacuum")


def test_raftnode_refuses_to_start_on_another_nodes_database(tmp_path: Path) -> None:
    with Cluster(tmp_path, size=2) as cluster:
        cluster.database("n2").symlink_to(cluster.database("n1"))
        cluster.start("n1")
        cluster.await_status("n1")
        rejected = cluster.manage("n2", "raftnode")
        assert rejected.returncode == 1
        assert "is in use by n1" in rejected.stderr
        assert f"process {cluster.nodes['n1'].pid}," in rejected.stderr
        cluster.database("n2").unlink()
        cluster.start("n2")
        cluster.leader()
