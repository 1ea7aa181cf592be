"""A node notices at start that its database file was replaced with an older copy."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from raftdjango.node.errors import StartRefused
from tests.node.nodes import Cluster, make_table
from tests.node.test_compaction import Notes, assert_equal


@pytest.fixture
def notes() -> Iterator[Notes]:
    with Cluster(1) as cluster:
        cluster.start()
        cluster.leader()
        cluster.version = make_table(cluster.client("n1"))
        notes = Notes(cluster, "n1")
        notes.write(3)
        cluster.stop("n1")
        shutil.copy(cluster.database("n1"), cluster.folder / "backup")
        cluster.start()
        cluster.leader()
        notes.write(3)
        cluster.stop("n1")
        yield notes


def test_it_is_refused_with_all_ways_on(notes: Notes) -> None:
    cluster = notes.cluster
    for path in cluster.folder.glob("n1.db*"):
        path.unlink()
    shutil.copy(cluster.folder / "backup", cluster.database("n1"))
    with pytest.raises(StartRefused, match=r"older copy.*raftctl restore FILE") as refused:
        cluster.start()
    marker = str(refused.value).rpartition("remove ")[2].removesuffix(".")
    # Without the file the log makes it anew, whatever was noted.
    cluster.database("n1").unlink()
    cluster.start()
    cluster.leader()
    assert_equal(cluster, notes)
    cluster.stop("n1")
    shutil.copy(cluster.folder / "backup", cluster.database("n1"))
    (cluster.folder / marker).unlink()
    cluster.start()
    cluster.leader()
    assert_equal(cluster, notes)


def test_a_crash_behind_it_is_no_matter(notes: Notes) -> None:
    cluster = notes.cluster
    cluster.start()
    cluster.leader()
    notes.write(3)
    cluster.crash("n1")
    cluster.start()
    cluster.leader()
    assert_equal(cluster, notes)
