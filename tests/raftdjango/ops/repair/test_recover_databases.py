"""A recovery that was killed between two databases can be completed."""

from __future__ import annotations

from unittest import mock

import pytest

from raftdjango.cli.commands.repairs import Recover
from raftdjango.formats.wire.peer_pb2 import ClusterInfo
from raftdjango.ops.dialog import Dialog
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair import recover as recovering
from tests.raftdjango.ops.repair.recovery import recover
from tests.support.node.nodes import GROUP
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

LEDGER = "ledger"


@pytest.fixture
def cluster(monkeypatch):
    """Three nodes with two databases. The command's probes reach the simulated nodes."""
    with Cluster(3, groups=(GROUP, LEDGER)) as cluster:

        def probe_cluster(name, address, group):
            return ClusterInfo(id=bytes.fromhex(cluster.status(name, group)["cluster_id"]))

        monkeypatch.setattr(recovering, "probe_cluster", probe_cluster)
        monkeypatch.setattr(recovering, "_is_raftnode_running", lambda name, _: cluster[name].is_up)
        monkeypatch.setattr("raftdjango.backends.node_client.socket.group_of", lambda alias: alias)
        yield cluster.form()


def run_recover(cluster, database: str | None = None) -> None:
    operation = Recover(database or GROUP, mock.MagicMock(Dialog), database=database)
    run_command(cluster["n1"], operation.run)


def wait_for_one_cluster(cluster, group: str) -> str:
    def common_id() -> str | None:
        ids = {cluster.status(name, group).get("cluster_id") for name in cluster.names}
        return ids.pop() if len(ids) == 1 else None

    return wait_until(common_id, f"all nodes to join the cluster of {group}")


def recover_only_the_first_database(cluster) -> None:
    cluster.kill()
    cluster.lose_disk("n2")
    cluster.lose_disk("n3")
    recover(cluster, "n1")


def test_the_next_run_recovers_the_remaining_database(cluster):
    recover_only_the_first_database(cluster)
    run_recover(cluster)
    cluster.start()
    for group in cluster.groups:
        wait_for_one_cluster(cluster, group)
        assert cluster.leader(group=group)


def test_a_database_that_empty_members_have_joined_is_not_recovered_again(cluster):
    """A container restarts its raftnode by itself, and the empty nodes then join one database."""
    recover_only_the_first_database(cluster)
    cluster.start()
    first_id = wait_for_one_cluster(cluster, GROUP)
    cluster.stop("n1")

    with pytest.raises(
        OperationAborted, match=rf"remaining databases, run '.* --database {LEDGER}'"
    ):
        run_recover(cluster)
    run_recover(cluster, LEDGER)

    cluster.start("n1")
    wait_for_one_cluster(cluster, LEDGER)
    assert wait_for_one_cluster(cluster, GROUP) == first_id
    assert all(cluster.leader(group=group) for group in cluster.groups)


def test_a_running_member_that_has_all_databases_prevents_a_recovery(cluster):
    cluster.kill("n1", "n3")
    with pytest.raises(OperationAborted, match="n2 is still responding"):
        run_recover(cluster)
