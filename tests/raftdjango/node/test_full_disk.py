"""A node reports a full disk, and resumes automatically when there is space again."""

from __future__ import annotations

import errno
import re
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.node.limits import ABSENCE_TIMEOUT_MS
from raftdjango.node.raft import full_disk
from raftdjango.utils.files import space as free_space
from tests.raftdjango.node.raft.stuck import entries as stuck
from tests.support.node.nodes import NODE_TIMEOUT_S, command, insert, write
from tests.support.node.notes import ENOUGH, Notes, await_compaction, await_reason
from tests.support.node.replicas import add_chain
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

MIB = 1 << 20
ROOM = 10_000 * MIB


@pytest.mark.parametrize("what", ["log", "database"])
def test_node_resumes_after_full_disk_and_loses_nothing(cluster, what):
    """The leader's disk is full, while writes continue through another node."""
    name = cluster.leader()
    others = cluster.followers()
    own = cluster.client(name)
    notes = Notes(cluster, name)
    notes.write()
    cluster.settle()
    cluster[name].free_bytes = 0 if what == "log" else 1
    if what == "database":
        cluster[name].fill_databases()
    doubtful = command(insert(cluster.version, 1000, "x" * 100_000), client=own)
    with pytest.raises(CommitUncertain, match="The disk is full") as uncertain:
        own.propose(*doubtful, timeout_s=NODE_TIMEOUT_S)
    with notes.through(others[0]).steadily():
        says = "The disk is full. The node will resume automatically once 9[67] MiB are free in "
        says += str(cluster.directory)
        with pytest.raises(
            ClusterUnavailable, match=f"Nothing was written: Node {name} is out of service. {says}"
        ):
            write(cluster, own, 1001)
        status = cluster.status(name)
        assert not status["ready"]
        assert re.match(says, status["not_ready_reason"])
        wait_until(lambda: not cluster.status(name)["may_serve_reads"], "it to know it is stale")
        cluster.leader(*others)

        cluster[name].free_bytes = ROOM
        cluster.await_ready(name)
    notes.through(name).write()
    made = uncertain.value.resolve(NODE_TIMEOUT_S)
    assert made is not None
    cluster.assert_equal(*cluster.names)
    assert [key for key, _ in cluster.rows(name)] == [*range(1, notes.written + 1), *[1000] * made]


@pytest.mark.parametrize("what", ["log", "database"])
def test_node_keeps_retrying_if_disk_is_full_again_on_reopening(cluster, what):
    """There appears to be free space, but reopening the group fails with a full disk."""
    name = cluster.followers()[0]
    machine = cluster[name]
    own = cluster.client(name)
    attempts = []

    def fail(path: Path) -> None:
        if what == "log" and path == cluster.data_dir(name):
            error = OSError(errno.ENOSPC, "No space left on device")
        elif what == "database" and path == cluster.database(name):
            error = sqlite3.OperationalError("database or disk is full")
            error.sqlite_errorcode = sqlite3.SQLITE_FULL
        else:
            return
        attempts.append(path)
        raise error

    machine.free_bytes = 0
    with pytest.raises(CommitUncertain, match="The disk is full"):
        write(cluster, own, 1)
    machine.free_bytes = ROOM
    machine.before_io = fail
    wait_until(lambda: len(attempts) > 1, "attempts to open the group")
    assert "will resume automatically" in cluster.status(name)["not_ready_reason"]
    with pytest.raises(ClusterUnavailable, match="The disk is full"):
        write(cluster, own, 2)

    machine.before_io = lambda path: None
    cluster.await_ready(name)
    write(cluster, own, 3)
    cluster.assert_equal(*cluster.names)
    assert cluster.rows(name)[-1] == (3, "note 3")


def problem_codes(cluster, name: str) -> set[str]:
    return {problem["code"] for problem in cluster.status(name)["health"]["problems"]}


def test_nodes_stop_at_the_reserve_and_do_not_blame_the_entry(cluster):
    for name in cluster.names:
        cluster[name].free_bytes = free_space.RECOVERY_RESERVE_BYTES - 1
    cluster.pass_time(1)
    with pytest.raises(CommitUncertain, match="The disk is full"):
        write(cluster, cluster.client("n1"), 1)
    cluster.pass_time(60)
    assert "stuck_entry" not in problem_codes(cluster, "n1")
    assert [cluster.rows(name) for name in cluster.names] == [[], [], []]

    for name in cluster.names:
        cluster[name].free_bytes = 97 * MIB
    for name in cluster.names:
        cluster.await_ready(name)
    write(cluster, cluster.client("n1"), 2)
    cluster.assert_equal()
    assert [key for key, _ in cluster.rows("n3")] == [1, 2]


