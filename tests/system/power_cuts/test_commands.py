"""Whatever a command has reported as done survives a power cut right after the command.

Nothing else writes to the disk meanwhile, because on ext4 the sync of any file also makes the
earlier renames and deletions of all other files durable.
"""

from __future__ import annotations

import hashlib
import json
import shlex
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.entries import Pins, Statement, WriteSet
from tests.support.node.nodes import command
from tests.support.waiting import wait_until
from tests.system.cluster.endless_statement import ENDLESS
from tests.system.power_cuts.site import Site, check_database
from tests.system.power_cuts.steps import steps


def digests(directory: Path) -> dict[Path, str]:
    return {
        path: hashlib.sha256(path.read_bytes()).hexdigest()
        for path in directory.rglob("*")
        if path.is_file() and path.parent.name != "lost+found"
    }


def execute(path: Path, sql: str) -> list[tuple]:
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        return connection.execute(sql).fetchall()


def create_plain_database(path: Path) -> None:
    execute(path, "CREATE TABLE legacy (id INTEGER PRIMARY KEY, name TEXT)")
    execute(path, "INSERT INTO legacy VALUES (1, 'adopted')")


def has_adopted_rows(path: Path) -> bool:
    return execute(path, "SELECT * FROM legacy") == [(1, "adopted")]


def populate(site: Site) -> Site:
    site.start_and_migrate()
    site.write()
    site.stop_writing()
    return site


def cut_and_restart(site: Site) -> None:
    site.cut()
    site.restart()
    site.assert_intact()


# Commands that write files for the operator


@pytest.fixture(scope="module")
def exporting_site(tmp_path_factory):
    """A single node with an archive and an uploaded file."""
    uploads = tmp_path_factory.mktemp("uploads")
    (uploads / "photos").mkdir()
    (uploads / "photos" / "cat.jpg").write_bytes(b"cat")
    with Site(tmp_path_factory.mktemp("site"), 1, extra_databases=["files"]) as site:
        site.add_archive()
        populate(site)
        site.run("n1", "raftfiles", "import", str(uploads))
        site.assert_archived()
        yield site


@pytest.mark.parametrize(
    "command_line",
    [
        "raftctl backup {}/backup.sqlite3 --timeout=60",
        "raftctl backup {}/site --all --timeout=60",
        "raftctl backup {}/backup.sqlite3 --as-of=latest",
        "raftctl backup daily/backup.sqlite3 --storage=backups --timeout=60",
        "raftctl autobackup --force --timeout=60",
        "raftctl systemd {}/units --user=nobody --name=mysite",
        "raftcerts {}/certificates",
        "raftfiles export {}/media",
    ],
)
def test_output_files_survive(exporting_site, disk, command_line):
    exporting_site.settings["BACKUPS"] = str(disk.path)
    exporting_site.run("n1", *command_line.format(disk.path).split())
    written = digests(disk.path)
    assert written
    disk.cut()
    assert digests(disk.path) == written


# Commands that change the data of a running cluster


def test_restore_and_its_undo_point_survive(new_site, tmp_path):
    site = populate(new_site(1))
    backup = str(tmp_path / "backup.sqlite3")
    site.raftctl("n1", "backup", backup)
    site.worker("n1").call("create_item", "later")
    report = json.loads(site.raftctl("n1", "restore", backup, "--yes", "--json"))
    cut_and_restart(site)
    assert not site.worker("n1").call("items", "later")

    _, undo_arguments = report["undo"].split("raftctl ", 1)
    site.raftctl("n1", *shlex.split(undo_arguments), "--yes")
    cut_and_restart(site)
    assert site.worker("n1").call("items", "later")


def test_adopt_into_a_running_cluster_survives(new_site, tmp_path):
    site = new_site()
    site.start()
    site.await_level("n1")
    site.assert_intact()
    create_plain_database(tmp_path / "plain.sqlite3")
    site.raftctl("n1", "adopt", str(tmp_path / "plain.sqlite3"), "--yes")
    cut_and_restart(site)
    assert has_adopted_rows(site.database("n3"))


def test_resync_survives(site):
    site.stop_writing()
    assert site.stop("n3") == 0
    execute(site.database("n3"), "UPDATE project_account SET name = 'wrong'")
    site.restart()
    site.await_ready("n3")
    site.raftctl("n3", "resync", "--yes")
    cut_and_restart(site)


def test_reject_survives(new_site):
    site = populate(new_site(1))
    endless = WriteSet(0, (Statement(ENDLESS, (), Pins(bytes(16), "2026-01-01 00:00:00.000")),))
    with closing(site.client("n1")) as client, pytest.raises(CommitUncertain):
        client.propose(*command(endless, client=client, expires_in_ms=600_000), timeout_s=1)
    wait_until(lambda: site.status("n1").get("long_entry"), "the node to be stuck")
    site.raftctl("n1", "reject", "--yes")
    site.cut()
    site.assert_recovers()


