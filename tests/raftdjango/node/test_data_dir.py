"""A data directory that does not match its node or database is rejected before it is used."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

from raftcore.storage import MemoryLog
from raftcore.types import Entry, EntryKind
from raftdjango.formats.data_dir.identity import Identity
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.node.errors import StartupError
from raftdjango.node.startup_checks import (
    check_applied_state,
    check_database_file,
)

CLUSTER = b"c" * 16


def test_file_with_foreign_tables_is_rejected_and_unchanged(tmp_path):
    path = tmp_path / "theirs.db"
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE precious (id INTEGER PRIMARY KEY)")
    before = path.read_bytes()
    with pytest.raises(StartupError, match=r"precious.*raftctl adopt"):
        check_database_file(path)
    assert path.read_bytes() == before
    assert list(tmp_path.iterdir()) == [path]


def test_missing_or_empty_file_is_accepted_but_missing_directory_is_not(tmp_path):
    check_database_file(tmp_path / "new.db")
    (tmp_path / "empty.db").touch()
    check_database_file(tmp_path / "empty.db")
    with pytest.raises(StartupError, match="directory"):
        check_database_file(tmp_path / "nowhere" / "new.db")


def test_file_that_is_not_a_database_is_rejected(tmp_path):
    (tmp_path / "text.db").write_text("This is no database, but long enough to be looked at." * 20)
    with pytest.raises(StartupError, match="cannot be read"):
        check_database_file(tmp_path / "text.db")


def log_of(*terms: int) -> MemoryLog:
    log = MemoryLog()
    log.append(
        None,
        [Entry(index, term, EntryKind.NOOP, 0, b"") for index, term in enumerate(terms, start=1)],
    )
    return log


def state(index: int = 0, term: int = 0, cluster: bytes | None = None, group: str | None = None):
    return AppliedState(index, term, 0, 0, cluster, group)


IDENTITY = Identity("g", "n1", b"i" * 16, CLUSTER)


@pytest.mark.parametrize(
    ("found", "log", "words"),
    [
        (state(3, 1, CLUSTER, "g"), log_of(1, 1), "truncated or restored from an older copy"),
        (
            state(2, 1, CLUSTER, "g"),
            log_of(1, 2),
            "entry 2 is from term 2, but the entry that the database applied",
        ),
        (state(1, 1, b"d" * 16, "g"), log_of(1), "belongs to cluster 6464"),
        (state(1, 1, CLUSTER, "h"), log_of(1), "belongs to group 'h'"),
    ],
)
def test_database_that_does_not_match_log_or_identity_is_rejected(tmp_path, found, log, words):
    with pytest.raises(StartupError, match=words):
        check_applied_state(tmp_path / "db", found, IDENTITY, log, tmp_path)


@pytest.mark.parametrize("found", [state(), state(1, 1, CLUSTER, "g"), state(2, 1, CLUSTER, "g")])
def test_a_database_behind_the_log_is_fine(tmp_path, found):
    check_applied_state(tmp_path / "db", found, IDENTITY, log_of(1, 1), tmp_path)
