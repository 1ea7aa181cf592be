"""Members and replicas share the open, fetch and install steps, and survive a crash at each."""

from __future__ import annotations

import errno
import itertools
import sqlite3
from contextlib import closing

import pytest

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import Compare
from raftdjango.node.database.local import LocalDatabase
from raftdjango.node.link.calls import Resync
from tests.raftdjango.node.members.resyncing import await_copy, hold_copy
from tests.raftdjango.node.members.voters import await_three_voters
from tests.support.harness import disk_faults
from tests.support.node.members import ask, await_log, change, formed, join
from tests.support.node.nodes import write
from tests.support.node.notes import log_directory
from tests.support.node.replicas import add_chain, copies
from tests.support.simulated_nodes.app_socket import SimulatedAppSocket
from tests.support.simulated_nodes.clockwork import Event
from tests.support.sweeps import with_strides
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


def resync(cluster, name):
    ask(cluster, name, Resync())


def delete_the_database(cluster, name):
    cluster.database(name).unlink()


def corrupt_the_database(cluster, name):
    cluster.kill(name)
    disk_faults.checkpoint(cluster.database(name))
    disk_faults.overwrite_page(cluster.database(name), 1)
    cluster.start(name, wait=False)


def corrupt_the_log(cluster, name):
    cluster.kill(name)
    disk_faults.flip_a_bit_in_the_header(log_directory(cluster, name))
    cluster.start(name, wait=False)


def change_a_row(cluster, name):
    with closing(sqlite3.connect(cluster.database(name))) as shell, shell:
        shell.execute("UPDATE note SET text = 'changed'")
    change(cluster, "n1", Compare())


def wipe(cluster, name):
    cluster.kill(name)
    cluster.lose_disk(name)
    cluster.start(name, wait=False)


def crash_at(cluster, name, fault, step):
    """Cut the power at file operation number `step`. Return False if the node heals first."""
    machine = cluster[name]
    steps = itertools.count()
    before = cluster.log_of(name)

    def is_healed():
        logged = cluster.log_of(name).removeprefix(before)
        download = "Downloading a snapshot from" if machine.follows else "Downloaded a snapshot"
        return "is ready" in logged.partition(download)[2]

    def count(path):
        if next(steps) == step:
            machine.die()

    machine.before_io = count
    fault(cluster, name)
    wait_until(lambda: not machine.is_up or is_healed(), "the crash or the healing")
    machine.before_io = lambda path: None
    if machine.is_up:
        return False
    assert not machine.failure
    machine.lose_power()
    cluster.start(name)
    return True


@pytest.mark.parametrize(
    ("name", "fault", "stride"),
    [
        ("n3", resync, 1),
        *with_strides("n3", delete_the_database, quick=3),
        *with_strides("n3", corrupt_the_database, quick=5),
        *with_strides("n3", corrupt_the_log, quick=7),
        ("r1", wipe, 1),
        *with_strides("r1", delete_the_database, quick=3),
        *with_strides("r1", corrupt_the_database, quick=3),
        *with_strides("r1", change_a_row, quick=3),
    ],
)
def test_a_crash_at_any_step_loses_nothing(name, fault, stride):
    with formed(3) as cluster:
        if name == "r1":
            # Use a follower as the source, because a replica would move away from the leader.
            add_chain(cluster, cluster.followers()[0], "r1")
        for number, step in enumerate(itertools.count(0, stride)):
            write(cluster, cluster.client(name), number)
            has_crashed = crash_at(cluster, name, fault, step)
            await_three_voters(cluster)
            cluster.await_ready(name)
            change(cluster, "n1", Compare())  # A crash may come before a changed row is noticed.
            expected = [(key, f"note {key}") for key in range(number + 1)]
            wait_until(lambda rows=expected: cluster.rows(name) == rows, f"the rows of step {step}")
            cluster.assert_equal()
            if not has_crashed:
                break
        assert step - stride >= 5, "the crashes must have met the steps"
        assert "Traceback" not in cluster.log_of(name)


def test_log_corruption_found_during_snapshot_install_is_healed():
    with formed(3) as cluster:
        arrives = hold_copy(cluster)
        disk_faults.flip_a_bit_in_the_header(log_directory(cluster, "n2"))
        arrives.set()
        await_log(cluster, "n2", "rejoined the cluster as a new member")
        await_copy(cluster)
        await_three_voters(cluster)
        write(cluster, cluster.client("n2"), 1)
        cluster.assert_equal()


def test_member_recovers_after_application_socket_fails_to_start(monkeypatch):
    def fail(socket):
        socket.is_stopped = False
        raise OSError(errno.ENOSPC, "No space left on device")

    with formed(2) as cluster:
        with monkeypatch.context() as patch:
            patch.setattr(SimulatedAppSocket, "start", fail)
            resync(cluster, "n2")
            await_log(cluster, "n2", "The disk is full")
        cluster.await_ready("n2")
        write(cluster, cluster.client("n2"), 1)


def test_failing_component_exits_the_raftnode(monkeypatch):
    async def fail(part):
        raise RuntimeError("can't start new thread")

    with formed(3) as cluster:
        monkeypatch.setattr(LocalDatabase, "run", fail)
        resync(cluster, "n2")
        assert "cannot continue: can't start new thread" in cluster.await_end("n2")


def test_member_started_with_join_reports_from_copy_after_healing():
    with formed(2) as cluster:
        join(cluster, "n3")
        assert not cluster.status("n3")["from_copy"]
        cluster["n3"].joins = True
        corrupt_the_database(cluster, "n3")
        await_copy(cluster, "n3")


def test_replica_applies_entries_received_with_snapshot_while_source_is_unavailable():
    has_copy = []
    installs = Event()

    def wait(path):
        if path == cluster.database("r1") and any(cluster.data_dir("r1").glob("*/copy.taken")):
            has_copy.append(path)
            installs.wait()

    with formed(1) as cluster:
        cluster.add_replica("r1", follow="n1", start=False).before_io = wait
        cluster.start("r1")
        wait_until(lambda: has_copy, "the download")
        write(cluster, cluster.client("n1"), 1)
        cluster.pass_time(1)
        cluster["n1"].free_bytes = 0
        with pytest.raises((ClusterUnavailable, CommitUncertain)):
            write(cluster, cluster.client("n1"), 2)
        cluster.pass_time(5)
        installs.set()
        wait_until(lambda: cluster.status("r1")["applied_index"], "the copy")
        wait_until(lambda: cluster.rows("r1") == [(1, "note 1")], "the later entry")
        assert copies(cluster) == [1]
