"""`backup` on a node saves the data that was asked for, and never spoils an earlier backup."""

import json
from pathlib import Path

import pytest
from django.core.management import CommandError

from raftdjango.cli.command import Origin
from raftdjango.cli.commands import backup
from raftdjango.ops.backups.catalog import check_directory, describe_file
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable
from tests.raftdjango.ops.archives import at
from tests.raftdjango.ops.commands import raftctl
from tests.raftdjango.ops.databases import rows
from tests.raftdjango.ops.timelines.archived_sites import ALIASES, site

__all__ = ["site"]

EARLY = "--as-of=2025-06-02 09:15"
LATE = "--as-of=2025-06-02 09:25"


@pytest.fixture(autouse=True)
def notes(site):
    """Each database has one note at 09:15, and two at 09:25."""
    site("a", "09:00").use("09:10").use("09:20").use("09:30")


def note_counts(directory):
    return [len(rows(directory / f"{alias}.sqlite3", "SELECT id FROM note")) for alias in ALIASES]


def test_only_raftctl_takes_the_path_for_one_file(tmp_path, monkeypatch):
    raftctl("backup", tmp_path / "file", EARLY)
    assert rows(tmp_path / "file", "SELECT id FROM note") == [(1,)]

    monkeypatch.setenv(Origin.VARIABLE, str(tmp_path))  # As with `raftdjango backup --local`.
    monkeypatch.setattr(Origin, "directory", None)
    raftctl("backup", "directory", EARLY)
    assert note_counts(tmp_path / "directory") == [1, 1]
    assert describe_file(tmp_path / "directory/other.sqlite3").time_ms == at("09:15")


def test_a_backup_in_the_location_is_copied_with_its_own_time(tmp_path, settings, monkeypatch):
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"BACKUPS": tmp_path / "backups"}
    (tmp_path / "backups").mkdir()
    raftctl("backup", tmp_path / "backups/20250602T091500000000", "--all", EARLY)
    raftctl("backup", tmp_path / "backups/20250602T092500000000", "--all", LATE)
    monkeypatch.setattr(backup, "record_backup", pytest.fail)

    raftctl("backup", tmp_path / "copy", "--all", "--run=20250602T091500000000")
    assert note_counts(tmp_path / "copy") == [1, 1]
    assert describe_file(tmp_path / "copy/default.sqlite3").time_ms == at("09:15")
    raftctl("backup", tmp_path / "one", "--database=other", "--run=latest")
    assert len(rows(tmp_path / "one", "SELECT id FROM note")) == 2
    with pytest.raises(CommandError, match="Several backup runs match") as error:
        raftctl("backup", tmp_path / "day", "--all", "--run=2025-06-02")
    advised = error.value.args[0].split("raftctl ")[1].splitlines()[0]
    raftctl(*advised.replace("DIRECTORY", str(tmp_path / "day")).split())
    assert note_counts(tmp_path / "day") == [1, 1]


def test_an_earlier_backup_is_replaced_only_by_a_complete_backup(tmp_path, monkeypatch):
    directory = tmp_path / "latest"
    raftctl("backup", directory, "--all", EARLY)
    with monkeypatch.context() as patch:
        write = backup.Backup._write

        def fail_for_other(self, reader, alias, path):
            if alias == "other":
                raise OperationAborted("The disk is full.")
            return write(self, reader, alias, path)

        patch.setattr(backup.Backup, "_write", fail_for_other)
        with pytest.raises(CommandError, match=r"(?s)The disk is full.*was kept"):
            raftctl("backup", directory, "--all", LATE)
    check_directory(directory, ALIASES)
    assert note_counts(directory) == [1, 1]

    result = json.loads(raftctl("backup", directory, "--all", LATE, "--json"))
    assert [item["replaced"] for item in result.values()] == [True, True]
    check_directory(directory, ALIASES)
    assert note_counts(directory) == [2, 2]
    assert len(list(directory.iterdir())) == 3


@pytest.mark.parametrize("name", ["default.sqlite3", "other.sqlite3"])
def test_an_interrupted_replacement_does_not_pass_for_a_backup(tmp_path, monkeypatch, name):
    def rename(path, destination, original=durable.rename):
        if destination == directory / name:
            raise KeyboardInterrupt
        original(path, destination)

    directory = tmp_path / "latest"
    raftctl("backup", directory, "--all", EARLY)
    monkeypatch.setattr(durable, "rename", rename)
    with pytest.raises(CommandError, match="run the command again"):
        raftctl("backup", directory, "--all", LATE)
    with pytest.raises(OperationAborted, match="does not match its checksum"):
        check_directory(directory, ALIASES)


def test_files_that_are_no_backup_are_not_overwritten(tmp_path):
    (tmp_path / "app").mkdir()
    (tmp_path / "app/manifest.json").write_text("{}")
    with pytest.raises(CommandError, match="belongs to no backup"):
        raftctl("backup", tmp_path / "app", "--all", LATE)
    (tmp_path / "a/default.sqlite3").symlink_to(tmp_path / "a/default")
    with pytest.raises(CommandError, match="is the database of a node"):
        raftctl("backup", tmp_path / "a", "--all", LATE)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        (["--all", "--as-of=5"], "A log index belongs to one database"),
        (["--all", LATE, "--run=latest"], "cannot be combined"),
        (["--all", "--run="], "must not be empty"),
        (["--all", "--exclude=default"], "cannot be excluded"),
        (["--uploads=media"], "needs database other"),
        (["--all", "--uploads=."], "already exists"),
        (["--all", "--uploads=saved"], "a directory of its own"),
    ],
)
def test_unusable_options_save_nothing(tmp_path, monkeypatch, words, message):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(backup, "storage_databases", lambda: {"default": "other"})
    with pytest.raises(CommandError, match=message):
        raftctl("backup", "saved", *words)
    assert not Path("saved").exists()
