"""Tests of the row counts that `raftctl restore` shows before it asks for confirmation."""

from __future__ import annotations

from pathlib import Path

from raftdjango.ops.backups.comparison import TableChange, table_changes
from tests.raftdjango.ops.databases import cluster_database, stock_database


def test_the_preview_counts_rows(tmp_path: Path) -> None:
    database = cluster_database(
        tmp_path / "db",
        """
        INSERT INTO shop_item VALUES (3, 'new', 1); DELETE FROM shop_item WHERE id = 2;
        UPDATE shop_item SET name = 'PEN', stock = NULL;
        CREATE TABLE later (id integer PRIMARY KEY); INSERT INTO later VALUES (1);
        CREATE TABLE grown (id integer PRIMARY KEY, more text); INSERT INTO grown VALUES (1, '');
        """,
    )
    new = stock_database(tmp_path / "new", "CREATE TABLE grown (id integer PRIMARY KEY);")
    assert table_changes(database, new) == [
        TableChange("grown", 1, 0),
        TableChange("later", 1, None),
        TableChange("shop_item", 2, 2, added=1, removed=1, changed=1),
    ]
