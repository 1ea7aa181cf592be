"""The first nodes form one cluster, in any order. The usual slips leave one cluster in service."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.exceptions import ClusterUnavailable
from tests.node.members import await_log, await_voters, wipe
from tests.node.nodes import make_table, run_sql, write
from tests.node.notes import await_reason
from tests.simulated_nodes.cluster import Cluster
from tests.waiting import wait_until


@pytest.fixture
def machines():
    """Three machines on which no raftnode has run yet."""
    with Cluster(3) as cluster:
        yield cluster


def cluster_id(cluster, name):
    return cluster.status(name)["cluster_id"]


def await_one_cluster(cluster):
    """Wait until the log binds every machine's incarnation. Return the id that all of them have."""
    cluster.settle()
    unbound = "SELECT 1 FROM raftdjango_member WHERE NOT coalesce(length(incarnation), 0)"
    wait_until(lambda: not any(cluster.rows(name, unbound) for name in cluster.names), "bindings")
    (one,) = {cluster_id(cluster, name) for name in cluster.names}
    assert one
    return one


def set_nodes(cluster, name, nodes):
    cluster[name].settings = replace(cluster.settings(name), nodes=nodes)


def run_alone(cluster, name):
    """Let a machine be a cluster of its own with one note, and then give it its `NODES` back."""
    nodes = cluster.settings(name).nodes
    set_nodes(cluster, name, {name: nodes[name]})
    cluster.start(name).await_ready(name)
    make_table(cluster.client(name))
    run_sql(cluster.client(name), "INSERT INTO note VALUES (1, 'alone')")
    cluster.stop(name)
    set_nodes(cluster, name, nodes)


def test_one_node_first_and_the_others_later(machines):
    machines.start("n1").pass_time(5)
    assert machines.status("n1")["role"] == "pre_candidate"
    assert not cluster_id(machines, "n1")
    await_one_cluster(machines.start("n2", "n3"))


@pytest.mark.parametrize("joins", [False, True], ids=["as the others", "with --join"])
def test_a_late_third_node(machines, joins):
    machines.start("n1", "n2").leader()
    before = cluster_id(machines, "n1")
    machines["n3"].joins = joins
    assert await_one_cluster(machines.start("n3")) == before


def test_a_first_member_may_be_started_with_join(machines):
    machines["n3"].joins = True
    await_one_cluster(machines.start())


def test_differing_lists(machines):
    set_nodes(machines, "n3", machines.urls | {"n4": "http://n4"})
    # A node logs one refusal of a peer, and only that peer's own call brings its list.
    machines.network.cut.add(("n1", "n3"))
    await_log(machines.start(), "n1", "n4: http://n4}. Make them equal on every node")
    machines.network.mend()
    machines.leader("n1", "n2")
    await_log(machines, "n3", "is one of the first members")
    assert not cluster_id(machines, "n3")

    machines.stop("n3")
    set_nodes(machines, "n3", machines.urls)
    await_one_cluster(machines.start("n3"))


def test_a_changed_list_changes_no_member_once_there_is_an_id(cluster):
    before = await_one_cluster(cluster)
    cluster.stop("n3")
    set_nodes(cluster, "n3", {"n3": "http://n3", "n9": "http://n9"})
    assert await_one_cluster(cluster.start("n3")) == before
    await_voters(cluster, "n1", "n2", "n3", seen_by="n3")
    assert "n9: http://n9}. The cluster goes by its members" in cluster.log_of("n3")
    assert "raftctl" in cluster.log_of("n3")


def test_a_wiped_node_at_another_address(cluster):
    advice = "manage.py raftctl replace n3"
    cluster.kill("n3")
    cluster.add("other", node_id="n3")
    cluster.start("other")
    await_log(cluster, "other", advice)
    assert not cluster_id(cluster, "other")

    # A restart of the others changes nothing, because the log binds the incarnation.
    cluster.stop("n1")
    cluster.stop("n2")
    before = cluster.log_of("n1").count(advice)
    cluster.start("n1", "n2").leader("n1", "n2")
    cluster.pass_time(5)
    assert cluster.log_of("n1").count(advice) > before
    assert not cluster_id(cluster, "other")


def test_two_wiped_nodes_form_no_second_cluster(cluster):
    before = cluster_id(cluster, "n1")
    wipe(cluster, "n2", "n3")
    wait_until(lambda: cluster.status("n1")["leader"] is None, "the leader's loss")
    for name in ("n2", "n3"):
        await_log(cluster.start(name), name, f"n1 says that cluster {before} exists")
    cluster.pass_time(10)
    assert [cluster_id(cluster, name) for name in cluster.names] == [before, "", ""]


def test_two_clusters_meet(machines):
    cluster = machines
    run_alone(cluster, "n1")
    cluster.start("n2", "n3").leader()
    cluster.start("n1")

    # The empty cluster yields, although it is the larger one.
    for name in ("n2", "n3"):
        assert "nothing is lost with it" in await_reason(cluster, name, "since only it has tables")
        assert not cluster.status(name)["may_serve_reads"]
    with pytest.raises(ClusterUnavailable, match="two clusters"):
        make_table(cluster.client("n2"))
    assert "there are two clusters" in cluster.await_ready("n1")["other_cluster"]

    wipe(cluster, "n2", "n3")
    cluster.start("n2", "n3")
    await_voters(cluster, "n1", "n2", "n3")
    cluster.assert_equal()
    assert cluster.rows("n3") == [(1, "alone")]


def test_strays_disturb_no_member(cluster):
    cluster.add("n4")
    run_alone(cluster, "n4")
    # This machine has a copy of the member's settings, so it claims an address at which it is not.
    cluster.add("copy", node_id="n2", joins=True)
    cluster["copy"].settings = replace(cluster.settings("copy"), nodes=cluster.settings("n2").nodes)
    cluster.start("copy", wait=False)
    await_log(cluster, "copy", "n2 is a member already and answers at http://n2: give")
    cluster.stop("n2")

    cluster["n4"].joins = True
    with pytest.raises(ClusterUnavailable, match="two clusters"):
        run_sql(cluster.start("n4").client("n4"), "DELETE FROM note")
    assert "exists nowhere else" in await_reason(cluster, "n4", "since it has more machines")

    await_log(cluster, "copy", "may be merely restarting")
    cluster.start("n2").await_ready("n2")
    write(cluster, cluster.client("n2"), 3)
    assert [row["member"] for row in cluster.status("n1")["members"]] == ["n1", "n2", "n3"]
    assert cluster.status("copy")["members"] == []
