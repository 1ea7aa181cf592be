"""Runs the manual's command that restores a site after all its disks are lost.

The test loses the same site twice, so the second recovery finds two earlier sites in the archive.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.formats.archive import Archive
from raftdjango.utils.files.locations import StorageLocation
from tests.raftdjango.ops.databases import rows, stock_database
from tests.support.archive.s3 import S3Server
from tests.support.harness import STEADY, Cluster
from tests.support.waiting import wait_until
from tests.system.recipes.page import Page

pytestmark = pytest.mark.cluster

RESTORE = Page("guides/manual-deployment.md").command("python manage.py raftctl restore latest")
ARGUMENTS = [*RESTORE.split()[2:], "--yes", "--run-tasks"]
WRITE = """
from django.contrib.auth.models import User
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
from raftdjango.celery.models import Message
from tests.raftdjango.shards.site.scripts import order
User.objects.create(username="ann")
Message.objects.using("default").create(task="mail")
default_storage.save("a.txt", ContentFile(b"uploaded"))
assert len(set(order("acme", "bolt"))) == 2
"""
READ = """
from django.contrib.auth.models import User
from django.core.files.storage import default_storage
from raftdjango.celery.models import Message
from tests.raftdjango.shards.site.scripts import find, orders
assert User.objects.get().username == "ann"
assert Message.objects.using("default").get().task == "mail"
assert default_storage.open("a.txt").read() == b"uploaded"
assert all(orders(key) == {find(key): 1} for key in ("acme", "bolt"))
"""


@pytest.fixture
def s3(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    with closing(S3Server(tmp_path / "s3")) as server:
        server.launch()
        server.make_bucket()
        monkeypatch.setenv("ARCHIVE_S3", json.dumps(server.options))
        yield server


def empty_machines(directory: Path, size: int) -> Cluster:
    settings = {"django_settings": "tests.system.manual.recovered_site", "COMMIT_TIMEOUT_S": 60}
    cluster = Cluster(directory, size, ARCHIVE="archive", **settings, **STEADY)
    cluster.files += [f"{alias}.sqlite3" for alias in ("files", "shard_keys", "shard_0", "shard_1")]
    for name in cluster.names:
        (directory / name / "count").write_text("2")
    return cluster


def manage(cluster: Cluster, name: str, *arguments: str, code: int = 0) -> str:
    done = cluster.manage(name, *arguments)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr


def await_archive(cluster: Cluster, s3: S3Server) -> None:
    """Wait until each database's timeline has all log entries and records the site's identity."""
    cluster.settle()
    location = StorageLocation("archive", s3.storage())
    statuses = {alias: cluster.await_status("n1", alias) for alias in cluster.databases}
    main = bytes.fromhex(statuses["default"]["cluster_id"])

    def has_all(alias: str) -> bool:
        status = statuses[alias]
        return any(
            timeline.bases and timeline.bases_for(max(status["applied_index"], timeline.end.last))
            for timeline in Archive(location, alias).timelines(status["cluster_id"])
            if alias == "default" or timeline.marks() == {main}
        )

    for alias in statuses:
        wait_until(lambda alias=alias: has_all(alias), f"the archive of {alias}")


def voters(cluster: Cluster, alias: str) -> int:
    return sum(bool(row["voter"]) for row in cluster.status("n1", alias).get("members", ()))


def assert_is_back(cluster: Cluster) -> None:
    wait_until(
        lambda: all(voters(cluster, alias) == len(cluster.names) for alias in cluster.databases),
        "all voters",
    )
    cluster.settle()
    manage(cluster, "n2", "migrate")
    manage(cluster, cluster.names[-1], "shell", "-c", READ)
    cluster.assert_equal()
    cluster.assert_quiet_logs()


@pytest.mark.slow
@pytest.mark.needs("weed")
def test_site_is_restored_with_raftnodes_running_or_not_yet_started(
    s3: S3Server, tmp_path: Path
) -> None:
    with empty_machines(tmp_path / "a", 1) as lost:
        lost.start()
        lost.settle()
        manage(lost, "n1", "migrate", "--run-syncdb")
        manage(lost, "n1", "shell", "-c", WRITE)
        await_archive(lost, s3)

    with empty_machines(tmp_path / "b", 2) as started:
        started.start()
        started.settle()
        manage(started, "n1", "migrate", "--run-syncdb")
        await_archive(started, s3)
        command = RESTORE.removeprefix("python ")
        wait_until(lambda: command in json.dumps(started.status("n2")), "the status to advise it")
        manage(started, "n2", *ARGUMENTS)
        assert_is_back(started)
        await_archive(started, s3)

    with empty_machines(tmp_path / "c", 3) as unstarted:
        for name in ("n3", "n2", "n1"):
            manage(unstarted, name, *ARGUMENTS, code=0 if name == "n1" else 2)
            unstarted.start(name)
        assert_is_back(unstarted)
        verified = json.loads(unstarted.raftctl("n1", "verify", "--all", "--json"))
        assert set(verified) == set(unstarted.databases)


INTERRUPT = """
from unittest import mock
from django.core.management import call_command
with mock.patch("raftdjango.ops.clone.copy_into", side_effect=KeyboardInterrupt):
    call_command("raftctl", "restore", {directory!r}, "--all", "--yes")
"""


def test_interrupted_restore_from_a_directory_completes_when_rerun(tmp_path: Path) -> None:
    (directory := tmp_path / "backups").mkdir()
    stock_database(directory / "default.sqlite3")
    restore = ("raftctl", "restore", str(directory), "--all", "--yes")
    with Cluster(tmp_path, 2) as cluster:
        manage(cluster, "n1", "shell", "-c", INTERRUPT.format(directory=str(directory)), code=130)
        assert "Run the same command again" in manage(cluster, "n1", "raftnode", code=1)
        assert "The site has been restored" in manage(cluster, "n1", *restore)
        assert "manage.py raftnode" in manage(cluster, "n1", *restore, code=2)
        cluster.start("n1")
        cluster.await_ready("n1")
        assert "have already formed a cluster" in manage(cluster, "n2", *restore, code=2)
        cluster.start("n2")
        cluster.await_ready("n2")
        assert rows(cluster.database("n2"), "SELECT id FROM shop_item") == [(1,), (2,)]
