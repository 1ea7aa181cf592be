"""Nodes compare their databases on a schedule, and a diverged node resyncs automatically."""

from __future__ import annotations

import sqlite3
from contextlib import closing

from raftdjango.ops.repair.resync import resync
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S
from tests.support.node.notes import await_reason, form_with_notes
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until


def change(cluster, name: str) -> None:
    """Change a row outside the cluster, as with the `sqlite3` shell."""
    with closing(sqlite3.connect(cluster.database(name))) as shell, shell:
        shell.execute("UPDATE note SET text = 'changed' WHERE id = 1")


def test_diverged_node_resyncs_automatically_up_to_the_limit():
    with Cluster(3, auto_resync=True, verify_hours=5 / 3600) as cluster:
        notes = form_with_notes(cluster)
        notes.write()
        cluster.settle()
        original = cluster.rows("n1")

        def await_copies(count: int) -> None:
            wait_until(
                lambda: cluster.log_of("n2").count("Downloaded a snapshot") == count, "a copy"
            )
            notes.assert_everywhere()
            assert cluster.rows("n2")[:1] == original

        # A change made while the node is stopped is detected only by the next comparison.
        cluster.stop("n2")
        change(cluster, "n2")
        cluster.start("n2")
        # A node that is killed during the resync is not ready when it restarts.
        cluster.kill_when("n2", lambda: "is downloading a snapshot" in cluster.log_of("n2"))
        assert "Downloaded a snapshot" not in cluster.log_of("n2")
        assert not cluster.start("n2").status("n2").get("ready")
        await_copies(1)

        # If the database keeps diverging, automatic resyncs stop at the limit.
        for count in (2, 3):
            change(cluster, "n2")
            notes.write()
            await_copies(count)
        change(cluster, "n2")
        notes.write()
        assert "raftctl resync" in await_reason(cluster, "n2", "been resynced 3 times")
        cluster.pass_time(10)
        assert not cluster.status("n2")["ready"]
        timeouts = {"timeout_s": NODE_TIMEOUT_S, "copy_timeout_s": NODE_TIMEOUT_S}
        run_command(cluster["n2"], resync, GROUP, "n2", **timeouts)
        await_copies(4)


def test_replica_of_a_single_member_is_compared_on_schedule():
    with Cluster(1, auto_resync=True, verify_hours=5 / 3600) as cluster:
        notes = form_with_notes(cluster)
        notes.write()
        cluster.add_replica("r1", "n1")
        notes.assert_everywhere()
        cluster.stop("r1")
        change(cluster, "r1")
        cluster.start("r1")
        cluster.pass_time(30)
        assert cluster.rows("r1") == cluster.rows("n1")
