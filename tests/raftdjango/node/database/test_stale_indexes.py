"""Indexes computed by different software are rebuilt while the nodes stay in service.

An upgrade is simulated by an SQL function whose result changes.
"""

from __future__ import annotations

import asyncio
import shutil
import sqlite3
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

import pytest
from django.db import OperationalError

from raftcore.storage.wal import WriteAheadLog
from raftdjango.exceptions import ReplicationError
from raftdjango.formats.data_dir.corruption_report import is_corruption_reported, report_corruption
from raftdjango.formats.entries import Compare
from raftdjango.node.applier import database, open_database
from raftdjango.node.database import integrity_check, stale_indexes
from raftdjango.node.members.majority import MemberComparer
from raftdjango.node.problems import ProblemKind
from raftdjango.node.raft.catching_up import catch_up
from raftdjango.ops.backups.backup import back_up
from raftdjango.ops.repair.recover import apply_whole_log
from tests.support.advice import await_health, await_problem, carries_out
from tests.support.harness import disk_faults
from tests.support.node.members import change, join
from tests.support.node.nodes import GROUP, run_sql
from tests.support.node.notes import await_reason
from tests.support.simulated_nodes.clockwork import PROCESS, Event
from tests.support.simulated_nodes.cluster import running_on
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

OLD, NEW = str.upper, str.lower
NAMES = "SELECT name FROM place ORDER BY id"
WRITES_DETECT_STALE_INDEXES = sqlite3.sqlite_version_info < (3, 53)
"""Newer versions find and delete a row's stale index entry without reporting an error."""


@dataclass
class Software:
    """The implementation of `hex()` on each machine."""

    cluster: object
    functions: dict

    def upgrade(self, name, function=NEW):
        self.cluster.stop(name)
        self.functions[name] = function
        self.cluster.start(name).await_ready(name)

    def findings(self, name, path=None):
        """Return what stock SQLite finds in a database, given the software of a machine."""
        with closing(sqlite3.connect(path or self.cluster.database(name))) as connection:
            connection.create_function("hex", 1, self.functions[name], deterministic=True)
            return [row for (row,) in connection.execute("PRAGMA integrity_check") if row != "ok"]


@pytest.fixture
def software(cluster, monkeypatch):
    functions = dict.fromkeys(["n1", "n2", "n3", "n4"], OLD)
    register = database.register_functions

    def register_with_hex(connection):
        register(connection)
        if PROCESS.get() is not None:
            name = running_on()
            connection.create_function("hex", 1, lambda x: functions[name](x), deterministic=True)

    monkeypatch.setattr(database, "register_functions", register_with_hex)
    monkeypatch.setattr(
        stale_indexes, "software_versions", lambda: {"SQLite": functions[running_on()].__name__}
    )
    cluster.kill()
    cluster.start().leader()
    run_sql(
        cluster.client("n1"),
        "CREATE TABLE place (id INTEGER PRIMARY KEY, name TEXT)",
        "CREATE UNIQUE INDEX by_code ON place (hex(name))",
        "INSERT INTO place VALUES (1, 'Aachen'), (2, 'Bergen')",
    )
    cluster.settle()
    return Software(cluster, functions)


def compare(cluster):
    before = max(cluster.status(name)["applied_index"] for name in cluster.running)
    change(cluster, "n1", Compare())
    for name in cluster.running:
        wait_until(lambda name=name: (cluster.status(name)["compared_index"] or 0) > before, name)


def delete_row_with_stale_entry(cluster, name):
    run_sql(cluster.client(name), "DELETE FROM place WHERE id = 1")
    if not WRITES_DETECT_STALE_INDEXES:
        compare(cluster)


def await_all_healthy(cluster):
    await_health(*(partial(cluster.status, name) for name in cluster.running))


def assert_none_has_left_service(cluster):
    for name in cluster.running:
        assert "download a snapshot" not in cluster.log_of(name)
        assert cluster.status(name)["ready"]


