"""A database loses at most a fraction of a second of writes in a power failure."""

import errno

from tests.support.node.members import await_log
from tests.support.node.notes import form_with_notes
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until


def test_members_and_replicas_keep_older_writes_without_the_cluster():
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        cluster.add_replica("r1", "n1")
        cluster.await_ready("r1")
        cluster.pass_time(1)
        notes.write(20)
        cluster.pass_time(0.5)
        for name in cluster.running:
            cluster[name].lose_power()
            assert len(cluster.rows(name)) == 20, name


def test_idle_database_is_not_synced():
    with Cluster(1) as cluster:
        form_with_notes(cluster).write()
        cluster.pass_time(1)
        paths = []
        cluster["n1"].before_io = paths.append
        cluster.pass_time(5)
        assert not [path for path in paths if path.name.endswith("-wal")]


def test_failed_sync_is_retried_without_another_write():
    def fail(path):
        if path.name.endswith("-wal"):
            raise OSError(errno.EIO, "Input/output error")

    with Cluster(1) as cluster:
        notes = form_with_notes(cluster)
        cluster.pass_time(1)
        cluster["n1"].before_io = fail
        notes.write()
        await_log(cluster, "n1", "Could not sync")
        paths = []
        cluster["n1"].before_io = paths.append
        wait_until(lambda: any(path.name.endswith("-wal") for path in paths), "another sync")
