"""The first nodes form one cluster in any order. Common mistakes leave one cluster in service."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from raftcore.types import Entry, EntryKind
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import FORMAT_VERSION, Command, FormCluster, encode_command
from raftdjango.node.members.bootstrap import Bootstrap
from tests.raftdjango.node.members.node_lists import run_alone, set_nodes
from tests.support.node.members import (
    await_log,
    await_voters,
    expect,
    join,
    remove,
    stored_members,
    wipe,
)
from tests.support.node.nodes import GROUP, make_table, run_sql, write
from tests.support.node.notes import ENOUGH, Notes, await_compaction, await_reason
from tests.support.node.states import member_state
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@pytest.fixture
def machines():
    """Three machines on which no raftnode has run yet."""
    with Cluster(3) as cluster:
        yield cluster


def cluster_id(cluster, name):
    return cluster.status(name)["cluster_id"]


def await_one_cluster(cluster):
    """Wait until the log records every machine's incarnation, and return the cluster id."""
    cluster.settle()
    unbound = "SELECT 1 FROM raftdjango_member WHERE NOT coalesce(length(incarnation), 0)"
    wait_until(lambda: not any(cluster.rows(name, unbound) for name in cluster.names), "bindings")
    (one,) = {cluster_id(cluster, name) for name in cluster.names}
    assert one
    return one


def test_first_node_waits_for_the_others_to_form_a_cluster(machines):
    machines.start("n1").pass_time(5)
    assert machines.status("n1")["role"] == "pre_candidate"
    assert not cluster_id(machines, "n1")
    await_one_cluster(machines.start("n2", "n3"))


@pytest.mark.parametrize("joins", [False, True], ids=["as the others", "with --join"])
def test_late_third_node_joins_the_existing_cluster(machines, joins):
    machines.start("n1", "n2").leader()
    before = cluster_id(machines, "n1")
    machines["n3"].joins = joins
    assert await_one_cluster(machines.start("n3")) == before


def test_a_first_member_may_be_started_with_join(machines):
    machines["n3"].joins = True
    await_one_cluster(machines.start())


def test_different_nodes_settings_prevent_formation(machines):
    set_nodes(machines, "n3", machines.urls | {"n4": "http://n4"})
    # A node logs only one rejection per peer. Make sure that n3 calls first, because only its own
    # request includes its `NODES`.
    machines.network.cut.add(("n1", "n3"))
    await_log(machines.start(), "n1", "n4: http://n4}. Use the same NODES on every node")
    machines.network.heal()
    for name in ("n1", "n2"):
        assert "Use the same NODES" in await_reason(machines, name, "was rejected by n3")
    machines.pass_time(60)
    assert not any(cluster_id(machines, name) for name in machines.names)

    machines.stop("n3")
    set_nodes(machines, "n3", machines.urls)
    await_one_cluster(machines.start("n3"))


def test_cluster_forms_once_the_rejecting_node_is_gone(machines):
    set_nodes(machines, "n3", machines.urls | {"n4": "http://n4"})
    await_reason(machines.start(), "n1", "was rejected by n3")
    machines.stop("n3")
    machines.pass_time(5)
    assert not cluster_id(machines, "n1"), "n3 may be restarting"
    machines.leader()


def test_empty_containers_form_no_cluster_while_a_peer_is_silent(machines, monkeypatch):
    monkeypatch.setenv("RAFTDJANGO_AWAIT_ALL_PEERS", "1")
    run_alone(machines, "n1")
    machines.start("n2", "n3").pass_time(60)
    assert not cluster_id(machines, "n2")
    machines.start("n1")
    await_voters(machines, "n1", "n2", "n3")
    assert machines.rows("n3") == [(1, "alone")]


def test_no_cluster_is_formed_before_each_machine_was_tried(machines):
    run_alone(machines, "n1")
    machines.start("n1")
    held = []
    machines.network.carry = lambda sender, to, item: (
        held.append(item) if "n1" in {sender, to} else item
    )
    machines.start("n2", "n3").pass_time(5)
    assert held
    assert not cluster_id(machines, "n2")
    machines.network.heal()
    await_voters(machines, "n1", "n2", "n3")
    machines.assert_equal()
    assert machines.rows("n3") == [(1, "alone")]


