"""A partitioned node soon stops being ready, which `/raft/health/writable` relies on."""

import pytest

from tests.support.node.replicas import add_chain
from tests.support.simulated_nodes.cluster import Cluster

pytestmark = pytest.mark.extended


@pytest.mark.parametrize("role", ["leader", "follower", "replica"])
def test_idle_node_notices_a_partition(role):
    with Cluster(3) as cluster:
        cluster.form()
        source = cluster.followers()[0]
        add_chain(cluster, source, "r1")
        name = {"leader": cluster.leader(), "follower": source, "replica": "r1"}[role]
        cluster.await_ready("r1")
        election_timeout_s = cluster.settings(source).election_timeout_ms / 1000

        cluster.network.isolate(name)
        cluster.pass_time(4.2 if role == "replica" else 2.2 * election_timeout_s)

        status = cluster.status(name)
        assert (status["ready"], status["may_serve_reads"]) == (False, True)
