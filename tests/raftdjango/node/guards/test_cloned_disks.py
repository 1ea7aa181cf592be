"""A cloned disk never joins the original's cluster, but a machine that has moved does."""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftdjango.node.errors import StartupError
from raftdjango.node.link.calls import GetStatus
from raftdjango.node.link.client import CallFailed
from tests.raftdjango.node.guards.cloned_disks import MEMBERS, STAGING, copy_of
from tests.support.harness import disk_faults
from tests.support.node.members import ask, await_log, await_voters, expect, stored_members
from tests.support.node.nodes import run_sql
from tests.support.node.notes import Notes, await_reason, log_directory
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def readdress(cluster, name, nodes):
    cluster[name].move(nodes[name])
    cluster[name].settings = replace(cluster.settings(name), nodes=nodes)


def startup_error_of(cluster, name):
    with pytest.raises(StartupError) as rejection:
        cluster.start(name)
    return str(rejection.value)


def health(cluster, name="n1"):
    return cluster.status(name)["health"]


def addresses(cluster):
    return {name: url for name, (url, _) in stored_members(cluster).items()}


def test_staging_from_copied_disks_stops_and_production_only_warns(cluster):
    notes = Notes(cluster, "n1")
    with notes.steadily():
        for name in MEMBERS:
            message = startup_error_of(cluster, copy_of(cluster, name))
            assert f"a clone of {name}, which is running at http://{name}" in message
            assert "manage.py raftctl clone" in message
        warning = "A clone of n2 tried to start at http://staging-n2 and was rejected."
        for name in MEMBERS:
            wait_until(lambda n=name: warning in str(health(cluster, n)["problems"]), "a warning")
    notes.assert_everywhere()
    assert addresses(cluster) == {name: f"http://{name}" for name in MEMBERS}
    wait_until(lambda: health(cluster)["state"] == "healthy", "the warning to end")


@pytest.mark.parametrize("own_url", ["http://n2", "http://staging-n2"])
def test_clone_is_still_rejected_after_the_original_stops(cluster, own_url):
    copy = copy_of(cluster, "n2", cluster.urls | {"n2": own_url})
    first = startup_error_of(cluster, copy)
    cluster.stop("n2")
    assert startup_error_of(cluster, copy) == first
    with pytest.raises(CallFailed, match="is a clone, so it does not contact"):
        ask(cluster, "n1", GetStatus(), through=copy)


def test_clone_replaces_the_original_as_the_error_advises(cluster):
    Notes(cluster, "n1").write()
    copy = copy_of(cluster, "n2", cluster.urls | {"n2": "http://staging-n2"})
    assert "raftctl replace n2" in startup_error_of(cluster, copy)
    cluster.stop("n2")
    expect(cluster, "n2", "http://n2")
    cluster.lose_disk(copy)
    cluster.start(copy).await_ready(copy)
    await_voters(cluster, *MEMBERS)
    cluster.assert_equal()


def test_staging_is_rejected_by_other_members_if_the_original_is_down(cluster):
    copy = copy_of(cluster, "n2")
    cluster.stop("n2")
    message = startup_error_of(cluster, copy)
    assert "n1 of the same cluster is running at http://n1" in message
    assert "manage.py raftctl clone" in message

    assert "keep the current address of n1 in NODES" in message
    cluster[copy].settings = replace(cluster.settings(copy), nodes=STAGING | {"n1": "http://n1"})
    cluster.start(copy).await_ready(copy)
    cluster.assert_equal()


@pytest.mark.parametrize("corrupt_part", ["database", "log", "identity"])
def test_corrupt_clone_does_not_replace_the_original_by_healing(cluster, corrupt_part):
    copy = copy_of(cluster, "n2")
    if corrupt_part == "database":
        cluster.lose_database(copy)
    else:
        directory = log_directory(cluster, copy)
        for path in (
            directory.glob("*.wal")
            if corrupt_part == "log"
            else [directory.parent / "identity.json"]
        ):
            path.unlink()
    assert "a clone of n2" in startup_error_of(cluster, copy)


def test_member_probes_the_original_before_admitting_a_healing_clone(cluster):
    leader = cluster.leader()
    name, other = cluster.followers()
    copy = copy_of(cluster, name, cluster.urls | {name: "http://staging"})
    for path in log_directory(cluster, copy).glob("*.wal"):
        path.unlink()
    cluster.network.cut_between(name, copy)
    cluster.network.cut_between(name, leader)
    cluster.network.cut_between(copy, leader)
    cluster.start(copy)
    await_log(cluster, copy, f"join the cluster through {other}. This machine is a clone")
    cluster.pass_time(20)
    assert list(stored_members(cluster)) == list(MEMBERS)


