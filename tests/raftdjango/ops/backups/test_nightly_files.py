"""Tests of how `restore --all` selects files from a directory of nightly backups."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from unittest.mock import Mock

import pytest

from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.restore.request import Source
from raftdjango.ops.restore.source import SourceReader
from raftdjango.ops.timelines.resolver import Scope
from tests.raftdjango.ops.timelines.archived_sites import ALIASES


def file_taken(directory, alias):
    """Return the backup that `restore DIRECTORY --all` selects for a database."""
    reader = SourceReader(Source(file=str(directory)), Scope.RESTORE_SITE, [alias])
    with reader.open(alias, Mock()) as file:
        return str(file.path)


def test_newest_backups_are_selected_from_a_nightly_directory(tmp_path):
    names = ["default-20250601T030000", "default-20250602T030000", "other-20250602T030001", "other"]
    for name in (*names, "default-3-20250601T030002"):  # "default-3" is a different database.
        (tmp_path / f"{name}.sqlite3").touch()
    taken = [file_taken(tmp_path, alias) for alias in ALIASES]
    assert taken == [f"{tmp_path}/{n}.sqlite3" for n in names[1::2]]


def migrated(*days):
    values = ", ".join(f"('2025-{day}')" for day in days)
    return (
        f"CREATE TABLE django_migrations (applied); INSERT INTO django_migrations VALUES {values}"
    )


@pytest.mark.parametrize(
    ("lost", "empty", "recovered"),
    [
        (migrated("01-01"), migrated("06-02"), migrated("01-01", "06-04")),
        ("CREATE TABLE raft_file (id)", "", "CREATE TABLE raft_file (id)"),
    ],
)
def test_nightly_backups_of_an_empty_cluster_are_rejected(tmp_path, lost, empty, recovered):
    def night(day, script):
        with closing(sqlite3.connect(file := tmp_path / f"default-2025060{day}T03.sqlite3")) as db:
            db.executescript(script)
        return str(file)

    def taken():
        return file_taken(tmp_path, "default")

    last, *later = night(1, lost), night(2, empty), night(3, empty)
    with pytest.raises(OperationAborted, match="without the data in default-20250601T"):
        taken()
    for file in later:
        shutil.move(file, f"{file}.away")
    assert taken() == last
    night(3, empty)
    assert night(4, recovered) == taken()
