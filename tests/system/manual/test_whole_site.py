"""Backs up, restores and recovers a site whose cache and uploads have their own databases."""

from __future__ import annotations

import json
import re
import shutil
import sys
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

import pytest

from raftdjango.cli.commands import backup as backup_command
from raftdjango.formats.archive import open_archive
from raftdjango.hosting.over_ssh import import_files
from tests.raftdjango.hosting.over_ssh import machines
from tests.support.harness import ROOT, Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.cluster

IMPORTS = """
from django.contrib.auth.models import User
from django.core.cache import cache
from django.core.files.base import ContentFile
from django.core.files.storage import default_storage
"""
ADD_USER = "User.objects.create_superuser('ann')"
UPLOAD = "default_storage.save('a.txt', ContentFile(b'uploaded')); cache.set('page', 1, None)"
DELETE = "User.objects.all().delete(); default_storage.delete('a.txt')"
CHECK_ROWS_AND_CACHE = """
assert User.objects.get().username == "ann"
assert cache.get("page") is None
cache.set("page", 1, None)
assert cache.get("page") == 1
"""
CHECK = CHECK_ROWS_AND_CACHE + "assert default_storage.open('a.txt').read() == b'uploaded'"
DOWNLOAD = """
import io, zipfile
from django.test import Client
client = Client()
client.force_login(User.objects.get())
url = "/admin/raftdjango/cluster/"
assert "verb=backup" in client.get(url).text
assert "backup DIRECTORY --all" in client.get(url + "?verb=backup&database=default").text
assert "ZIP file" in client.get(url + "?verb=backup").text
response = client.post(url, dict(verb="backup", alias=["default", "files"]))
zipfile.ZipFile(io.BytesIO(response.getvalue())).extractall({directory!r})
"""
CHECK_ALERTS = """
from raftdjango.ops.health import backup_age
from raftdjango.ops.health.overview import get_overview
from raftdjango.ops.health.site_view import build_site_view
backup_age.BACKUP_AGE_MAX_S = -60
site = build_site_view([get_overview("cache"), get_overview("files")])
backup_age.expect_backups(site)
(problem,) = backup_age.check_backups(site)
assert "files" in problem.text and "cache" not in problem.text
"""


@pytest.fixture
def tmp_path(tmp_path_factory) -> Path:
    """A directory with a short name, because the length of a socket path is limited."""
    return tmp_path_factory.mktemp("site")


def use_extra_databases(cluster: Cluster) -> Cluster:
    cluster.django_settings = "tests.system.manual.whole_site"
    cluster.files += ["cache.sqlite3", "files.sqlite3"]
    return cluster


def new_site(directory: Path, size: int = 1, **settings: str) -> Cluster:
    return use_extra_databases(Cluster(directory, size, COMMIT_TIMEOUT_S=60, **settings))


def run(cluster: Cluster, script: str, name: str = "n1") -> None:
    cluster.settle()
    result = cluster.manage(name, "shell", "-c", IMPORTS + script)
    assert result.returncode == 0, result.stderr


def await_archive(site: Cluster) -> None:
    """Wait until the current state of the rows and uploads can be restored from the archive."""

    def is_archived(alias: str) -> bool:
        index = site.await_status("n1", alias)["applied_index"]
        timelines = open_archive(alias, site.settings["ARCHIVE"]).timelines()
        return any(timeline.bases_for(index) for timeline in timelines)

    wait_until(lambda: all(map(is_archived, site.databases.keys() - {"cache"})), "the archive")


def names_in(directory: Path) -> list[str]:
    return sorted(re.split("[-.]", path.name)[0] for path in directory.glob("[a-z]*"))