def test_members_reject_clone_that_cannot_reach_the_original(cluster):
    notes = Notes(cluster, "n1")
    copy = copy_of(cluster, "n2", cluster.urls | {"n2": "http://staging-n2"})
    cluster.network.cut_between("n2", copy)
    with notes.steadily():
        cluster.start(copy)
        assert "raftctl clone" in await_reason(
            cluster, copy, "a clone of n2, which is running at http://n2"
        )
        cluster.pass_time(10)
    cluster.kill(copy)
    notes.assert_everywhere()
    assert addresses(cluster)["n2"] == "http://n2"


def test_staging_that_began_out_of_reach_never_calls_production(cluster):
    notes = Notes(cluster, "n1")
    copies = [copy_of(cluster, name) for name in MEMBERS]
    for copy in copies:
        cluster.network.cut |= {(copy, name) for name in MEMBERS}
    # The third clone stays down, so that the members table keeps its production address.
    cluster.start(*copies[:2]).leader(*copies[:2])
    run_sql(cluster.client(copies[0]), "INSERT INTO note VALUES (100, 'staging')")
    cluster.network.heal()
    crossing = []

    def watch(sender, to, item):
        if to and (sender in MEMBERS) != (to in MEMBERS):
            crossing.append((sender, to, item))
        return item

    cluster.network.carry = cluster.network.carry_call = watch
    with notes.steadily():
        cluster.pass_time(5)
        cluster.kill(*copies)
        cluster.start(*copies[:2]).leader(*copies[:2])
        cluster.pass_time(5)
    assert not crossing
    cluster.kill(*copies)
    notes.assert_everywhere()


@pytest.mark.parametrize("lists_n3", [False, True])
def test_machine_that_joins_cloned_site_learns_no_production_address(cluster, lists_n3):
    nodes = STAGING if lists_n3 else {name: STAGING[name] for name in ("n1", "n2")}
    copies = [copy_of(cluster, name, nodes) for name in ("n1", "n2")]
    cluster.network.cut |= {(copy, name) for copy in copies for name in MEMBERS}
    cluster.start(*copies).leader(*copies)
    cluster.network.heal()
    cluster.add("staging-n4", node_id="n4", nodes=nodes | {"n4": "http://staging-n4"}, joins=True)
    cluster.start("staging-n4").await_ready("staging-n4")
    cluster.pass_time(10)
    assert "http://n3" not in [row["address"] for row in cluster.status("staging-n4")["members"]]
    cluster.assert_equal(*MEMBERS)
    assert addresses(cluster) == {name: f"http://{name}" for name in MEMBERS}


@pytest.mark.parametrize("change", ["NODES lists only itself", "TLS"])
def test_rebooted_member_is_not_mistaken_for_a_clone(cluster, change):
    cluster.stop("n1")
    cluster["n1"].put_image(cluster["n1"].take_image())
    (cluster.data_dir("n1") / "whereabouts.json").unlink()  # Release 0.3 did not write this file.
    if change == "TLS":
        nodes = {name: f"https://{name}" for name in MEMBERS}
        cluster.network.machines[nodes["n1"]] = cluster["n1"]
    else:
        nodes = {"n1": "http://n1"}
    cluster["n1"].settings = replace(cluster.settings("n1"), nodes=nodes)
    cluster.start("n1").assert_equal()


@pytest.mark.parametrize("are_aliases", [False, True], ids=["other addresses", "other names"])
def test_all_machines_move_at_once_to_other_disks(cluster, are_aliases):
    notes = Notes(cluster, "n1")
    notes.write()
    cluster.kill()
    for name in MEMBERS:
        cluster[name].put_image(cluster[name].take_image())
        readdress(cluster, name, STAGING)
        if are_aliases:
            cluster.network.machines[f"http://{name}"] = cluster[name]
    for name in MEMBERS:
        cluster.start(name)
    assert not any("A clone of" in cluster.log_of(name) for name in MEMBERS)
    notes.through("n2").write()
    notes.assert_everywhere()
    wait_until(lambda: addresses(cluster) == STAGING, "the new addresses")


def test_all_machines_get_new_addresses_one_after_the_other(cluster):
    notes = Notes(cluster, "n1")
    for name in MEMBERS:
        cluster.stop(name)
        readdress(cluster, name, STAGING)
        cluster.start(name).await_ready(name)
        notes.through(name).write()
    notes.assert_everywhere()
    wait_until(lambda: addresses(cluster) == STAGING, "the new addresses")
    assert not any("A clone of" in cluster.log_of(name) for name in MEMBERS)


def test_clone_does_not_start_while_the_original_is_healing(cluster):
    copy = copy_of(cluster, "n2", cluster.urls | {"n2": "http://staging-n2"})
    for member in ("n1", "n3"):
        cluster.network.cut_between("n2", member)
    cluster.stop("n2")
    disk_faults.overwrite_page(cluster.database("n2"), 1)
    await_log(cluster.start("n2"), "n2", "Requesting a snapshot")
    assert "cannot identify itself while it is healing" in startup_error_of(cluster, copy)

    cluster.network.heal()
    cluster.await_ready("n2")
    assert "a clone of n2, which is running at http://n2" in startup_error_of(cluster, copy)
