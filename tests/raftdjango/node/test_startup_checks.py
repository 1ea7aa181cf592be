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


def test_older_database_file_is_rejected_and_advised_fixes_work(notes):
    cluster = notes.cluster
    cluster.lose_database("n1")
    shutil.copy(cluster.directory / "backup", cluster.database("n1"))
    with pytest.raises(StartupError, match=r"older copy.*raftctl restore FILE") as rejected:
        cluster.start()
    marker = str(rejected.value).partition("remove ")[2].partition(" ")[0]
    # If the file is missing, it is rebuilt from the log regardless of the watermark.
    cluster.database("n1").unlink()
    cluster.start()
    notes.assert_everywhere()
    cluster.stop("n1")
    shutil.copy(cluster.directory / "backup", cluster.database("n1"))
    (cluster.directory / marker).unlink()
    cluster.start()
    notes.assert_everywhere()


def test_restart_after_crash_is_not_mistaken_for_older_file(notes):
    notes.cluster.start()
    notes.write(3)
    notes.cluster.kill()
    notes.cluster.start()
    notes.assert_everywhere()