# Commands that change the files of a stopped node


def test_adopt_in_place_survives(new_site):
    site = new_site(1)
    create_plain_database(site.database("n1"))
    site.disks["n1"].sync()
    site.raftctl("n1", "adopt", "--yes")
    cut_and_restart(site)
    assert has_adopted_rows(site.database("n1"))
    (original,) = site.disks["n1"].path.glob("*before*")
    assert has_adopted_rows(original)


@pytest.mark.parametrize("subcommand", ["recover", "clone"])
def test_new_cluster_from_the_local_files_survives(new_site, subcommand):
    site = populate(new_site(1))
    former_id = site.await_status("n1")["cluster_id"]
    site.cut()  # This cut leaves the database behind its log before the command runs.
    site.raftctl("n1", subcommand, "--yes")
    site.cut()
    site.assert_recovers()
    assert site.await_status("n1")["cluster_id"] != former_id


@pytest.mark.parametrize("arguments", [["clone"], ["restore", "--all"]], ids=" ".join)
def test_new_cluster_from_a_backup_survives(exporting_site, new_site, tmp_path, arguments):
    exporting_site.raftctl("n1", "backup", str(tmp_path / "backup"), "--all")
    site = new_site(1, extra_databases=["files"])
    site.raftctl("n1", *arguments, str(tmp_path / "backup"), "--yes")
    cut_and_restart(site)
    for alias, file in site.databases.items():
        check_database(site.directory / "n1" / file, exporting_site.acknowledged(alias))


def test_vacuum_survives(new_site):
    site = populate(new_site(1))
    worker = site.worker("n1")
    worker.call("create_item", "large" * 100_000)
    worker.call("delete_item", "large" * 100_000)
    assert site.stop("n1") == 0
    sizes = json.loads(site.raftctl("n1", "vacuum", "--json"))
    site.cut()
    assert site.database("n1").stat().st_size == sizes["after"] < sizes["before"]
    site.assert_recovers()


def restore_from_set_aside_files(site: Site) -> None:
    """Check that the node starts empty, and that the kept database has every acknowledged write."""
    (kept,) = site.disks["n1"].path.glob("*.set-aside-*[0-9]")
    site.restart()
    site.await_level("n1")
    assert not execute(
        site.database("n1"), "SELECT 1 FROM sqlite_master WHERE name GLOB 'project*'"
    )
    site.raftctl("n1", "restore", str(kept), "--yes")
    site.assert_intact()


def crash_with_writes_in_the_wal(site: Site) -> Site:
    site.start_and_migrate()
    site.write()
    site.kill("n1")
    site.disks["n1"].sync()
    site.cut()
    assert Path(f"{site.database('n1')}-wal").stat().st_size
    return site


def test_set_aside_survives(new_site):
    site = crash_with_writes_in_the_wal(new_site(1))
    site.raftctl("n1", "set-aside", "--yes")
    site.cut()
    restore_from_set_aside_files(site)


@steps()
def test_interrupted_set_aside_can_be_repeated(new_site, at_each_step):
    def scenario(step):
        site = crash_with_writes_in_the_wal(new_site(1))
        point = site.break_at("n1", *step)
        process = site.begin_raftctl("n1", "set-aside", "--yes")
        was_reached = site.run_to(point, lambda: process.poll() == 0)
        site.cut()
        site.raftctl("n1", "set-aside", "--yes")
        restore_from_set_aside_files(site)
        return was_reached

    at_each_step(scenario)


@steps()
@pytest.mark.parametrize("command_line", ["recover --yes", "clone --yes", "vacuum"])
def test_interrupted_command_can_be_repeated(new_site, command_line, at_each_step):
    site = populate(new_site(1))

    def scenario(step):
        site.stop_writing()
        assert site.stop("n1") == 0
        point = site.break_at("n1", *step)
        process = site.begin_raftctl("n1", *command_line.split())
        was_reached = site.run_to(point, lambda: process.poll() == 0)
        site.cut()
        site.raftctl("n1", *command_line.split())
        site.assert_recovers()
        return was_reached

    at_each_step(scenario)


@steps()
def test_interrupted_adopt_can_be_repeated(new_site, at_each_step):
    def scenario(step):
        site = new_site(1)
        create_plain_database(site.database("n1"))
        site.disks["n1"].sync()
        point = site.break_at("n1", *step)
        process = site.begin_raftctl("n1", "adopt", "--yes")
        was_reached = site.run_to(point, lambda: process.poll() == 0)
        site.cut()
        site.raftctl("n1", "adopt", "--yes")
        cut_and_restart(site)
        assert has_adopted_rows(site.database("n1"))
        return was_reached

    at_each_step(scenario)
