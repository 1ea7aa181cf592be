"""The staging recipes work as written while the production site keeps writing.

Only the source is replaced, and `--yes` skips the confirmation. Against the page's advice, all
sites share a `SECRET`, and the cloned disks at first keep production's `ARCHIVE`.
"""

from __future__ import annotations

import shutil
import signal
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.formats.archive import open_archive
from tests.support.harness import Cluster
from tests.support.waiting import wait_until
from tests.system.cluster.writers import Writers
from tests.system.recipes.page import Page

pytestmark = pytest.mark.cluster

SOURCE = "--as-of latest --archive production"


def site(directory: Path, size: int, **settings: object) -> Cluster:
    settings |= {"django_settings": "tests.system.cluster.several.writing", "COMMIT_TIMEOUT_S": 60}
    cluster = Cluster(directory, size, **settings)
    cluster.files.append("ledger.sqlite3")
    return cluster


@pytest.fixture(scope="module")
def production(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("live")
    for name in ("archive", "backups"):
        (directory / name).mkdir()
    with site(directory, 3, ARCHIVE=str(directory / "archive")) as cluster:
        cluster.start_and_migrate()
        cluster.worker("n1").call("command", "migrate", "--database=ledger", "--run-syncdb", "-v0")
        write(cluster, "before")
        for alias in cluster.databases:
            await_archive(cluster, alias)
        yield cluster
        cluster.assert_quiet_logs()


def await_archive(cluster: Cluster, alias: str) -> None:
    """Wait until a timeline of this cluster covers every entry its first machine has applied."""
    status = cluster.await_status("n1", alias)
    archive = open_archive(alias, cluster.settings["ARCHIVE"])

    def has_all() -> bool:
        timelines = archive.timelines(status["cluster_id"])
        # The first base backup may be taken at a later index, and then contains these entries.
        spans = [span for timeline in timelines for span in timeline.spans()]
        return any(span.last >= status["applied_index"] for span in spans)

    wait_until(has_all, f"the archive of {alias}")


def write(cluster: Cluster, name: str) -> None:
    """Write a row to each database, on the last machine."""
    code = (
        "from tests.system.cluster.several.views import write_replicated; "
        f"write_replicated({name!r}); Item.objects.create(name={name!r})"
    )
    done = cluster.manage(cluster.names[-1], "shell", "-c", code)
    assert done.returncode == 0, done.stderr
    cluster.assert_equal()


def names(directory: Path, file: str, table: str) -> set[str]:
    uri = f"{(directory / 'n1' / file).as_uri()}?mode=ro"
    with closing(sqlite3.connect(uri, uri=True)) as database:
        return {name for (name,) in database.execute(f"SELECT name FROM {table}")}


def follow(staging: Cluster, source: str) -> None:
    """Run the guide's steps, with `source` as the arguments that select production's data."""
    block = Page("guides/staging.md").take("raftdjango clone")
    assert SOURCE in block
    stop, *lines = block.replace(SOURCE, source).splitlines()
    assert stop.startswith("raftdjango stop")
    assert not staging.running
    for name in staging.names[::-1]:
        for line in lines:
            words = line.replace(" --site staging --node n1", "").split()
            staging.raftctl(name, *words[1:], "--yes")
    for name in staging.names[::-1]:  # The guide's next step is a deploy.
        staging.start(name)


def copy_disks(production: Cluster, staging: Cluster, writers: Writers) -> None:
    """Take a disk snapshot of each running machine in turn."""
    for name in staging.names:
        writers.progress(3)
        production.signal(signal.SIGSTOP, name)
        shutil.copytree(
            production.directory / name,
            staging.directory / name,
            ignore=shutil.ignore_patterns("*.sock", "*.log"),
            dirs_exist_ok=True,
        )
        production.signal(signal.SIGCONT, name)


@pytest.mark.slow
def test_staging_recipes_work_as_written(production: Cluster, tmp_path: Path) -> None:
    writers = Writers(production, tmp_path, ["n1"])
    shared = {"ARCHIVE": production.settings["ARCHIVE"]}
    with (
        site(tmp_path / "a", 1) as from_archive,
        site(tmp_path / "b", 2) as from_backup,
        site(tmp_path / "c", 2, **shared) as from_disks,
    ):
        follow(from_archive, f"--as-of latest --archive {production.settings['ARCHIVE']}")
        backup = str(production.directory / "backups/site")
        production.raftctl("n2", "backup", backup, "--all")
        follow(from_backup, backup)
        copy_disks(production, from_disks, writers)
        refused = from_disks.manage("n1", "raftctl", "clone", "--yes")
        assert "Give this site its own location" in refused.stderr
        from_disks.settings["ARCHIVE"] = str(from_disks.directory)
        for name in from_disks.names[::-1]:
            from_disks.raftctl(name, "clone", "--yes")
            from_disks.start(name)
        sites = {"a": from_archive, "b": from_backup, "c": from_disks}
        copied = {}
        for mark, staging in sites.items():
            for name in staging.names:
                for alias in staging.databases:
                    wait_until(
                        lambda s=staging, n=name, a=alias: s.status(n, a).get("ready"), "staging"
                    )
            copied[mark] = names(staging.directory, "db.sqlite3", "project_item")
            write(staging, mark)
        write(production, "after")
        await_archive(from_disks, "default")
        acknowledged, failed = writers.finish()
        production.settle()

        assert not failed
        assert names(production.directory, "db.sqlite3", "project_item") == {
            *acknowledged,
            "before",
            "after",
        }
        assert names(production.directory, "ledger.sqlite3", "several_entry") == {"before", "after"}
        for mark, staging in sites.items():
            assert "before" in copied[mark]
            assert names(staging.directory, "db.sqlite3", "project_item") == {*copied[mark], mark}
            assert names(staging.directory, "ledger.sqlite3", "several_entry") == {"before", mark}
            staging.assert_quiet_logs()
            for cluster, other in ((staging, production), (production, staging)):
                logs = "".join(map(cluster.log_of, cluster.names))
                assert not any(url in logs for url in other.urls.values())
        await_archive(production, "default")
        saved = tmp_path / "n1" / "db.sqlite3"
        saved.parent.mkdir()
        own = production.await_status("n1")["cluster_id"]
        production.raftctl("n1", "backup", str(saved), "--as-of", "latest", "--timeline", own)
        assert names(tmp_path, "db.sqlite3", "project_item") == {*acknowledged, "before", "after"}
