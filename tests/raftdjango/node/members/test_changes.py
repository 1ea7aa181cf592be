"""Machines join, move and are replaced while the other members keep running."""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing
from dataclasses import replace

import django
import pytest

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.entries import FORMAT_VERSION, ChangeMember, MemberRole
from raftdjango.node.errors import StartupError
from raftdjango.node.link.calls import Resync
from raftdjango.node.link.client import CallFailed
from tests.support.harness import disk_faults
from tests.support.node.members import (
    ask,
    assert_written,
    await_log,
    await_voters,
    await_writes,
    change,
    expect,
    formed,
    join,
    make_unheard_successor,
    member_id,
    remove,
    stored_members,
    transfer,
    voters,
    wipe,
)
from tests.support.node.nodes import GROUP, Writer, write
from tests.support.node.notes import await_reason
from tests.support.simulated_nodes.cluster import running_on
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def test_from_one_machine_to_three_and_back_while_no_write_fails():
    with formed(1) as cluster:
        first = Writer(cluster, "n1", 100_000, pause_s=0.1)
        join(cluster, "n2")
        await_voters(cluster, "n1", "n2")
        expect(cluster, "n3", cluster.add("n3").settings.url)
        cluster.start("n3")
        for name in cluster.names:
            await_voters(cluster, "n1", "n2", "n3", seen_by=name)

        third = Writer(cluster, "n3", 300_000, pause_s=0.1)
        cluster.stop("n1")
        await_writes(third)
        cluster.start("n1").await_ready("n1")
        transfer(cluster, "n3")
        await_writes(first, third)
        third.finish()

        for leaving in ("n3", "n2"):
            remove(cluster, leaving)
            assert "was removed from the cluster" in cluster.await_end(leaving)
        await_writes(first)
        assert_written(cluster, first, third)
        assert (voters(cluster), list(stored_members(cluster))) == (["n1"], ["n1"])


def test_a_machine_that_lost_its_disk_comes_back_under_its_name(cluster):
    wipe(cluster, "n2")
    join(cluster, "n2")
    wait_until(lambda: "n2" not in stored_members(cluster), "the former member to be removed")
    await_voters(cluster, "n1", "n2", "n3")
    assert (successor := member_id(cluster, "n2")).startswith("n2@")
    assert stored_members(cluster).keys() == {"n1", successor, "n3"}

    # The machine is now an ordinary member, even after a restart without the flag.
    cluster.stop("n2")
    cluster.stop("n3")
    write(cluster, cluster.start("n2").client("n2"), 1)

    # Messages to users identify the member by its node name alone.
    cluster.start("n3").settle()
    with closing(sqlite3.connect(cluster.database("n2"), isolation_level=None)) as shell:
        shell.execute("DELETE FROM note")
    write(cluster, cluster.client("n1"), 2)
    await_reason(cluster, "n2", "The database has diverged")
    with pytest.raises(ClusterUnavailable, match=r"n2.*The database has diverged"):
        write(cluster, cluster.client("n2"), 3)


def test_a_lost_machine_is_replaced_at_another_address_while_no_write_fails(cluster):
    writers = [Writer(cluster, f"n{n}", n * 100_000, pause_s=0.1) for n in (1, 3)]
    await_writes(*writers)
    cluster.kill("n2")
    cluster.add("other", node_id="n2")
    await_reason(cluster.start("other"), "other", "manage.py raftctl replace n2")

    expect(cluster, "n2", "http://n2")
    done = "Node n2 is now a voting"
    wait_until(lambda: done in cluster.log_of("n1") + cluster.log_of("n3"), "the leader to say so")
    await_voters(cluster, "n1", "n2", "n3")
    await_writes(*writers)
    assert_written(cluster, *writers)


@pytest.mark.parametrize("new", ["n6", "n2"], ids=["a new name", "a lost machine's name"])
def test_a_member_that_missed_a_join_votes_for_the_new_machine(new):
    """Only these two members are left, and they form a majority."""
    with formed(5) as cluster:
        cluster.stop("n3")
        wipe(cluster, "n2")
        remove(cluster, "n2")
        join(cluster, new)
        for name in ("n4", "n5"):
            remove(cluster, name)
            wipe(cluster, name)
        cluster.stop("n1")
        cluster.start("n3").await_ready("n3")
        assert voters(cluster, "n3") == sorted(["n1", "n3", new])


def test_interrupted_join_resumes():
    """The machine was admitted, and is restarted without `--join`."""

    def fail(path):
        if path == cluster.database("n3") and "Downloaded a snapshot" in cluster.log_of("n3"):
            raise sqlite3.OperationalError("database or disk is full")

    with formed(2) as cluster:
        machine = cluster.add("n3", joins=True)
        machine.before_io = fail
        assert "disk is full" in cluster.start("n3").await_end("n3")
        machine.joins = False
        machine.before_io = lambda path: None
        cluster.start("n3")
        await_voters(cluster, "n1", "n2", "n3")


def test_joining_machine_declines_calls_with_reason(cluster):
    cluster.add("n4", joins=True)
    cluster.network.cut |= {("n4", name) for name in cluster.names}
    cluster.start("n4")
    with pytest.raises(CallFailed, match="node is joining a cluster"):
        ask(cluster, "n4", Resync())


def test_join_does_not_overwrite_existing_database_file():
    """The file may belong to another cluster, or to a machine that lost only its `DATA_DIR`."""
    with formed(1) as cluster:
        cluster.stop("n1")
        shutil.rmtree(cluster.data_dir("n1"))
        with pytest.raises(StartupError, match=r"set-aside' and then .* --join"):
            join(cluster, "n1")