def without_the_third(cluster):
    """Form a cluster of n1 and n2, and return a writer."""
    cluster.start("n1", "n2").leader()
    wait_until(
        lambda: all(cluster.status(n)["level"] == FORMAT_VERSION for n in ("n1", "n2")), "the level"
    )
    cluster.version = make_table(cluster.client("n1"))
    return Notes(cluster, "n1")


def test_a_member_is_replaced_although_the_third_has_never_run(machines):
    notes = without_the_third(machines)
    notes.write(2)
    wipe(machines, "n2")
    machines.start("n2", "n3")
    notes.assert_everywhere()
    await_voters(machines, "n1", "n2", "n3")


def test_machines_join_and_leave_although_a_first_member_has_never_run(machines):
    notes = without_the_third(machines)
    join(machines, "n4")
    remove(machines, "n3")
    await_voters(machines, "n1", "n2", "n4")
    notes.write()
    notes.assert_everywhere()


@pytest.mark.sampled(every=5)
@pytest.mark.parametrize("joins", [False, True], ids=["as the others", "with --join"])
@pytest.mark.parametrize("meanwhile", ["compaction", "a move", "a new member"])
def test_late_initial_member_catches_up_after_cluster_has_changed(
    machines, small_logs, meanwhile, joins
):
    notes = without_the_third(machines)
    if meanwhile == "compaction":
        notes.write(4 * ENOUGH)
        await_compaction(machines)
    elif meanwhile == "a move":
        machines.kill()
        machines["n2"].move("http://elsewhere")
        set_nodes(machines, "n1", machines.urls)
        machines.start("n1", "n2")
        wait_until(lambda: stored_members(machines)["n2"][0] == "http://elsewhere", "the move")
    else:
        join(machines, "n4")
    for name in machines.running:
        machines.stop(name)
        machines.start(name).leader()
    machines["n3"].joins = joins
    await_one_cluster(machines.start("n3"))
    machines.kill("n2")
    notes.through("n3").write()
    notes.assert_everywhere()


def test_machine_at_other_address_needs_replace_for_member_that_never_ran(machines):
    without_the_third(machines)
    machines.add("other", node_id="n3")
    await_log(machines.start("other"), "other", "manage.py raftctl replace n3")
    assert not cluster_id(machines, "other")
    expect(machines, "n3", "http://n3")
    machines.await_ready("other")
    machines.assert_equal()


def test_changed_nodes_setting_does_not_change_formed_membership(cluster):
    before = await_one_cluster(cluster)
    cluster.stop("n3")
    set_nodes(cluster, "n3", {"n3": "http://n3", "n9": "http://n9"})
    assert await_one_cluster(cluster.start("n3")) == before
    await_voters(cluster, "n1", "n2", "n3", seen_by="n3")
    assert "n9: http://n9}. The cluster's membership takes precedence" in cluster.log_of("n3")
    assert "help guides/machines" in cluster.log_of("n3")


def test_wiped_node_at_another_address_is_not_admitted(cluster):
    advice = "manage.py raftctl replace n3"
    cluster.kill("n3")
    cluster.add("other", node_id="n3")
    cluster.start("other")
    await_log(cluster, "other", advice)
    assert not cluster_id(cluster, "other")

    # Restarting the other nodes changes nothing, because the log records the member's incarnation.
    cluster.stop("n1")
    cluster.stop("n2")
    before = cluster.log_of("n1").count(advice)
    cluster.start("n1", "n2").leader("n1", "n2")
    cluster.pass_time(5)
    assert cluster.log_of("n1").count(advice) > before
    assert not cluster_id(cluster, "other")


@pytest.mark.smoke
def test_two_wiped_nodes_form_no_second_cluster(cluster):
    before = cluster_id(cluster, "n1")
    wipe(cluster, "n2", "n3")
    wait_until(lambda: cluster.status("n1")["leader"] is None, "the leader's loss")
    for name in ("n2", "n3"):
        await_log(cluster.start(name), name, f"n1 reports that cluster {before} already exists")
    cluster.pass_time(10)
    assert [cluster_id(cluster, name) for name in cluster.names] == [before, "", ""]


