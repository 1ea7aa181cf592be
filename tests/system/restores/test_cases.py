"""The cases that a random history would reach too rarely, and copies on a developer's computer."""

import re
import shutil
import subprocess
import sys

import pytest

from tests.support.harness import ROOT
from tests.system.restores.site import Laptop, Machines, Site

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with Site(tmp_path_factory.mktemp("production")) as site:
        site.start_and_migrate()
        site.call("upload", 2)
        site.await_archive()
        yield site


def test_the_index_before_a_deletion_brings_back_files_that_were_deleted_first(site):
    names = site.call("upload", 60)
    visitor = site.worker("n1")
    site.call("delete_files", names)
    visitor.call("upload", 1)
    index = site.index()
    site.call("delete_rows", names)
    site.await_archive()

    output = site.output("restore", index, "--hold-tasks", "--yes")
    assert "restore point omits: 60\n" in output
    assert not site.missing_files(output)
    assert set(names) <= set(site.call("documents"))


def test_a_script_must_decide_about_a_periodic_task_that_has_run(site):
    name = site.call("add_due_schedule", False)
    restore = ["restore", site.index(), "--yes"]
    site.work()
    site.await_archive()

    assert re.search(r"(?s)--hold-tasks.*--run-tasks", site.output(*restore, status=1))
    output = site.output(*restore, "--hold-tasks")
    assert re.search(rf"will be held back:\n  \* {name}, which was due at", output)
    assert not site.work()
    site.output(*restore, "--run-tasks")
    assert len(site.work()) == 1


def test_raftctl_changes_nothing_if_a_task_starts_while_it_sends_the_files(site, tmp_path):
    site.call("queue_task")
    site.raftctl("n1", "backup", str(tmp_path), "--all")
    (name,) = site.call("upload", 1)
    restore = ["restore", str(tmp_path), "--all", "--hold-tasks", "--yes"]
    error = site.call("restore_while_working", restore)
    assert re.match(r"Nothing was changed.*\n  \* tests.support.shop.tasks.tick\n", error)
    assert name in site.call("documents")

    site.output(*restore)
    assert name not in site.call("documents")
    assert site.call("work") == []


@pytest.fixture(scope="module")
def backup(site, tmp_path_factory):
    """A downloaded backup, with a queued task and a periodic task that is due."""
    directory = tmp_path_factory.mktemp("download")
    site.call("queue_task")
    site.call("add_due_schedule", False)
    site.raftctl("n1", "backup", str(directory), "--all")
    documents = site.call("documents")
    site.work()
    return directory, documents


def test_a_clone_does_not_write_to_the_archive_that_it_reads(site, tmp_path):
    site.await_archive()
    with Machines(tmp_path, ARCHIVE=site.archive) as staging:
        output = staging.output("clone", "--as-of", "latest", "--yes", status=1)
        assert "Give this site its own location, or none." in output
        del staging.settings["ARCHIVE"]
        staging.output("clone", "--as-of", "latest", "--archive", site.archive, "--yes")


def raftdjango(laptop, *words, status=0):
    result = subprocess.run(
        [sys.executable, "-m", "raftdjango", *map(str, words)],
        cwd=laptop.directory,
        env=laptop.environment("n1") | {"PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == status, result.stdout + result.stderr
    return result.stdout + result.stderr


def test_one_command_loads_an_inert_copy_on_a_laptop(backup, tmp_path):
    directory, documents = backup
    with Laptop(tmp_path) as laptop:
        assert laptop.manage("n1", "migrate", "--run-syncdb").returncode == 0
        file = directory / "default.sqlite3"
        assert "not a directory of backups" in raftdjango(laptop, "load", file, status=1)
        output = raftdjango(laptop, "load", directory, "--yes")
        assert "omits the original's queued tasks" in output
        assert "Enable selected tasks" in output
        assert laptop.call("documents") == documents
        assert laptop.call("work") == []
        laptop.call("queue_task")
        assert len(laptop.call("work")) == 1


@pytest.mark.parametrize("command", [["reset"], ["raftctl", "adopt"]], ids=["reset", "adopt"])
def test_a_backup_that_is_copied_into_place_is_inert(backup, tmp_path, command):
    directory, documents = backup
    with Laptop(tmp_path) as laptop:
        for alias in ("default", "files"):
            shutil.copy(directory / f"{alias}.sqlite3", tmp_path / "n1" / laptop.databases[alias])
        assert "periodic tasks are disabled in this copy" in raftdjango(laptop, *command)
        assert laptop.call("documents") == documents
        assert laptop.call("work") == []
