"""Adoption, backup, restore, resync and recovery work on a real cluster.

All tests share one cluster, which begins by adopting a project's database. Each test must leave
three members with equal databases.
"""

from __future__ import annotations

import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.harness import ROOT, Cluster, WorkerError
from tests.support.waiting import wait_until

STOCK = """
import django
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": %r}},
    INSTALLED_APPS=["django.contrib.contenttypes", "django.contrib.auth", "tests.support.project"],
    DEFAULT_AUTO_FIELD="django.db.models.BigAutoField",
)
django.setup()
from django.core.management import call_command
from tests.support.project.models import Item
"""
FILL = """
call_command("migrate", run_syncdb=True, verbosity=0)
for n in range(10):
    Item.objects.create(name=f"stock-{n}")
Item.objects.filter(pk__gt=2).delete()
"""
USE = "print(Item.objects.count(), Item.objects.create(name='by stock Django').pk)"


def stock_django(database: Path, script: str) -> str:
    """Run a script with Django's own SQLite backend, and return its output."""
    done = subprocess.run(
        [sys.executable, "-c", STOCK % str(database) + script],
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


def raftctl(cluster: Cluster, name: str, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a subcommand that may fail, with a timeout that is long enough for a busy machine."""
    return cluster.manage(name, "raftctl", *arguments, "--timeout=60")


@pytest.fixture(scope="module")
def adopted(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Three nodes that have adopted a project's database by following the error messages."""
    with Cluster(
        tmp_path_factory.mktemp("files"),
        COMMIT_TIMEOUT_S=30,
        django_settings="tests.support.project.with_migrations",
    ) as cluster:
        file = cluster.database("n1")
        before = file.with_name(f"{file.name}.before")
        stock_django(file, FILL)
        for command in ("migrate", "raftnode"):
            rejected = cluster.manage("n1", command)
            assert rejected.returncode
            assert f"raftdjango adopt --local {before}" in rejected.stdout + rejected.stderr
        file.rename(before)
        cluster.start()
        cluster.leader()
        done = raftctl(cluster, "n1", "adopt", str(before))
        assert done.returncode == 0, done.stderr
        assert cluster.manage("n2", "migrate").returncode == 0
        yield cluster
        cluster.assert_quiet_logs()


@pytest.fixture
def cluster(adopted: Cluster) -> Iterator[Cluster]:
    adopted.settle()
    yield adopted
    adopted.dismiss_workers()
    adopted.assert_equal()


def test_adopting_an_empty_database_does_not_delete_the_site(cluster: Cluster, tmp_path) -> None:
    empty = tmp_path / "empty.sqlite3"
    with closing(sqlite3.connect(empty)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
    rejected = raftctl(cluster, "n3", "adopt", str(empty), "--yes")
    assert rejected.returncode == 1
    assert "has no tables" in rejected.stderr
    assert cluster.worker("n3").call("items", "stock")


def test_adoption_keeps_rows_and_does_not_reuse_keys(cluster: Cluster) -> None:
    worker = cluster.worker("n3")
    assert set(worker.call("items", "stock")) == {"stock-0", "stock-1"}
    # The adopted database has used ten keys, although only two rows remain.
    assert worker.call("create_item", "the next") > 10


def test_backup_taken_during_writes_opens_with_stock_django(
    cluster: Cluster, tmp_path: Path
) -> None:
    follower = cluster.followers()[0]
    writer = cluster.worker(follower)
    key = writer.call("create_item", "the first")
    count = writer.call("count_items")
    stop = tmp_path / "stop"
    backup = tmp_path / "backup.sqlite3"
    writer.begin("write_until", str(stop), "meanwhile")
    done = raftctl(cluster, follower, "backup", str(backup))
    stop.touch()
    result = writer.result()
    assert done.returncode == 0, done.stderr
    assert "Saved and verified a backup as of index" in done.stdout
    assert not result["failed"]
    found, new_key = map(int, stock_django(backup, USE).split())
    assert count <= found <= count + len(result["acknowledged"])
    assert new_key > key
    assert [path.name for path in tmp_path.glob("backup*")] == ["backup.sqlite3"]
    assert "overwritten" not in done.stdout
    assert "existing file was overwritten" in cluster.raftctl(follower, "backup", str(backup))


def test_restore_works_while_application_processes_are_running(cluster: Cluster) -> None:
    """One member is down during the restore, and downloads a snapshot when it returns."""
    away, here = cluster.followers()
    worker = cluster.worker(here)
    worker.call("create_item", "put-kept")
    worker.call("create_item", "put-removed")
    count = worker.call("count_items")
    backup = "weekly/put.sqlite3"
    there = ["backup", "--storage", "backups", backup]
    made = raftctl(cluster, here, *there)
    assert made.returncode == 0, made.stderr
    assert f"{backup}: Saved and verified a backup as of index" in made.stdout
    assert "already exists in the storage" in raftctl(cluster, here, *there).stderr
    worker.call("delete_item", "put-removed")
    late = worker.call("create_item", "put-later")
    cluster.stop(away)

    restore = ["restore", "--storage", "backups", backup]
    asked = raftctl(cluster, here, *restore)
    assert asked.returncode == 1
    assert "Pass --yes" in asked.stderr
    (line,) = [line for line in asked.stdout.splitlines() if line.startswith("project_item ")]
    assert line.split()[1:] == [str(count), str(count), "1", "1", "0"]
    assert set(worker.call("items", "put")) == {"put-kept", "put-later"}

    done = raftctl(cluster, here, *restore, "--yes")
    assert done.returncode == 0, done.stderr
    assert re.search(rf"{away}: .*not reachable.*\. That node will download", done.stdout)
    # The existing connections keep working.
    assert set(worker.call("items", "put")) == {"put-kept", "put-removed"}
    assert worker.call("create_item", "put-new") > late
    cluster.start(away)
    cluster.assert_equal()
    wait_until(
        lambda: not list(cluster.directory.glob("*/raft/default/given/*.sqlite3")),
        "the files to be removed",
    )
    # The nodes can restart without the restored file.
    cluster.kill()
    cluster.start()
    cluster.leader()
    assert cluster.worker(here).call("create_item", "put-restarted")


def test_restore_discards_earlier_writes_and_keeps_later_writes(
    cluster: Cluster, tmp_path: Path
) -> None:
    """A node is killed during the restore."""
    here, killed = cluster.followers()
    backup = str(tmp_path / "backup")
    stop = tmp_path / "stop"
    assert raftctl(cluster, here, "backup", backup).returncode == 0
    writers = {name: cluster.worker(name) for name in cluster.names}
    for name, writer in writers.items():
        writer.begin("write_until", str(stop), f"amid-{name}")
    reader = cluster.worker(here)

    def all_write() -> bool:
        found = " ".join(reader.call("items", "amid"))
        return all(f"amid-{name}-" in found for name in cluster.names)

    wait_until(all_write, "rows of all")
    with ThreadPoolExecutor() as pool:
        restored = pool.submit(raftctl, cluster, here, "restore", backup, "--yes")
        wait_until(lambda: list(cluster.data_dir(killed).glob("default/given/*")), "the file")
        cluster.kill(killed)
        cluster.start(killed)
        assert restored.result().returncode == 0, restored.result().stderr
    wait_until(all_write, "new rows of all")
    stop.touch()
    writes = {name: writer.result()["acknowledged"] for name, writer in writers.items()}
    cluster.assert_equal()
    left = reader.call("items", "amid")
    for name, acknowledged in writes.items():
        stayed = [item for item in acknowledged if item in left]
        assert 0 < len(stayed) < len(acknowledged), name
        assert stayed == acknowledged[-len(stayed) :], name


def test_row_changed_by_another_program_is_detected_and_resynced(cluster: Cluster) -> None:
    victim, other = cluster.followers()
    worker = cluster.worker(victim)
    worker.call("create_item", "row-a", 1)
    same = raftctl(cluster, other, "verify")
    assert same.returncode == 0, same.stderr
    assert same.stdout.count("matches the other members") == 3
    with closing(sqlite3.connect(cluster.database(victim))) as shell:
        shell.execute("UPDATE project_item SET value = 7 WHERE name = 'row-a'")
        shell.commit()
    cluster.worker(other).call("create_item", "row-b")
    status = wait_until(
        lambda: (found := cluster.status(victim)) and not found["ready"] and found,
        "it to leave service",
    )
    assert "diverged from the other nodes in project_item" in status["not_ready_reason"]
    with pytest.raises(WorkerError, match="raftctl resync"):
        worker.call("create_item", "row-c")
    rejected = raftctl(cluster, victim, "backup", str(cluster.directory / "wrong"))
    assert "on another machine" in rejected.stderr
    verified = raftctl(cluster, other, "verify")
    assert verified.returncode == 1
    assert f"{victim}: has diverged in project_item\n" in verified.stdout
    resynced = raftctl(cluster, victim, "resync", "--yes")
    assert resynced.returncode == 0, resynced.stderr
    assert worker.call("items", "row") == {"row-a": 1, "row-b": 0}
    worker.call("create_item", "row-c")
    assert raftctl(cluster, victim, "verify").returncode == 0
    for name in cluster.names:
        assert cluster.log_of(name).count("Another program") == (name == victim)


def test_last_machine_recovers_the_cluster_and_others_rejoin(cluster: Cluster) -> None:
    left = cluster.followers()[0]
    gone = list(cluster.names)
    gone.remove(left)
    cluster.worker(left).call("create_item", "left-before")
    cluster.assert_equal()
    running = raftctl(cluster, left, "recover", "--yes")
    assert running.returncode == 1
    assert "another recovery is running on this machine" in running.stderr
    cluster.dismiss_workers()
    cluster.kill(left)
    answered = raftctl(cluster, left, "recover", "--yes")
    assert answered.returncode == 1
    assert "is still responding at" in answered.stderr
    cluster.kill(*gone)
    asked = raftctl(cluster, left, "recover")
    assert asked.returncode == 1
    assert f"Unreachable members: {', '.join(gone)}" in asked.stdout
    assert "network partition. Turn off every unreachable member" in asked.stderr
    assert raftctl(cluster, left, "recover", "--yes").returncode == 0
    # Recover again, this time from the database file alone.
    shutil.rmtree(cluster.data_dir(left))
    alone = raftctl(cluster, left, "recover", "--yes")
    assert alone.returncode == 0, alone.stderr
    cluster.start(left)
    worker = cluster.worker(left)
    worker.call("create_item", "left-alone")
    # Restart the former members. They are a majority of the old cluster, but do not have the last
    # write.
    cluster.start(*gone)
    for name in gone:
        wait_until(
            lambda name=name: (
                "because raftctl recover" in cluster.status(name).get("not_ready_reason", "")
            ),
            f"{name} to yield",
        )
    assert cluster.await_status(left)["ready"]
    cluster.kill(*gone)
    for name in gone:
        cluster.lose_disk(name)
    cluster.start(*gone)
    cluster.leader()
    cluster.worker(gone[0]).call("create_item", "left-together")
    cluster.assert_equal()
    assert set(worker.call("items", "left")) == {"left-before", "left-alone", "left-together"}