def test_a_site_is_moved_to_three_nodes_and_then_recovered(tmp_path: Path) -> None:
    backup = tmp_path / "backup"
    download = tmp_path / "download"
    daily = tmp_path / "daily"
    daily.mkdir()
    with new_site(tmp_path / "development", BACKUPS=str(daily)) as site:
        site.start_and_migrate()
        run(site, f"{ADD_USER}; {UPLOAD}")
        site.raftctl("n1", "backup", str(backup), "--all")
        site.raftctl("n1", "autobackup")
        run(site, DOWNLOAD.format(directory=str(download)) + CHECK_ALERTS)
        (daily_backup,) = daily.glob("[0-9]*")
        for directory in (backup, daily_backup, download):
            assert names_in(directory) == ["default", "files", "manifest"]
        warning = site.manage("n1", "raftctl", "backup", str(tmp_path / "rows")).stderr
        assert "The uploaded files are not included" in warning
        assert "backup DIRECTORY --all" in warning
        site.raftctl("n1", "backup", str(tmp_path / "cached"), "--database=cache")
        for directory in (daily, download):
            run(site, DELETE)
            site.raftctl("n1", "restore", str(directory), "--all", "--yes")
            run(site, CHECK)
        assert site.await_status("n1", "cache")["last_backup"] is None

    with new_site(tmp_path / "production", 3) as site:
        site.start()
        site.settle()
        site.raftctl("n1", "restore", str(backup), "--all")
        run(site, CHECK, "n3")
        verified = site.raftctl("n1", "verify", "--all", "--json")
        assert json.loads(verified).keys() == site.databases.keys()

        # Only the main database and the uploads database of one machine survive.
        site.kill()
        shutil.rmtree(site.data_dir("n1"))
        for path in site.database("n1").parent.glob("cache.sqlite3*"):
            path.unlink()
        preview = site.raftctl("n1", "recover", "--dry-run", "--json")
        assert json.loads(preview)["recoverable"]
        assert not site.data_dir("n1").exists()
        site.raftctl("n1", "recover", "--yes")
        vacuumed = site.raftctl("n1", "vacuum", "--all", "--json")
        assert json.loads(vacuumed).keys() == site.databases.keys()
        site.start("n1")
        run(site, CHECK)
        site.assert_quiet_logs()


@pytest.mark.slow
def test_restore_points_before_and_after_the_extra_databases_were_added(tmp_path: Path) -> None:
    archive = tmp_path / "archive"
    archive.mkdir()
    old_backup = tmp_path / "old"
    with Cluster(tmp_path / "lost", 1, ARCHIVE=str(archive), COMMIT_TIMEOUT_S=60) as site:
        site.start_and_migrate()
        run(site, ADD_USER)
        await_archive(site)
        before = datetime.now(UTC).isoformat()
        site.raftctl("n1", "backup", str(old_backup), "--all")
        site.stop("n1")
        use_extra_databases(site).start()
        run(site, UPLOAD)
        await_archive(site)
        after = datetime.now(UTC).isoformat()
        run(site, DELETE)
        site.raftctl("n1", "restore", "--all", "--as-of", after, "--yes")
        run(site, CHECK)
        for source in (str(old_backup), f"--as-of={before}"):
            rejected = site.manage("n1", "raftctl", "restore", source, "--all", "--timeout=60")
            assert "--exclude files" in rejected.stderr
            site.raftctl("n1", "restore", source, "--all", "--exclude", "files", "--yes")
            run(site, CHECK)
        rejected = site.manage("n1", "raftctl", "restore", "old", "--all", "--exclude=default")
        assert "default cannot be excluded" in rejected.stderr
        await_archive(site)
        site.raftctl("n1", "history", "--all")
        site.raftctl("n1", "autobackup", "--rehearse")
        assert names_in(archive) == ["default", "files"]

    with new_site(tmp_path / "staging") as site:
        site.raftctl("n1", "clone", str(old_backup), "--exclude=files", "--yes")
        site.start()
        run(site, CHECK_ROWS_AND_CACHE + UPLOAD)

    with new_site(tmp_path / "restored", ARCHIVE=str(archive)) as site:
        site.raftctl("n1", "restore", "--all", "--as-of", "latest", "--yes")
        site.start()
        run(site, CHECK)


@pytest.mark.slow
@pytest.mark.needs("ssh")
def test_a_downloaded_backup_is_imported_over_ssh(tmp_path: Path, monkeypatch) -> None:
    for name in ("backed_up_aliases", "replicated_aliases"):
        monkeypatch.setattr(import_files, name, lambda: ["default", "files"])
    monkeypatch.setattr(backup_command, "storage_databases", lambda: {"default": "default"})
    backup = tmp_path / "backup"
    (tmp_path / "daily").mkdir()
    with ExitStack() as cleanup:
        (host,) = machines.start_hosts(tmp_path, monkeypatch, cleanup, count=1)
        host.on_manage(f'cd "{ROOT}"; exec "{sys.executable}" -m django "$@"')
        path = {"PATH": host.server.environment["PATH"]}
        with new_site(tmp_path / "site", BACKUPS=str(tmp_path / "daily")) as site:
            site.start_and_migrate()
            run(site, f"{ADD_USER}; {UPLOAD}")
            host.server.environment |= site.environment("n1") | path
            site.raftctl("n1", "autobackup")
            run(site, DELETE)
            machines.run("backup", backup, "--run=latest", "--uploads", tmp_path / "media")
            assert (tmp_path / "media/default/a.txt").read_text() == "uploaded"
            assert "Pass --yes" in machines.error_of("import", backup, "--replace")
            machines.run("import", backup, "--replace", "--yes")
            run(site, CHECK)

        with new_site(tmp_path / "staging") as site:
            host.server.environment |= site.environment("n1") | path
            machines.run("clone", backup, "--yes")
            site.start()
            run(site, CHECK)
