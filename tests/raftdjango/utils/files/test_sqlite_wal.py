"""A kept write-ahead log has no pages. Only `make test-apple-sqlite` makes SQLite keep the log."""

import sqlite3
from contextlib import closing

from raftdjango.node.applier import open_database, open_for_editing
from raftdjango.utils.files.sqlite_wal import size_with_wal


def test_the_size_includes_pages_that_are_only_in_the_log(tmp_path):
    path = tmp_path / "db"
    link = tmp_path / "link"
    link.symlink_to(path)
    with closing(open_database(path)) as connection:
        connection.execute("CREATE TABLE t AS SELECT zeroblob(500000)")
        assert path.stat().st_size < 500_000 < size_with_wal(link) < 600_000
    assert 500_000 < size_with_wal(path) < 600_000


def test_an_edited_copy_is_a_single_file_with_all_changes(tmp_path):
    path = tmp_path / "db"
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(
            "PRAGMA journal_mode = WAL; CREATE TABLE t (a); INSERT INTO t VALUES ('before')"
        )
    with open_for_editing(path) as copy:
        copy.execute("UPDATE t SET a = 'after'")
    assert list(tmp_path.iterdir()) == [path]
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT a FROM t").fetchall() == [("after",)]


def test_a_file_can_be_replaced_after_its_last_reader_has_closed(tmp_path):
    path = tmp_path / "db"
    other = tmp_path / "other"
    with closing(sqlite3.connect(other)) as connection:
        connection.execute("CREATE TABLE new (a)")
    with closing(open_database(path)) as writer:
        writer.execute("CREATE TABLE old (a)")
        reader = open_database(path, for_applier=False)
        reader.execute("SELECT * FROM old").fetchall()
    reader.close()
    other.rename(path)
    with closing(sqlite3.connect(path)) as connection:
        assert connection.execute("SELECT name FROM sqlite_master").fetchall() == [("new",)]