def test_a_replica_stops_at_the_reserve_and_resumes(cluster):
    add_chain(cluster, cluster.followers()[0], "r1")
    cluster["r1"].free_bytes = free_space.RECOVERY_RESERVE_BYTES - 1
    cluster.pass_time(1)
    write(cluster, cluster.client("n1"), 1)
    await_reason(cluster, "r1", "is full")
    cluster.pass_time(60)
    assert cluster.rows("r1") == []
    cluster["r1"].free_bytes = ROOM
    cluster.assert_equal()
    assert cluster.log_of("r1").count("Downloading a snapshot") == 1


@pytest.mark.usefixtures("small_logs")
def test_a_member_with_a_full_disk_does_not_fill_the_other_disks(cluster):
    full, other = cluster.followers()
    cluster[full].free_bytes = MIB
    cluster.pass_time(ABSENCE_TIMEOUT_MS / 1000)
    notes = Notes(cluster, other)
    notes.write(6 * ENOUGH)
    await_compaction(cluster, other, beyond=3 * ENOUGH)
    assert cluster.status(full)["last_index"] < ENOUGH
    cluster[full].free_bytes = ROOM
    notes.assert_everywhere()


@pytest.mark.usefixtures("small_logs")
def test_a_full_member_that_needs_a_snapshot_compacts_its_log_and_names_the_need(cluster):
    full, other = cluster.followers()
    notes = Notes(cluster, other)
    with closing(sqlite3.connect(cluster.database(full), isolation_level=None)) as reader:
        reader.execute("BEGIN")
        reader.execute("SELECT * FROM sqlite_master").fetchall()
        notes.write(2 * ENOUGH)
        cluster.settle()
        cluster[full].free_bytes = 1
        cluster.pass_time(ABSENCE_TIMEOUT_MS / 1000)
        notes.write(6 * ENOUGH)
        reason = await_reason(cluster, full, "not enough space for a snapshot")
    await_compaction(cluster, full, beyond=ENOUGH)
    assert "resume automatically" not in reason
    cluster[full].free_bytes = int(re.search(r"once (\d+) MiB", reason)[1]) * MIB
    wait_until(lambda: "Downloaded a snapshot" in cluster.log_of(full), "the download")
    cluster[full].free_bytes = ROOM
    notes.assert_everywhere()


@pytest.mark.parametrize("remedy", ["reject", "enlarge"])
def test_an_entry_that_does_not_fit_is_not_retried_in_a_loop(cluster, remedy):
    fill_disk = mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    for name in cluster.names:
        cluster[name].free_bytes = 200 * MIB
        cluster[name].before_applying = fill_disk
    with pytest.raises(CommitUncertain):
        write(cluster, cluster.client("n1"), 1)
    for name in cluster.names:
        await_reason(cluster, name, "next write does not fit. The node will try again once 216 MiB")
    wait_until(lambda: "stuck_entry" in problem_codes(cluster, "n1"), "the advice to reject")
    attempts = fill_disk.call_count
    cluster.pass_time(full_disk.ENTRY_RETRY_DELAY_S / 2)
    assert fill_disk.call_count == attempts

    fill_disk.side_effect = None
    if remedy == "reject":
        stuck.raftctl_reject(cluster, "n1")
    else:
        for name in cluster.names:
            cluster[name].free_bytes = 216 * MIB
    cluster.pass_time(10)
    write(cluster, cluster.client("n1"), 2)
    cluster.assert_equal()
    assert [key for key, _ in cluster.rows("n2")] == ([2] if remedy == "reject" else [1, 2])


def test_low_disk_space_is_logged_once(cluster):
    machine = cluster["n2"]
    machine.free_bytes = 999 * MIB
    says = f"The disk is nearly full: 999 MiB are free in {cluster.data_dir('n2')}."
    wait_until(lambda: cluster.status("n2")["disk_low"] == says, "a warning")
    machine.free_bytes -= MIB
    wait_until(lambda: "998 MiB" in cluster.status("n2")["disk_low"], "a look")
    assert cluster.status("n2")["ready"]
    assert cluster.log_of("n2").count("nearly full") == 1
    machine.free_bytes = 1025 * MIB
    wait_until(lambda: not cluster.status("n2")["disk_low"], "the end of the warning")


def test_a_small_disk_is_nearly_full_below_a_tenth(monkeypatch, tmp_path):
    disk = SimpleNamespace(total=10_000 * MIB, free=1001 * MIB)
    monkeypatch.setattr(free_space.shutil, "disk_usage", lambda directory: disk)
    assert not free_space.describe_shortage([tmp_path])
    disk.free = 999 * MIB
    assert "999 MiB are free" in free_space.describe_shortage([tmp_path])


@pytest.mark.parametrize(("number", "full"), [(errno.EDQUOT, True), (errno.EIO, False)])
def test_exceeded_quota_is_distinguished_from_io_error(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, number: int, full: bool
) -> None:
    """SQLite reports both EDQUOT and EIO as an I/O error."""

    def fail(**options: Any) -> None:
        raise OSError(number, "so it is")

    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR_WRITE
    assert not free_space.is_full(error, tmp_path)
    monkeypatch.setattr(free_space, "TemporaryFile", fail)
    assert free_space.is_full(error, tmp_path) is full
