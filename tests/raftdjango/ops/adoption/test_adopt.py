"""Adoption makes an SQLite file replicable, or rejects it and lists all the reasons."""

from __future__ import annotations

import bz2
import gzip
import lzma
import shlex
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
from django.db import connections

from raftdjango.backends.sqlite3.capture.project_triggers import CONDITION
from raftdjango.formats.system_tables.cache import SCHEMA as CACHE_SCHEMA
from raftdjango.ops.adoption.adopt import copy_file, prepare_file
from raftdjango.ops.errors import OperationAborted
from tests.raftdjango.ops.databases import (
    cluster_database,
    rows,
    stock_database,
    with_a_changed_index,
)


@pytest.fixture(autouse=True)
def worker(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Stand in for the connection of a project that has registered the SQL function `shout`."""
    memory = sqlite3.connect(":memory:", isolation_level=None)

    class Worker:
        registered_names = frozenset({"shout"})
        execute = staticmethod(memory.execute)

        def ensure_connection(self) -> None:
            self.connection = self

        def local_function_reason(self, sql: str) -> str | None:
            return "The function shout() is not available." if "shout(" in sql else None

    monkeypatch.setattr(type(connections), "__getitem__", lambda self, alias: Worker())
    yield
    memory.close()


def quiet(done: int, total: int) -> None:
    """Ignore progress reports."""


def error_message(source: Path) -> str:
    with pytest.raises(OperationAborted) as caught:
        prepare_file(source, source.with_name("new"), "default", quiet)
    return str(caught.value)


def test_adopt_reports_all_problems_at_once(tmp_path: Path) -> None:
    source = stock_database(
        tmp_path / "db",
        """
        CREATE TABLE legacy (name text);
        CREATE TABLE raftdjango_mine (id integer PRIMARY KEY);
        CREATE TABLE loose (code text PRIMARY KEY);
        INSERT INTO loose VALUES (NULL), (NULL), ('a');
        CREATE VIRTUAL TABLE place USING rtree (id, low, high);
        CREATE TRIGGER now AFTER INSERT ON shop_item BEGIN
            INSERT OR REPLACE INTO shop_code VALUES (1, 1); END;
        """,
    )
    with closing(sqlite3.connect(source)) as connection:
        connection.create_function("shout", 1, str.upper, deterministic=True)
        connection.execute("CREATE INDEX loud ON shop_item (shout(name))")
    before = source.read_bytes()
    message = error_message(source)
    for reason in [
        'The table "legacy" has no primary key',
        "raftdjango_mine begins with raftdjango_",
        "2 rows of the table loose have NULL",
        "place uses the module rtree",
        'The trigger "now" cannot be replicated, because it uses REPLACE',
        '"loud" cannot be replicated. The function shout()',
    ]:
        assert reason in message
    assert source.read_bytes() == before


@pytest.mark.parametrize(
    ("content", "message"),
    [(b"", "is empty"), (b"\x8a\x91" * 512, "encrypted"), (None, "No such file")],
)
def test_empty_encrypted_or_missing_file_is_rejected(
    tmp_path: Path, content: bytes | None, message: str
) -> None:
    source = tmp_path / "db"
    if content is not None:
        source.write_bytes(content)
    assert message in error_message(source)


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (b"PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n", "an SQL dump"),
        (gzip.compress(b"/* WARNING: Script requires that ... */", mtime=0), "an SQL dump"),
        (b"--\n-- PostgreSQL database dump\n--\n", "PostgreSQL or MySQL dump"),
        (b'[\n{\n  "model": "shop.item"', "command loaddata"),
        (b"\x28\xb5\x2f\xfd\x04", "zstd"),
        (b"\x37\x7f\x06\x82", "write-ahead log"),
        (b"\x1f\x8b and no more of gzip", "cannot be read"),
    ],
)
def test_error_identifies_the_file_format(tmp_path: Path, content: bytes, message: str) -> None:
    (tmp_path / "db").write_bytes(content)
    assert message in error_message(tmp_path / "db")


@pytest.mark.parametrize("kind", ["zip", "tar", "gztar"])
def test_zip_or_tar_archive_is_rejected(tmp_path: Path, kind: str) -> None:
    stock_database(tmp_path / "db")
    archive = shutil.make_archive(str(tmp_path / "backup"), kind, tmp_path, "db")
    assert "tar archive" in error_message(Path(archive))


def test_the_advice_for_a_dump_works(tmp_path: Path) -> None:
    source = stock_database(tmp_path / "db", "UPDATE shop_item SET name = char(233, 13, 10);")
    with closing(sqlite3.connect(source)) as connection:
        (tmp_path / "dump").write_text("\n".join(connection.iterdump()))
    _, option, code, *_ = shlex.split(
        error_message(tmp_path / "dump").partition("new.sqlite3 instead: ")[2]
    )
    with (tmp_path / "dump").open() as dump:
        subprocess.run([sys.executable, option, code], stdin=dump, cwd=tmp_path, check=True)
    assert (tmp_path / "new.sqlite3").stat().st_mode & 0o077 == 0
    prepare_file(tmp_path / "new.sqlite3", tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "SELECT name FROM shop_item") == [("é\r\n",)] * 2


@pytest.mark.parametrize("compression", [gzip, bz2, lzma])
def test_compressed_database_is_accepted_unless_truncated(
    tmp_path: Path, compression: ModuleType
) -> None:
    more = "INSERT INTO shop_item VALUES (3, hex(randomblob(9000)), 1); PRAGMA journal_mode = WAL;"
    whole = stock_database(tmp_path / "db", more).read_bytes()
    source = tmp_path / "packed"
    source.write_bytes(compression.compress(whole))
    prepare_file(source, tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "SELECT id FROM shop_item") == [(1,), (2,), (3,)]
    source.write_bytes(compression.compress(whole)[:-5])
    assert "cannot be read" in error_message(source)
    source.write_bytes(compression.compress(whole[:-4096]))
    assert "malformed" in error_message(source)


def test_unpacking_stops_before_the_disk_is_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = stock_database(tmp_path / "db").read_bytes() + bytes(20 << 20)
    (tmp_path / "packed").write_bytes(gzip.compress(whole, 1))
    monkeypatch.setattr(
        "raftdjango.ops.adoption.adopt.describe_restore_shortage",
        lambda directory, database, size, stored: "full" * (size > 3 << 20),
    )
    assert "not enough free space" in error_message(tmp_path / "packed")
    assert (tmp_path / "new").stat().st_size < 5 << 20


def test_litestream_tables_are_dropped(tmp_path: Path) -> None:
    source = stock_database(
        tmp_path / "db",
        """
        CREATE TABLE _litestream_seq (id INTEGER PRIMARY KEY, seq INTEGER);
        CREATE TABLE _litestream_lock (id INTEGER);
        INSERT INTO _litestream_seq VALUES (1, 77);
        """,
    )
    prepare_file(source, tmp_path / "new", "default", quiet)
    query = "SELECT count(*) FROM sqlite_master WHERE name LIKE '%litestream%'"
    assert (rows(tmp_path / "new", query), rows(source, query)) == ([(0,)], [(2,)])


def test_corrupt_file_is_rejected(tmp_path: Path) -> None:
    source = stock_database(tmp_path / "db")
    content = bytearray(source.read_bytes())
    content[4096:4196] = bytes(100)
    source.write_bytes(content)
    assert "is corrupt" in error_message(source)


@pytest.mark.parametrize("index", ["by_name", """it's "$odd" index x"""])
def test_corrupt_index_is_rejected_and_suggested_repair_works(tmp_path: Path, index: str) -> None:
    source = with_a_changed_index(tmp_path / "db", index)
    message = error_message(source)
    assert f"is corrupt: row 1 missing from index {index}. " in message
    command = message.splitlines()[-1].replace("python", sys.executable).replace("FILE", "db")
    subprocess.run(["sh", "-c", command], cwd=tmp_path, check=True)
    prepare_file(source, tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "SELECT id FROM shop_item WHERE name = 'pen'") == [(1,)]


@pytest.mark.parametrize("pack", [bytes, gzip.compress])
def test_copy_file_rejects_a_corrupt_index(tmp_path: Path, pack: Any) -> None:
    (tmp_path / "packed").write_bytes(pack(with_a_changed_index(tmp_path / "db").read_bytes()))
    with pytest.raises(OperationAborted, match="missing from index"):
        copy_file(tmp_path / "packed", tmp_path / "new", quiet)
    assert (tmp_path / "new").stat().st_mode & 0o077 == 0


def test_schema_with_invalid_utf8_gives_a_readable_error(tmp_path: Path) -> None:
    source = stock_database(tmp_path / "db")
    source.write_bytes(source.read_bytes().replace(b"CREATE TABLE", b"CREATE \xff\xfeBLE"))
    assert "malformed database schema. " in error_message(source)


def test_writes_to_the_file_do_not_restart_its_copy(tmp_path: Path) -> None:
    source = stock_database(tmp_path / "db", "PRAGMA journal_mode = WAL;")
    steps = []
    with closing(sqlite3.connect(source, isolation_level=None)) as writer:
        # The row is too large to be copied in one step.
        writer.execute("INSERT INTO shop_code VALUES (zeroblob(3000000), 1)")

        def write(done: int, total: int) -> None:
            assert done not in steps, "the copy has begun again"
            steps.append(done)
            writer.execute("INSERT INTO shop_item (name) VALUES ('late')")

        prepare_file(source, tmp_path / "new", "default", write)
    assert len(steps) > 2
    assert not rows(tmp_path / "new", "SELECT id FROM shop_item WHERE name = 'late'")


def test_adopt_includes_writes_in_the_wal_file(tmp_path: Path) -> None:
    source = stock_database(tmp_path / "db")
    with closing(sqlite3.connect(source)) as writer:
        writer.execute("PRAGMA journal_mode = WAL")
        writer.execute("UPDATE shop_item SET name = 'nib' WHERE id = 1")
        writer.commit()
        prepare_file(source, tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "SELECT name FROM shop_item") == [("nib",), ("ink",)]


def test_adopt_converts_to_the_clusters_page_size(tmp_path: Path) -> None:
    """Changing the page size is slow, so doing it in the applier would block writers."""
    source = stock_database(tmp_path / "db")
    with closing(sqlite3.connect(source)) as old:
        old.execute("PRAGMA page_size = 1024")
        old.execute("VACUUM")
    prepare_file(source, tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "PRAGMA page_size") == [(4096,)]


def test_adopt_adds_the_replication_condition_to_triggers(tmp_path: Path) -> None:
    trigger = "CREATE TRIGGER t AFTER INSERT ON shop_item BEGIN DELETE FROM shop_code; END;"
    prepare_file(stock_database(tmp_path / "db", trigger), tmp_path / "new", "default", quiet)
    ((sql,),) = rows(tmp_path / "new", "SELECT sql FROM sqlite_master WHERE type = 'trigger'")
    assert CONDITION in str(sql)


def test_adopting_a_nodes_database_drops_internal_tables(tmp_path: Path) -> None:
    prepare_file(cluster_database(tmp_path / "db"), tmp_path / "new", "default", quiet)
    assert rows(tmp_path / "new", "SELECT * FROM sqlite_sequence") == [("shop_item", 40)]
    assert not rows(tmp_path / "new", "SELECT 1 FROM sqlite_master WHERE name = 'raftdjango_key'")


def test_each_prepared_file_is_unique(tmp_path: Path) -> None:
    """A node deletes the file after restoring it, so each restore needs a unique digest."""
    source = stock_database(tmp_path / "db")
    contents = set()
    for _ in range(2):
        prepare_file(source, tmp_path / "new", "default", quiet)
        contents.add((tmp_path / "new").read_bytes())
    assert len(contents) == 2


@pytest.mark.parametrize("table", ["raft_cache", "raft_cache_usage"])
def test_a_project_table_with_the_name_of_a_cache_table_keeps_its_rows(tmp_path, table):
    with closing(sqlite3.connect(tmp_path / "source")) as source:
        source.executescript(
            f"CREATE TABLE {table} (id integer PRIMARY KEY); INSERT INTO {table} VALUES (1)"
        )
    prepare_file(tmp_path / "source", tmp_path / "new", "default", quiet)
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        assert new.execute(f"SELECT id FROM {table}").fetchall() == [(1,)]


def test_channel_messages_are_discarded(tmp_path):
    with closing(sqlite3.connect(tmp_path / "source")) as source:
        source.executescript(
            "CREATE TABLE raft_channel_message (id integer PRIMARY KEY);"
            "INSERT INTO raft_channel_message VALUES (1)"
        )
    prepare_file(tmp_path / "source", tmp_path / "new", "default", quiet)
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        assert new.execute("SELECT * FROM raft_channel_message").fetchall() == []


def test_the_cache_is_emptied(tmp_path):
    with closing(sqlite3.connect(tmp_path / "source", isolation_level=None)) as source:
        source.executescript(";".join(CACHE_SCHEMA))
        source.execute("INSERT INTO raft_cache VALUES ('', 'lock', 100, 0, 0, NULL, x'00')")
        source.execute("INSERT INTO raft_cache_usage VALUES ('', 100, 0)")
    prepare_file(tmp_path / "source", tmp_path / "new", "default", quiet)
    with closing(sqlite3.connect(tmp_path / "new")) as new:
        assert new.execute("SELECT * FROM raft_cache").fetchall() == []
        assert new.execute("SELECT * FROM raft_cache_usage").fetchall() == []


def test_utf16_database_is_rejected(tmp_path):
    with closing(sqlite3.connect(tmp_path / "db")) as source:
        source.executescript(
            "PRAGMA encoding = 'UTF-16le'; CREATE TABLE a (id integer PRIMARY KEY)"
        )
    assert "encoding is UTF-16le" in error_message(tmp_path / "db")
