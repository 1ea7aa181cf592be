"""Tests that the comparison of the nodes' databases detects every difference."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.harness import NotEqual, Replicas, dump


def test_every_table_is_dumped_whatever_its_name(tmp_path: Path) -> None:
    path = tmp_path / "a.db"
    with closing(sqlite3.connect(path)) as connection:
        for name in ('"a ""quoted"" one"', "[a b]", "é"):
            connection.execute(f"CREATE TABLE {name} (x)")
            connection.execute(f"INSERT INTO {name} VALUES ('row')")
        connection.commit()
    contents = dump(path)
    assert contents['a "quoted" one'] == contents["a b"] == contents["é"] == [("row",)]


@pytest.fixture
def paths(tmp_path: Path) -> list[str]:
    """The paths of three identical databases."""
    paths = [str(tmp_path / f"{name}.sqlite3") for name in ("n1", "n2", "n3")]
    for path in paths:
        change(path, "CREATE TABLE raftdjango_state (applied_index); CREATE TABLE t (a);")
        change(path, "INSERT INTO raftdjango_state VALUES (7); INSERT INTO t VALUES (1), (1), (2);")
    return paths


def change(path: str, sql: str) -> None:
    connection = sqlite3.connect(path)
    connection.executescript(sql)
    connection.close()


def test_compare_returns_row_count_of_equal_databases(paths: list[str]) -> None:
    replicas = Replicas(paths)
    assert replicas.compare() == 4
    assert replicas.index() == 7
    replicas.close()


@pytest.mark.parametrize(
    ("sql", "named"),
    [
        ("UPDATE t SET a = 3 WHERE a = 2", "t differs"),
        ("UPDATE t SET a = '2' WHERE a = 2", "t differs"),
        ("UPDATE t SET a = 2.0 WHERE a = 2", "t differs"),
        ("DELETE FROM t WHERE rowid = 1", "t differs"),
        ("INSERT INTO t VALUES (NULL)", "t differs"),
        ("CREATE INDEX i ON t (a)", "schema differs"),
        ("UPDATE raftdjango_state SET applied_index = 6", "have applied up to"),
    ],
)
@pytest.mark.parametrize("node", [0, 1, 2])
def test_compare_detects_a_diverged_node(paths: list[str], node: int, sql: str, named: str) -> None:
    change(paths[node], sql)
    replicas = Replicas(paths)
    with pytest.raises(NotEqual, match=named):
        replicas.compare(timeout_s=0)
    replicas.close()


def test_compare_reports_a_file_still_missing_at_timeout(paths: list[str]) -> None:
    with pytest.raises(NotEqual, match="yet to make"):
        Replicas([*paths, f"{paths[0]}.missing"]).compare(timeout_s=0)