def test_rolling_upgrade_rebuilds_indexes_and_keeps_nodes_in_service(cluster, software):
    for name in cluster.names:
        software.upgrade(name)
        assert software.findings(name) == []
        run_sql(cluster.client(name), "UPDATE place SET name = name || 'x'")
        compare(cluster)
    assert cluster.rows("n1", NAMES) == [("Aachenxxx",), ("Bergenxxx",)]
    assert_none_has_left_service(cluster)


def test_a_restart_with_the_same_software_rebuilds_nothing(cluster, software):
    software.upgrade("n2")
    software.upgrade("n2")
    assert cluster.log_of("n2").count("Rebuilt these indexes: by_code") == 1


@carries_out(ProblemKind.REBUILDING_INDEXES)
def test_a_node_is_not_ready_until_its_indexes_are_rebuilt(cluster, software):
    may_finish = Event()
    cluster.stop("n2")
    software.functions["n2"] = lambda text: may_finish.wait() and NEW(text)
    cluster.start("n2")
    assert "Wait for" in await_problem(
        ProblemKind.REBUILDING_INDEXES, partial(cluster.status, "n1")
    )
    assert not cluster.status("n2")["may_serve_reads"]
    may_finish.set()
    await_all_healthy(cluster)


def test_a_node_without_a_leader_serves_no_reads_from_stale_indexes(cluster, software):
    may_finish = Event()
    cluster.kill()
    software.functions["n2"] = lambda text: may_finish.wait() and NEW(text)
    cluster.start("n2")
    await_reason(cluster, "n2", "rebuilding indexes")
    assert not cluster.status("n2")["may_serve_reads"]
    may_finish.set()
    wait_until(lambda: cluster.status("n2")["may_serve_reads"], "the end of the rebuild")


@pytest.mark.parametrize("is_new", [True, False], ids=["joining", "healing"])
def test_a_snapshot_of_other_software_is_rebuilt(cluster, software, is_new):
    name = "n4" if is_new else "n3"
    if is_new:
        software.functions[name] = NEW
        join(cluster, name)
    else:
        software.upgrade(name)
        cluster.lose_database(name)
        wait_until(lambda: "healed itself from a snapshot" in cluster.log_of(name), "the snapshot")
        cluster.await_ready(name)
    assert software.findings(name) == []


@pytest.mark.parametrize("found_by", ["comparison", "application", "write"])
def test_indexes_are_rebuilt_if_function_results_change_at_run_time(cluster, software, found_by):
    software.functions.update(dict.fromkeys(cluster.names, NEW))
    assert software.findings("n1")
    if found_by == "comparison":
        compare(cluster)
    elif found_by == "write":
        delete_row_with_stale_entry(cluster, "n1")
    else:
        for name in cluster.names:
            report_corruption(cluster.settings(name).group_dir(GROUP))
    wait_until(lambda: not any(map(software.findings, cluster.names)), "the rebuilds")
    for name in cluster.names:
        wait_until(lambda name=name: cluster.status(name)["compared_index"], "a comparison")
    assert_none_has_left_service(cluster)


def test_a_replica_rebuilds_its_indexes_without_a_new_snapshot(cluster, software):
    software.functions["r1"] = NEW
    cluster.add_replica("r1", "n1")
    cluster.await_ready("r1")
    assert software.findings("r1") == []
    software.functions["r1"] = OLD
    delete_row_with_stale_entry(cluster, "r1")
    wait_until(lambda: cluster.status("r1")["compared_index"], "a comparison")
    assert not cluster.status("r1")["suspect"]
    assert software.findings("r1") == []
    assert cluster.rows("r1", NAMES) == [("Bergen",)]
    # The replica avoids the leader, so its source depends on the election.
    assert sum(cluster.log_of(name).count("Created a snapshot") for name in ("n1", "n2", "n3")) == 1


def test_a_backup_gets_rebuilt_indexes(cluster, software, tmp_path):
    software.functions["n1"] = NEW
    target = tmp_path / "backup.sqlite3"
    run_command(cluster["n1"], back_up, cluster.database("n1"), target, lambda done, total: None)
    assert software.findings("n1", target) == []