def test_empty_cluster_yields_to_smaller_cluster_with_tables(machines):
    cluster = machines
    run_alone(cluster, "n1")
    cluster.start("n2", "n3").leader()
    cluster.start("n1")

    # The empty cluster goes out of service, although it has more members.
    for name in ("n2", "n3"):
        assert "nothing is lost" in await_reason(
            cluster, name, "because the other cluster has no tables"
        )
        assert not cluster.status(name)["may_serve_reads"]
    with pytest.raises(ClusterUnavailable, match="two clusters"):
        make_table(cluster.client("n2"))
    assert "There are two clusters" in cluster.await_ready("n1")["other_cluster"]

    wipe(cluster, "n2", "n3")
    cluster.start("n2", "n3")
    await_voters(cluster, "n1", "n2", "n3")
    cluster.assert_equal()
    assert cluster.rows("n3") == [(1, "alone")]


def test_cluster_with_rows_takes_precedence_over_one_with_empty_tables(machines):
    run_alone(machines, "n1")
    machines.start("n2", "n3").leader()
    make_table(machines.client("n2"))
    for number in range(10):
        run_sql(machines.client("n2"), f"CREATE TABLE empty{number} (id)")
    machines.start("n1")
    for name in ("n2", "n3"):
        await_reason(machines, name, "because it has more rows")
    run_sql(machines.client("n1"), "DELETE FROM note")
    machines.pass_time(60)
    assert machines.status("n1")["ready"], "later writes do not reverse the precedence"
    assert not machines.status("n2")["ready"]


def test_stray_machines_do_not_disturb_members(cluster):
    write(cluster, cluster.client("n1"), 4)
    write(cluster, cluster.client("n1"), 5)
    cluster.add("n4")
    run_alone(cluster, "n4")
    # This machine has a copy of the member's settings, so it claims the member's address.
    cluster.add("copy", node_id="n2", joins=True)
    cluster["copy"].settings = replace(cluster.settings("copy"), nodes=cluster.settings("n2").nodes)
    cluster.start("copy", wait=False)
    await_log(cluster, "copy", "n2 is already a member and is running at http://n2. Give")
    cluster.stop("n2")

    cluster["n4"].joins = True
    with pytest.raises(ClusterUnavailable, match="two clusters"):
        run_sql(cluster.start("n4").client("n4"), "DELETE FROM note")
    assert "exists nowhere else" in await_reason(cluster, "n4", "because it has more rows")

    await_log(cluster, "copy", "may just be restarting")
    cluster.start("n2").await_ready("n2")
    write(cluster, cluster.client("n2"), 3)
    assert [row["member"] for row in cluster.status("n1")["members"]] == ["n1", "n2", "n3"]
    assert cluster.status("copy")["members"] == []


@pytest.mark.smoke
@pytest.mark.parametrize(("index", "expected_id"), [(1, b""), (2, b""), (3, b"old")])
def test_cluster_id_is_forgotten_if_a_new_leader_overwrites_its_entry(index, expected_id):
    def form_entry(index, term, cluster_id):
        body = FormCluster(cluster_id, GROUP, (("n1", "http://n1"),))
        return Entry(index, term, EntryKind.COMMAND, 0, encode_command(Command(b"id", 1, body)))

    state = member_state()
    state.opened.members = ()
    bootstrap = Bootstrap(state, raft=mock.Mock())
    bootstrap.on_persist([Entry(1, 1, EntryKind.NOOP, 0, b""), form_entry(2, 1, b"old")])
    assert state.roster.identity.logged == b"old"
    bootstrap.on_persist([Entry(index, 2, EntryKind.NOOP, 0, b"")])
    assert state.roster.identity.logged == expected_id
    bootstrap.on_persist([form_entry(index + 1, 2, b"new")])
    assert state.roster.identity.logged == (expected_id or b"new")
