"""Builds database files like those that a raftnode or stock Django would create."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

from raftdjango.formats.sql.quoting import quote
from raftdjango.node.applier import Applier, open_database
from tests.support.harness import disk_faults

SCHEMA = """
CREATE TABLE shop_item (id integer NOT NULL PRIMARY KEY AUTOINCREMENT, name text NOT NULL, stock integer);
CREATE TABLE shop_code (code varchar(9) NOT NULL PRIMARY KEY, item_id integer REFERENCES shop_item (id));
INSERT INTO shop_item VALUES (1, 'pen', 5), (2, 'ink', 6), (9, 'gone', 0);
INSERT INTO shop_code VALUES ('a', 1), ('b', 2);
DELETE FROM shop_item WHERE id = 9;
"""


def stock_database(path: Path, more: str = "") -> Path:
    """Create a database as Django's own backend would, and run the SQL `more` in it."""
    with closing(sqlite3.connect(path)) as connection:
        connection.executescript(SCHEMA + more)
    return path


def with_a_changed_index(path: Path, index: str = "by_name") -> Path:
    """Create a database in which one byte of an index is wrong."""
    stock_database(path, f"CREATE INDEX {quote(index)} ON shop_item (name);")
    start = (disk_faults.root_page(path, index) - 1) * 4096
    disk_faults.write_at(path, path.read_bytes().index(b"pen", start), b"t")
    return path


def cluster_database(path: Path, more: str = "") -> Path:
    """Create a raftnode's database at applied index 7, and run the SQL `more` in it."""
    with closing(open_database(path)) as connection:
        Applier(connection).prepare()
        connection.executescript(SCHEMA)
        connection.execute("UPDATE raftdjango_state SET applied_index = 7, cluster_id = x'05'")
        connection.execute("INSERT INTO raftdjango_key VALUES ('shop_item', 41), ('shop_code', 3)")
        connection.executescript(more)
    return path


def rows(path: Path, sql: str) -> list[tuple[object, ...]]:
    """Return the rows of a query on a database file."""
    with closing(sqlite3.connect(path)) as connection:
        return connection.execute(sql).fetchall()