def test_name_of_running_member_cannot_be_taken():
    with formed(2) as cluster:
        cluster.add("other", node_id="n2", joins=True).start()
        await_log(cluster, "other", "n2 is already a member and is running at")
        assert stored_members(cluster).keys() == {"n1", "n2"}


def test_machine_can_move_to_address_missing_from_other_settings(cluster):
    cluster.stop("n3")
    cluster["n3"].move("http://moved")
    cluster.start("n3").await_ready("n3")
    wait_until(lambda: stored_members(cluster)["n3"][0] == "http://moved", "the new address")
    cluster.stop("n2")
    transfer(cluster, "n3")
    write(cluster, cluster.client("n1"), 1)


def test_all_machines_move_at_once(cluster):
    urls = {name: f"http://new-{name}" for name in cluster.names}
    for name, url in urls.items():
        cluster.stop(name)
        cluster[name].move(url)
        cluster[name].settings = replace(cluster.settings(name), nodes=urls)
    cluster.start().leader()
    moved = {name: (url, MemberRole.VOTER) for name, url in urls.items()}
    wait_until(lambda: stored_members(cluster) == moved, "the new addresses")


def test_an_empty_machine_joins_by_itself_unless_it_was_removed():
    """The machine is started like the first nodes, without `--join`."""
    with formed(2) as cluster:
        cluster.add("n3").start()
        await_voters(cluster, "n1", "n2", "n3")
        remove(cluster, "n3")
        wipe(cluster, "n3")
        await_reason(cluster.start("n3"), "n3", "n3 was removed")
        assert stored_members(cluster).keys() == {"n1", "n2"}
        expect(cluster, "n3", "http://n3")
        cluster.await_ready("n3")


def test_an_observer_has_the_data_and_no_vote():
    with formed(2) as cluster:
        write(cluster, cluster.client("n1"), 1)
        join(cluster, "n3", observer=True)
        assert cluster.rows("n3") == [(1, "note 1")]
        former = member_id(cluster, "n3")

        # The successor is also an observer, although it is started without that option.
        wipe(cluster, "n3")
        cluster.start("n3").await_ready("n3")
        wait_until(lambda: former not in stored_members(cluster), "the former one to be removed")
        cluster.pass_time(3)
        successor = member_id(cluster, "n3")
        assert stored_members(cluster)[successor][1] is MemberRole.OBSERVER
        assert voters(cluster) == ["n1", "n2"]

        change(cluster, "n2", ChangeMember(successor, role=MemberRole.VOTER))
        await_voters(cluster, "n1", "n2", "n3")


def test_an_observer_notices_an_outage():
    with formed(1) as cluster:
        join(cluster, "n2", observer=True)
        cluster.stop("n1")
        wait_until(lambda: cluster.status("n2")["read_only"], "the outage")
        assert not cluster.status("n2")["ready"]
        assert cluster.status("n2")["may_serve_reads"]
        cluster.start("n1").await_ready("n2")


def test_observer_with_corrupt_log_rejoins_as_observer_unless_removed():
    """Only the other members know the observer's role, because its database is lost too."""

    def start_with_corrupt_log():
        cluster.lose_database("n2")
        disk_faults.remove_all_segments(cluster.data_dir("n2") / GROUP / "log")
        cluster.start("n2")

    with formed(1) as cluster:
        join(cluster, "n2", observer=True)
        former = member_id(cluster, "n2")
        cluster.stop("n2")
        start_with_corrupt_log()
        cluster.await_ready("n2")
        wait_until(lambda: former not in stored_members(cluster), "the former one to be removed")
        assert stored_members(cluster)[member_id(cluster, "n2")][1] is MemberRole.OBSERVER

        cluster.stop("n2")
        remove(cluster, "n2")
        start_with_corrupt_log()
        await_reason(cluster, "n2", "n2 was removed")


def test_django_version_mismatch_is_logged_on_both_machines(monkeypatch):
    monkeypatch.setattr(django, "get_version", lambda: "5.9" if running_on() == "n2" else "5.8")
    with formed(1) as cluster:
        join(cluster, "n2")
        assert "n2 runs Django 5.9, but this machine runs 5.8" in cluster.log_of("n1")
        assert "n1 runs Django 5.8, but this machine runs 5.9" in cluster.log_of("n2")
        assert all("before the next migration" in cluster.log_of(name) for name in cluster.names)


def test_release_without_clusters_format_version_is_not_admitted():
    def of_an_earlier_release(sender, to, request):
        if request.HasField("join"):
            request.join.format_version = FORMAT_VERSION - 1
        return request

    with formed(1) as cluster:
        cluster.network.carry_call = of_an_earlier_release
        cluster.add("n2", joins=True).start()
        await_log(cluster, "n2", "Install the same release")
        assert list(stored_members(cluster)) == ["n1"]


def test_machine_awaiting_admission_logs_it_once(cluster):
    """The machine hears from the leader repeatedly, which must not be logged each time."""
    make_unheard_successor(cluster)
    before = cluster.log_of("n3")
    cluster.start("n3").pass_time(30)
    assert cluster.status("n3")["term"] == cluster.status("n1")["term"], "it hears the leader"
    said = cluster.log_of("n3").removeprefix(before)
    assert said.count("is asking to join it") == 1
    assert "in term" not in said


def test_machine_awaiting_admission_rejects_resync(cluster):
    """The machine downloads a snapshot on admission, and must not wait for a second snapshot."""
    remove(cluster, "n3")
    wipe(cluster, "n3")
    await_reason(cluster.start("n3"), "n3", "is asking to join it")
    with pytest.raises(OSError, match="has not joined a cluster yet"):
        ask(cluster, "n3", Resync())
