"""A node notices at start that its database file was replaced with an older copy."""

from __future__ import annotations

import shutil

import pytest

from raftdjango.node.errors import StartupError
from tests.support.node.notes import form_with_notes
from tests.support.simulated_nodes.cluster import Cluster


@pytest.fixture
def notes():
    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        notes.write(3)
        cluster.stop("n1")
        shutil.copy(cluster.database("n1"), cluster.directory / "backup")
        cluster.start()
        notes.write(3)
        cluster.stop("n1")
        yield notes


def test_it_is_refused_with_all_ways_on(notes):
    cluster = notes.cluster
    cluster.lose_database("n1")
    shutil.copy(cluster.directory / "backup", cluster.database("n1"))
    with pytest.raises(StartupError, match=r"older copy.*raftctl restore FILE") as refused:
        cluster.start()
    marker = str(refused.value).rpartition("remove ")[2].removesuffix(".")
    # Without the file the log makes it anew, whatever was noted.
    cluster.database("n1").unlink()
    cluster.start()
    notes.assert_everywhere()
    cluster.stop("n1")
    shutil.copy(cluster.directory / "backup", cluster.database("n1"))
    (cluster.directory / marker).unlink()
    cluster.start()
    notes.assert_everywhere()


def test_a_crash_behind_it_is_no_matter(notes):
    notes.cluster.start()
    notes.write(3)
    notes.cluster.kill()
    notes.cluster.start()
    notes.assert_everywhere()