def catch_up_with_log(group_dir, path):
    with closing(WriteAheadLog.open(group_dir / "log")) as log:
        catch_up(path, log, log.last_index)


@pytest.mark.parametrize("apply", [catch_up_with_log, apply_whole_log], ids=["snapshot", "recover"])
def test_the_log_is_applied_to_a_file_of_other_software(cluster, software, tmp_path, apply):
    cluster.stop("n2")
    old_file = shutil.copy(cluster.database("n2"), tmp_path / "old.sqlite3")
    cluster.start("n2").await_ready("n2")
    for name in cluster.names:
        software.upgrade(name)
    # With the stale index, this statement would find no row and report no error.
    run_sql(cluster.client("n2"), "UPDATE place SET name = 'Bern' WHERE hex(name) = 'bergen'")
    cluster.stop("n2")
    run_command(cluster["n2"], apply, cluster.settings("n2").group_dir(GROUP), old_file)
    with closing(sqlite3.connect(old_file)) as connection:
        assert connection.execute(NAMES).fetchall() == [("Aachen",), ("Bern",)]
    assert software.findings("n2", old_file) == []


@carries_out(ProblemKind.STALE_INDEX)
def test_a_unique_index_that_cannot_be_rebuilt_is_a_warning(cluster, software):
    for name in cluster.names:
        software.upgrade(name, len)
    advice = await_problem(ProblemKind.STALE_INDEX, partial(cluster.status, "n1"))
    assert "by_code (UNIQUE constraint failed" in advice
    compare(cluster)
    assert_none_has_left_service(cluster)
    client = cluster.client("n1")
    if WRITES_DETECT_STALE_INDEXES:
        with pytest.raises((AssertionError, OperationalError), match="malformed"):
            run_sql(client, "DELETE FROM place WHERE id = 2")
        # The write may fail while the nodes are still checking their files and rejecting it.
        for name in cluster.names:
            cluster.await_ready(name)
    await_problem(ProblemKind.STALE_INDEX, partial(cluster.status, "n1"))
    assert "Drop the index or constraint in a migration, correct the rows" in advice
    run_sql(
        client,
        "DROP INDEX by_code",
        "UPDATE place SET name = 'Bern' WHERE id = 2",
        "CREATE UNIQUE INDEX by_code ON place (hex(name))",
    )
    await_all_healthy(cluster)


def test_a_corrupt_row_under_a_computed_index_takes_its_node_out(cluster, software):
    cluster.stop("n2")
    path = cluster.database("n2")
    disk_faults.flip_bit(path, path.read_bytes().index(b"Bergen"))
    report_corruption(cluster.settings("n2").group_dir(GROUP))
    cluster.start("n2")
    assert "in place" in await_reason(cluster, "n2", "diverged from the other nodes")


def test_a_corrupt_row_is_not_forgotten_once_its_index_is_rebuilt(cluster, software):
    cluster.kill("n1", "n3")
    cluster.stop("n2")
    path = cluster.database("n2")
    disk_faults.flip_bit(path, path.read_bytes().index(b"Bergen"))
    report_corruption(cluster.settings("n2").group_dir(GROUP))
    cluster.start("n2", wait=False)
    wait_until(lambda: "Rebuilt these indexes: by_code" in cluster.log_of("n2"), "the rebuild")
    cluster.stop("n2")
    # With only two members up, no majority can tell which of them is wrong.
    cluster.start("n1", "n2", wait=False)
    assert "in place" in await_reason(cluster, "n2", "diverged from the other nodes")
    cluster.await_ready("n1")


def spoil_plain_index(cluster, names):
    """Give these nodes the same mismatch in an index that is not computed."""
    run_sql(cluster.client("n1"), "CREATE INDEX by_name ON place (name)")
    cluster.settle()
    for name in names:
        cluster.stop(name)
        path = cluster.database(name)
        with closing(open_database(path)) as connection:
            query = "SELECT rootpage FROM sqlite_master WHERE name = 'by_name'"
            start = (connection.execute(query).fetchone()[0] - 1) * disk_faults.PAGE_BYTES
        disk_faults.flip_bit(path, path.read_bytes().index(b"Bergen", start))
        cluster.start(name).await_ready(name)
    cluster.settle()


