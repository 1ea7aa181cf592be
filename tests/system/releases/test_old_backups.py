"""The backups of each layout restore and expire, and release 0.9 leaves new ones alone."""

import json
import re

import pytest

from tests.support.harness import Cluster, dump
from tests.system.releases.__main__ import sources
from tests.system.releases.stored import BACKUP_ALIASES, BACKUP_SETTINGS, unpack

RELEASES = ["0.5", "0.6", "0.7", "0.9", "0.10"]
"""Release 0.5 introduced `autobackup`, and 0.8 writes the same layout as 0.9."""
DAILY_NAME = re.compile(r"-(cluster|daily)-")
pytestmark = pytest.mark.cluster


@pytest.fixture
def cluster(tmp_path):
    settings = {"COMMIT_TIMEOUT_S": 60, "BACKUPS_KEEP": 1}
    with Cluster(tmp_path / "site", 1, django_settings=BACKUP_SETTINGS, **settings) as cluster:
        cluster.files = ["db.sqlite3", "other.sqlite3"]
        yield cluster


def start(cluster):
    cluster.start()
    cluster.await_level("n1")


def labels(cluster):
    machine = cluster.database("n1").parent
    return [dump(machine / file)["label"][0][1] for file in cluster.files]


def runs(cluster):
    return json.loads(cluster.raftctl("n1", "backups", "--json"))["runs"]


def files(directory):
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if path.is_file()}


def back_up(cluster):
    cluster.raftctl("n1", "autobackup", "--force", "--timeout=60")


def claim(directory, old_id, new_id):
    """Make stored backups look as if this cluster had made them before its upgrade."""
    for path in sorted(directory.rglob("*"), reverse=True):
        if path.is_file():
            path.write_bytes(path.read_bytes().replace(old_id.encode(), new_id.encode()))
        path.rename(path.with_name(path.name.replace(old_id, new_id)))


@pytest.mark.parametrize("release", RELEASES)
def test_stored_backups_restore_and_expire(release, cluster):
    unpack(f"backups-{release}", cluster.directory)
    start(cluster)

    def assert_restores(label, *arguments):
        cluster.raftctl("n1", "restore", *map(str, arguments), "--all", "--yes", "--timeout=60")
        assert labels(cluster) == [f"{release} {label} {alias}" for alias in BACKUP_ALIASES]

    assert_restores("manual", cluster.directory / "manual")
    for name in ("directory", "bucket"):
        directory = cluster.directory / name
        cluster.settings["BACKUPS"] = name if name == "bucket" else str(directory)
        first, _ = (run["name"] for run in runs(cluster) if DAILY_NAME.search(run["name"]))
        assert_restores("first", "--run", first)

        claim(directory, first[-8:], cluster.status("n1")["cluster_id"][:8])
        manual = {file for file in files(directory) if file.startswith("manual/")}
        back_up(cluster)
        # The bucket's stand-in keeps the empty directories of expired backups.
        (new,) = {file.parent for file in directory.glob("*-daily-*/*")}
        assert files(directory) == manual | {f"{new.name}/{file}" for file in files(new)}
    assert_restores("manual", "manual", "--storage", "bucket")


@pytest.mark.needs("git")
def test_release_0_9_keeps_new_backups_and_makes_its_own(cluster, tmp_path):
    unpack("backups-0.9", tmp_path / "stored")
    current = cluster.roots["n1"]
    previous = sources("0.9", tmp_path / "sources", {})
    start(cluster)
    cluster.raftctl("n1", "restore", str(tmp_path / "stored/manual"), "--all", "--yes")
    for name in ("directory", "bucket"):
        directory = cluster.directory / name
        directory.mkdir()
        cluster.settings["BACKUPS"] = name if name == "bucket" else str(directory)
        cluster.roots["n1"] = current
        back_up(cluster)
        (new,) = directory.iterdir()
        new_files = files(directory)

        cluster.roots["n1"] = previous
        back_up(cluster)
        assert files(directory) > new_files
        source = [new.name, "--storage", name] if name == "bucket" else [str(new)]
        cluster.raftctl("n1", "restore", *source, "--all", "--yes", "--timeout=60")

        cluster.roots["n1"] = current
        back_up(cluster)
        assert len(files(directory)) == len(new_files)
