"""After a power failure, a machine serves reads only when it has caught up with its own log."""

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.node.applier import EnvironmentFault
from raftdjango.node.database import syncing
from tests.support.node.nodes import GROUP
from tests.support.node.notes import await_reason, form_with_notes
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

NOTE_COUNT = 20


@pytest.fixture
def cluster(monkeypatch):
    """A cluster that is down after a power failure, in which n1's database lost all notes."""
    monkeypatch.setattr(syncing, "SYNC_DELAY_S", 3600)
    with Cluster(3) as cluster:
        notes = form_with_notes(cluster)
        cluster.stop("n1")
        synced_content = cluster.database("n1").read_bytes()
        cluster.start("n1").settle()
        notes.write(NOTE_COUNT)
        for name in cluster.names:
            cluster[name].lose_power()
        cluster.lose_database("n1")
        cluster.database("n1").write_bytes(synced_content)
        yield cluster


def boot_marker(cluster):
    return (cluster.settings("n1").group_dir(GROUP) / layout.BOOT_MARKER).read_bytes()


def test_lone_machine_serves_reads_only_after_reapplying(cluster):
    previous_boot = boot_marker(cluster)
    cluster["n1"].before_applying = lambda: cluster.pass_time(1)
    cluster.start("n1")
    assert boot_marker(cluster) == previous_boot
    wait_until(lambda: cluster.status("n1")["may_serve_reads"], "n1 to serve reads")
    # The log does not record that its last entry was committed.
    assert len(cluster.rows("n1")) >= NOTE_COUNT - 1
    assert boot_marker(cluster) != previous_boot


def test_node_that_cannot_reapply_serves_reads_but_keeps_its_marker(cluster):
    def fail():
        raise EnvironmentFault("The entry cannot be applied.")

    previous_boot = boot_marker(cluster)
    cluster["n1"].before_applying = fail
    cluster.start("n1")
    await_reason(cluster, "n1", "stopped applying")
    assert cluster.status("n1")["may_serve_reads"]
    cluster.stop("n1")
    assert boot_marker(cluster) == previous_boot
