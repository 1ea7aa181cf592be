"""`raftctl backup` writes an ordinary SQLite database, or reports why it cannot."""

from __future__ import annotations

import os
import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import pytest

from raftdjango.backends.sqlite3.capture.project_triggers import (
    CONDITION,
    FULL_CONDITION,
    restore_original_trigger,
)
from raftdjango.formats.sql.create_trigger import CreateTrigger
from raftdjango.node.applier import open_database
from raftdjango.ops.backups import backup, plain_sqlite
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.databases import cluster_database, rows, stock_database

SQL = "CREATE TRIGGER noted AFTER UPDATE ON shop_item{} BEGIN INSERT INTO shop_code VALUES (new.name, 1); END"


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


@pytest.fixture
def database(tmp_path: Path) -> Path:
    return cluster_database(tmp_path / "db.sqlite3", SQL.format(f" WHEN {CONDITION}"))


def test_a_backup_is_an_ordinary_database(database: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy.sqlite3"
    assert back_up(database, copy, quiet) == 7
    assert rows(copy, "SELECT name FROM sqlite_master WHERE name LIKE 'raftdjango%'") == []
    assert rows(copy, "SELECT id FROM shop_item") == [(1,), (2,)]
    # Primary keys that application processes had leased are not reused.
    assert rows(copy, "SELECT * FROM sqlite_sequence") == [("shop_item", 40)]
    with closing(sqlite3.connect(copy)) as connection:
        connection.execute("UPDATE shop_item SET name = 'nib' WHERE id = 1")
        assert connection.execute("SELECT count(*) FROM shop_code").fetchone() == (3,)
    assert sorted(path.name for path in tmp_path.glob("copy*")) == ["copy.sqlite3"]


@pytest.mark.parametrize("when", ["", " WHEN new.stock > 1 -- few\n", " FOR EACH ROW WHEN (1)"])
def test_backup_restores_original_trigger_definitions(when: str) -> None:
    declared = SQL.format(when)
    replicated = CreateTrigger(declared).with_condition(FULL_CONDITION)
    assert CONDITION in replicated
    assert restore_original_trigger(replicated).split() == declared.split()
    as_in_release_0_9 = replicated.replace(FULL_CONDITION, CONDITION).replace("\nBEGIN", " BEGIN")
    assert restore_original_trigger(as_in_release_0_9).split() == declared.split()
    assert restore_original_trigger(declared) == declared


@pytest.mark.parametrize(
    "column",
    [
        "GENERATED ALWAYS AS (id * 2) STORED CHECK (made > 0)",
        "GENERATED ALWAYS AS (MD5(id || '')) STORED",
    ],
)
def test_columns_may_be_computed_by_djangos_functions(column: str, tmp_path: Path) -> None:
    table = (
        f"CREATE TABLE p (id integer PRIMARY KEY, made text {column}); INSERT INTO p VALUES (1);"
    )
    database = cluster_database(tmp_path / "db.sqlite3", table)
    copy = tmp_path / "copy.sqlite3"
    back_up(database, copy, quiet)
    assert rows(copy, "SELECT * FROM p") == rows(database, "SELECT * FROM p")


def test_backup_never_overwrites_a_nodes_database(database: Path, tmp_path: Path) -> None:
    other = cluster_database(tmp_path / "other.sqlite3")
    for target in (database, other):
        before = target.read_bytes()
        with pytest.raises(OperationAborted, match="is the database of a node"):
            back_up(database, target, quiet)
        assert target.read_bytes() == before
    with pytest.raises(OperationAborted, match="is a directory"):
        back_up(database, tmp_path, quiet)


def test_backup_excludes_concurrent_writes(database: Path, tmp_path: Path) -> None:
    copy = tmp_path / "copy.sqlite3"
    with closing(open_database(database)) as writer:
        # The row is too large to be copied in one step.
        writer.execute("INSERT INTO shop_code VALUES (zeroblob(5000000), 1)")
        steps = []

        def write(done: int, total: int) -> None:
            steps.append(done)
            if len(steps) < 3:
                writer.execute("INSERT INTO shop_item (name) VALUES ('late')")

        back_up(database, copy, write)
        assert len(steps) > 3
        assert writer.execute("SELECT count(*) FROM shop_item WHERE name = 'late'").fetchone()[0]
    assert rows(copy, "SELECT id FROM shop_item") == [(1,), (2,)]


def test_earlier_backup_is_kept_if_new_backup_is_corrupt(
    database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = stock_database(tmp_path / "copy.sqlite3")
    before = copy.read_bytes()
    monkeypatch.setattr(plain_sqlite, "find_corruption", lambda copy, **_: "page 3 is never used")
    with pytest.raises(OperationAborted, match=r"corrupt: page 3.*raftnode has been notified"):
        back_up(database, copy, quiet)
    assert copy.read_bytes() == before
    assert sorted(path.name for path in tmp_path.glob("copy*")) == ["copy.sqlite3"]


def test_integrity_check_reports_progress_and_can_be_interrupted(
    database: Path, tmp_path: Path
) -> None:
    def press_ctrl_c(done: int, total: int) -> None:
        shares.append(done / total)
        if shares[-1] > 0.8:
            raise KeyboardInterrupt

    shares: list[float] = []
    with closing(sqlite3.connect(database)) as connection:
        connection.execute(
            "CREATE TABLE many AS"
            " WITH n(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM n LIMIT 30000) SELECT n FROM n"
        )
        connection.execute("CREATE INDEX by_n ON many (n)")
    with pytest.raises(KeyboardInterrupt):
        back_up(database, tmp_path / "copy", press_ctrl_c)
    assert shares == sorted(shares)
    assert shares[-1] < 1
    assert not list(tmp_path.glob("copy*"))


def test_backup_errors_explain_the_cause(database: Path, tmp_path: Path) -> None:
    with pytest.raises(OperationAborted, match="Create it first"):
        back_up(database, tmp_path / "nowhere" / "copy", quiet)
    with pytest.raises(OperationAborted, match=r"manage\.py raftnode"):
        back_up(tmp_path / "none", tmp_path / "copy", quiet)
    with pytest.raises(OperationAborted, match="any cluster data yet"):
        back_up(stock_database(tmp_path / "stock"), tmp_path / "copy", quiet)


def test_backup_fails_early_without_enough_free_space(
    database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    disk = shutil.disk_usage(tmp_path)._replace(free=9 << 20)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    with pytest.raises(OperationAborted, match=r"9 MiB are free.*another directory"):
        back_up(database, tmp_path / "copy", quiet)


def test_existing_file_is_replaced_after_check_and_keeps_its_mode(
    database: Path, tmp_path: Path
) -> None:
    target = stock_database(tmp_path / "copy", "DELETE FROM shop_item;")
    target.chmod(0o640)
    before = target.read_bytes()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(OperationAborted, match="is corrupt"):
        patch.setattr(plain_sqlite, "find_corruption", lambda copy, **_: "page 3")
        back_up(database, target, quiet)
    assert target.read_bytes() == before
    back_up(database, target, quiet)
    assert rows(target, "SELECT id FROM shop_item") == [(1,), (2,)]
    assert target.stat().st_mode & 0o777 == 0o640


def test_a_backup_is_private_from_its_first_byte(database: Path, tmp_path: Path) -> None:
    modes = set()
    umask = os.umask(0)
    try:
        back_up(
            database,
            tmp_path / "copy",
            lambda *_: modes.update(path.stat().st_mode & 0o777 for path in tmp_path.glob("copy*")),
        )
    finally:
        os.umask(umask)
    assert modes == {0o600} == {(tmp_path / "copy").stat().st_mode & 0o777}


def test_backup_keeps_previous_group_or_drops_group_access(
    database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = stock_database(tmp_path / "copy")
    target.chmod(0o640)
    group = 4711 if os.geteuid() == 0 else max([os.getegid(), *os.getgroups()])
    os.chown(target, -1, group)
    back_up(database, target, quiet)
    assert (target.stat().st_gid, target.stat().st_mode & 0o777) == (group, 0o640)

    def deny(*arguments: object) -> None:
        raise PermissionError

    monkeypatch.setattr(os, "chown", deny)
    back_up(database, target, quiet)
    assert target.stat().st_mode & 0o777 == (0o640 if target.stat().st_gid == group else 0o600)


def test_two_machines_can_back_up_to_one_name_in_a_shared_directory(
    database: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = tmp_path / "copy.sqlite3"
    others = [replace(backup.get_settings(), node_id="other")]

    def meanwhile(done: int, total: int) -> None:
        if others:
            other = others.pop()
            monkeypatch.setattr(backup, "get_settings", lambda: other)
            assert back_up(database, target, quiet) == 7

    assert back_up(database, target, meanwhile) == 7
    assert rows(target, "SELECT id FROM shop_item") == [(1,), (2,)]
    assert [path.name for path in tmp_path.glob("copy*")] == [target.name]


def test_backup_does_not_replace_a_database_in_use(database: Path, tmp_path: Path) -> None:
    target = stock_database(tmp_path / "copy", "PRAGMA journal_mode = WAL;")
    with closing(sqlite3.connect(target, isolation_level=None)) as user:
        user.execute("DELETE FROM shop_code")
        with pytest.raises(OperationAborted, match="copy-wal belongs to a database that is in use"):
            back_up(database, target, quiet)


def test_failed_write_keeps_the_previous_backup(database: Path, tmp_path: Path) -> None:
    def fail(done: int, total: int) -> None:
        raise OSError("No space left on device")

    target = stock_database(tmp_path / "copy.sqlite3")
    before = target.read_bytes()
    with pytest.raises(OperationAborted, match="could not be written: No space"):
        back_up(database, target, fail)
    assert target.read_bytes() == before
    assert list(tmp_path.glob("copy*")) == [target]
