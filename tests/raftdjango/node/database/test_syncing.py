"""After a failed sync, the log is not compacted until the database has been written again.

`tests/system/power_cuts/test_disk_errors.py` checks the result with real errors from the kernel.
"""

from __future__ import annotations

import errno
from contextlib import closing
from unittest import mock

import pytest

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.node.applier.database import open_snapshot
from raftdjango.node.database import corruption
from raftdjango.node.problems import ProblemKind
from tests.raftdjango.ops.repair.recovery import recover
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.node.members import await_log, formed
from tests.support.node.nodes import GROUP
from tests.support.node.notes import ENOUGH, Notes, await_compaction, first_index
from tests.support.simulated_nodes.clockwork import Event
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("small_logs")

REPAIRED = "has been written to disk again"


@pytest.fixture
def cluster():
    with formed(1) as cluster:
        yield cluster


def fail_syncs(machine, count=1):
    """Make the next syncs of the `-wal` file fail. Return the list of errors still to be raised."""
    errors = [OSError(errno.EIO, "Input/output error") for _ in range(count)]

    def before_io(path):
        if errors and path.name.endswith("-wal"):
            raise errors.pop()

    machine.before_io = before_io
    return errors


@pytest.mark.parametrize("restarts", [False, True])
def test_compaction_waits_for_a_repair_that_a_reader_delays(cluster, restarts):
    notes = Notes(cluster, "n1")
    with closing(open_snapshot(cluster.database("n1"))):
        errors = fail_syncs(cluster["n1"])
        notes.write()
        wait_until(lambda: not errors, "the sync to fail")
        if restarts:
            cluster.stop("n1")
            assert not (cluster.data_dir("n1") / GROUP / layout.STOP_INDEX).exists()
            cluster.start("n1").leader()
        notes.write(ENOUGH)
        cluster.pass_time(5)
        assert first_index(cluster, "n1") == 1
    await_compaction(cluster)
    assert REPAIRED in cluster.log_of("n1")
    assert not (cluster.data_dir("n1") / GROUP / layout.SYNC_FAILED).exists()
    notes.assert_everywhere()


def test_repair_is_repeated_under_writes_until_it_succeeds(cluster):
    errors = fail_syncs(cluster["n1"], count=4)
    notes = Notes(cluster, "n1")
    with notes.steadily():
        await_log(cluster, "n1", REPAIRED)
    assert not errors
    notes.assert_everywhere()


def test_log_is_kept_if_the_rewritten_database_is_corrupt(cluster, monkeypatch):
    monkeypatch.setattr(corruption, "check_file", lambda path, on_stale: "page 7 is missing")
    with closing(open_snapshot(cluster.database("n1"))):
        fail_syncs(cluster["n1"])
        Notes(cluster, "n1").write(ENOUGH)
    await_log(cluster, "n1", "page 7 is missing")
    cluster.pass_time(5)
    assert first_index(cluster, "n1") == 1


def test_a_check_that_began_before_the_repair_does_not_count(cluster, monkeypatch):
    may_finish = Event()
    findings = ["page 7 is missing", None]

    def check_file(path, on_stale):
        finding = findings.pop()
        may_finish.wait()
        return finding

    monkeypatch.setattr(corruption, "check_file", check_file)
    report_corruption(cluster.data_dir("n1") / GROUP)
    wait_until(lambda: None not in findings, "the first check")
    fail_syncs(cluster["n1"])
    Notes(cluster, "n1").write()
    cluster.pass_time(1)
    may_finish.set()
    await_log(cluster, "n1", "page 7 is missing")


def test_failure_during_a_stop_is_repaired_even_after_a_recovery(cluster):
    cluster.pass_time(1)
    fail_syncs(cluster["n1"])
    cluster.stop("n1")
    assert REPAIRED not in cluster.log_of("n1")
    recover(cluster, "n1")
    await_log(cluster.start("n1"), "n1", REPAIRED)


def test_replica_repairs_its_database(cluster):
    replica = cluster.add_replica("r1", "n1")
    cluster.await_ready("r1")
    fail_syncs(replica)
    notes = Notes(cluster, "n1")
    with notes.steadily():
        await_log(cluster, "r1", REPAIRED)
    notes.assert_everywhere()


def failing_checks():
    return mock.patch.object(corruption, "check_file", side_effect=MemoryError)


def test_unrelated_corruption_report_does_not_block_compaction(cluster):
    with failing_checks():
        report_corruption(cluster.data_dir("n1") / GROUP)
        Notes(cluster, "n1").write(ENOUGH)
        await_compaction(cluster)


@pytest.mark.parametrize("restarts", [False, True])
@carries_out(ProblemKind.SYNC_FAILED)
def test_status_shows_what_blocks_compaction(cluster, restarts):
    def problem():
        return await_problem(ProblemKind.SYNC_FAILED, lambda: cluster.status("n1"))

    notes = Notes(cluster, "n1")
    with failing_checks():
        with closing(open_snapshot(cluster.database("n1"))):
            fail_syncs(cluster["n1"])
            notes.write()
            assert "until the node has rewritten" in problem()
        await_log(cluster, "n1", REPAIRED)
        if restarts:
            cluster.stop("n1")
            cluster.start("n1").leader()
        notes.write(ENOUGH)
        cluster.pass_time(5)
        assert "integrity check" in problem()
        assert first_index(cluster, "n1") == 1
    await_compaction(cluster)
    await_health(lambda: cluster.status("n1"))
