"""Deleted data leaves every disk within seven days, but never while something still needs it."""

from __future__ import annotations

import pytest

from raftdjango.formats.archive import Archive
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import Stage
from raftdjango.node.archiving.segments import SegmentWriter
from raftdjango.node.expiry import log
from raftdjango.node.problems import ProblemKind
from raftdjango.utils.files.locations import DirectoryLocation
from tests.raftdjango.node.expiry.sites import (
    CHECK_S,
    SECRET,
    allow_archiving,
    create_file_tables,
    files_with_secret,
    pass_days,
    upload,
    write_and_erase,
)
from tests.support.node.members import change, formed
from tests.support.node.nodes import GROUP, write
from tests.support.node.notes import first_index
from tests.support.waiting import wait_until, wait_while

SNAPSHOT = "Downloaded a snapshot"


def await_erasure(cluster, *names):
    for name in names or cluster.running:
        wait_while(
            lambda name=name: ", ".join(files_with_secret(cluster, name)), f"{name} to erase"
        )


def test_row_and_upload_leave_all_machines_of_a_site_that_never_writes_again(cluster):
    cluster.add_replica("r1", "n2")
    cluster.await_ready("r1")
    create_file_tables(cluster)
    write(cluster, cluster.client("n1"), 7)
    pass_days(cluster)
    write_and_erase(cluster)
    upload(cluster, "photo", 200 * SECRET.encode(), chunks=40)
    cluster.settle()
    assert all(files_with_secret(cluster, name) for name in cluster.running)

    pass_days(cluster, 2.9)
    assert [first_index(cluster, name) for name in cluster.names] == [1, 1, 1]
    pass_days(cluster, 0.1, 3)
    await_erasure(cluster)
    assert not any(SNAPSHOT in cluster.log_of(name) for name in cluster.names)
    assert cluster.log_of("r1").count(SNAPSHOT) <= 1

    for name in cluster.names:
        cluster[name].lose_power()
    cluster.start().leader()
    write(cluster, cluster.client("n1"), 8)
    cluster.assert_equal()
    assert cluster.rows("n3") == [(7, "note 7"), (8, "note 8")]


def test_restarts_do_not_postpone_the_expiry_on_a_single_node():
    with formed(1) as cluster:
        write_and_erase(cluster)
        for _ in range(6):
            pass_days(cluster, 1)
            cluster.stop("n1")
            cluster.start().leader()
        assert files_with_secret(cluster, "n1") == []


def test_copies_in_the_appliers_own_tables_are_pruned(monkeypatch):
    monkeypatch.setattr("raftdjango.node.applier.staging.RETENTION_MS", 1000)
    with formed(1) as cluster:
        change(cluster, "n1", Stage(1, ((SECRET,),)))
        pass_days(cluster, 3, 3)
        await_erasure(cluster)


def test_member_is_waited_for_but_not_forever(cluster, monkeypatch):
    """The clocks jump, so the absent members are really only seconds behind."""
    write(cluster, cluster.client("n1"), 7)
    cluster.kill("n3")
    cluster.leader()
    index = write_and_erase(cluster)
    pass_days(cluster, 3, 3)
    assert all(first_index(cluster, name) < index for name in cluster.running)
    cluster.start("n3")
    for name in ("n1", "n2"):
        await_erasure(cluster, name)
    assert SNAPSHOT not in cluster.log_of("n3")

    monkeypatch.setattr(log, "MEMBER_TIMEOUT_S", CHECK_S)
    cluster.kill("n3")
    cluster.leader()
    write_and_erase(cluster, key=2)
    pass_days(cluster, 3, 3, seconds=5 * CHECK_S)
    await_erasure(cluster)
    cluster.start("n3").await_ready("n3")
    cluster.assert_equal()
    assert SNAPSHOT in cluster.log_of("n3")


def test_member_expires_its_log_although_the_others_do_not(cluster):
    """The others never reach the end of a period, like nodes of release 0.7."""
    follower = cluster.followers()[0]
    write_and_erase(cluster)
    for _ in range(2):
        pass_days(cluster)
        cluster[follower].clock_ahead_s += log.PERIOD_S
        cluster.pass_time(2 * CHECK_S)
    await_erasure(cluster, follower)
    assert sorted(first_index(cluster, name) > 1 for name in cluster.names) == [False, False, True]
    cluster.assert_equal()


def test_entries_are_kept_until_they_are_archived(monkeypatch, tmp_path):
    def fail(self, before_segment):
        raise OSError("The bucket is unreachable.")

    allow_archiving(monkeypatch)
    with formed(3, archive=tmp_path) as cluster:
        wait_until(lambda: list(tmp_path.glob("*/*/bases/*")), "a base backup")
        with monkeypatch.context() as outage:
            outage.setattr(SegmentWriter, "write", fail)
            index = write_and_erase(cluster)
            pass_days(cluster, 3, 3)
            assert all(first_index(cluster, name) < index for name in cluster.names)
        await_erasure(cluster)
    (timeline,) = Archive(DirectoryLocation(tmp_path), GROUP).timelines()
    (span,) = timeline.spans()
    assert span.first < index < span.last


def test_log_is_kept_while_the_database_may_be_wrong():
    with formed(1) as cluster:
        write_and_erase(cluster)
        pass_days(cluster, 3)
        problems = cluster["n1"].group().state.problems
        problems[ProblemKind.SUSPECT] = "Another program has written to the database."
        pass_days(cluster, 3)
        assert first_index(cluster, "n1") == 1
        problems[ProblemKind.SUSPECT] = ""
        await_erasure(cluster)


@pytest.mark.parametrize("fault", ["clock was ahead", "schedule is corrupt"])
def test_expiry_resumes_after_a_fault(fault):
    with formed(1) as cluster:
        if fault == "clock was ahead":
            pass_days(cluster, 1000, -1000)
        else:
            (cluster.settings("n1").group_dir(GROUP) / layout.EXPIRY).write_text("[")
        write_and_erase(cluster)
        pass_days(cluster, 3, 3)
        await_erasure(cluster)