@pytest.mark.parametrize("names", [["n1", "n2"], ["n1", "n2", "n3"]], ids=["most", "all"])
@pytest.mark.parametrize("is_reported", [False, True], ids=["comparison", "application"])
def test_a_mismatch_that_a_majority_shares_is_repaired_in_place(
    cluster, software, names, is_reported
):
    spoil_plain_index(cluster, names)
    directories = [cluster.settings(name).group_dir(GROUP) for name in names]
    if is_reported:
        for directory in directories:
            report_corruption(directory)
    else:
        change(cluster, "n1", Compare())
    wait_until(lambda: not any(map(software.findings, names)), "the rebuilds")
    wait_until(lambda: not any(map(is_corruption_reported, directories)), "the second check")
    assert_none_has_left_service(cluster)


@pytest.mark.parametrize("running", [["n1", "n2"], ["n1", "n2", "n3"]], ids=["most", "all"])
def test_write_succeeds_after_repair_of_mismatch_shared_by_all_members(
    cluster, software, running, monkeypatch
):
    monkeypatch.setattr(integrity_check, "corruption_clause", lambda finding: "any wording")
    spoil_plain_index(cluster, cluster.names)
    if "n3" not in running:
        cluster.stop("n3")
    with suppress(ReplicationError):  # The node reopens the database before it can answer.
        run_sql(cluster.client("n1"), "DELETE FROM place WHERE id = 2")
    for name in running:
        wait_until(lambda name=name: cluster.rows(name, NAMES) == [("Aachen",)], name)
        cluster.await_ready(name)
        assert software.findings(name) == []
    compare(cluster)


def test_node_heals_if_write_finds_mismatch_only_there(cluster, software):
    spoil_plain_index(cluster, ["n2"])
    run_sql(cluster.client("n1"), "DELETE FROM place WHERE id = 2")
    wait_until(lambda: "healed itself from a snapshot" in cluster.log_of("n2"), "n2 to heal")


def test_a_mismatch_of_one_node_is_corruption(cluster, software):
    spoil_plain_index(cluster, ["n2"])
    report_corruption(cluster.settings("n2").group_dir(GROUP))
    wait_until(lambda: "healed itself from a snapshot" in cluster.log_of("n2"), "n2 to heal")
    assert software.findings("n2") == []


def test_a_late_result_does_not_bring_back_a_warning_that_has_ended(cluster, monkeypatch):
    waiting = []
    released = []

    async def is_shared_later(
        comparer, index, damage, is_shared=MemberComparer._is_corruption_shared
    ):
        result = await is_shared(comparer, index, damage)
        waiting.append(comparer)
        while not released:
            await asyncio.sleep(0.1)
        waiting.remove(comparer)
        return result

    monkeypatch.setattr(MemberComparer, "_is_corruption_shared", is_shared_later)
    with monkeypatch.context() as patch:
        patch.setattr(integrity_check, "find_corruption", lambda *_, **__: "Page 7: never used")
        change(cluster, "n1", Compare())
        wait_until(lambda: len(waiting) == 3, "all members to find the corruption shared")
    compare(cluster)
    released.append(True)
    wait_until(lambda: not waiting, "the results of the first comparison")
    await_all_healthy(cluster)


@carries_out(ProblemKind.SHARED_DAMAGE)
def test_corruption_shared_by_all_members_is_a_warning(cluster, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(integrity_check, "find_corruption", lambda *_, **__: "Page 7: never used")
        change(cluster, "n1", Compare())
        advice = await_problem(ProblemKind.SHARED_DAMAGE, partial(cluster.status, "n1"))
        run_sql(cluster.client("n2"), "CREATE TABLE more (id INTEGER PRIMARY KEY)")
        assert_none_has_left_service(cluster)
    # The index mismatch is now gone, as it would be after a restore had replaced all pages.
    assert "Restore a backup" in advice
    assert "manage.py raftctl verify" in advice
    compare(cluster)
    await_all_healthy(cluster)
