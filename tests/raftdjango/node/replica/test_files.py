"""A replica never serves another cluster's database, whatever happens to its files."""

from __future__ import annotations

import errno
import re
import shutil
import sqlite3
from contextlib import closing
from unittest import mock

import pytest

from raftdjango.exceptions import ClusterUnavailable
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.data_dir.database_marker import record_database
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.node.archiving.applied import FeedGap
from raftdjango.node.errors import StartupError
from raftdjango.node.link.signing import PeerIdentity
from raftdjango.node.replica import follower
from raftdjango.node.replica.applied import LogEntries
from raftdjango.node.replica.source import SOURCE, Source
from raftdjango.ops.repair.recover import start_new_cluster
from tests.support.harness import disk_faults
from tests.support.node.members import await_log
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, make_table, write
from tests.support.node.replicas import add_chain, copies
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

FIRST = [(1, "note 1")]


@pytest.fixture
def cluster():
    """The member `n1` and its replica `r1`, with one note."""
    with Cluster(1) as cluster:
        cluster.version = make_table(cluster.form().client("n1"))
        write(cluster, cluster.client("n1"), 1)
        add_chain(cluster, "n1", "r1")
        yield cluster
        cluster.assert_equal()
        assert not any("Traceback" in cluster.log_of(name) for name in cluster.running)


def await_reason(cluster, text: str) -> dict:
    def found() -> dict | None:
        status = cluster.status("r1")
        return status if text in status.get("not_ready_reason", "") else None

    return wait_until(found, f"r1 to say {text!r}")


def await_copy(cluster, reason: str) -> None:
    pattern = rf"Group default: Downloading a snapshot from \S+ {re.escape(reason)}"
    wait_until(lambda: re.search(pattern, cluster.log_of("r1")), f"r1 to copy: {reason}")
    cluster.assert_equal()


def kept_keys(cluster) -> list[int]:
    """Return the keys of the notes in the database that r1 has set aside."""
    (kept,) = cluster["r1"].directory.glob(f"{cluster.database('r1').name}.former-?")
    with closing(sqlite3.connect(kept)) as shell:
        return [key for (key,) in shell.execute("SELECT id FROM note ORDER BY id")]


def swap_disk(cluster, image) -> None:
    """Restart n1 with the files in `image`, and move its current files to `image`."""
    cluster.kill("n1")
    directory = cluster["n1"].directory
    aside = image.with_name("aside")
    shutil.copytree(directory, aside)
    cluster.lose_disk("n1")
    shutil.copytree(image, directory, dirs_exist_ok=True)
    shutil.rmtree(image)
    aside.rename(image)
    cluster.start("n1")


def test_members_and_replicas_cannot_use_each_others_files(cluster):
    def rejection(machine) -> str:
        with pytest.raises(StartupError) as rejected:
            cluster.start(machine.name)
        return str(rejected.value)

    def replica(name: str, **settings):
        return cluster.add_replica(name, follow="n1", start=False, **settings)

    assert "cannot use the name 'r2'" in rejection(replica("r2", nodes={"r2": "http://r2"}))
    assert "the DATA_DIR of a member" in rejection(replica("r3", data_dir=cluster.data_dir("n1")))
    replica("r4").database.symlink_to(cluster.database("n1"))
    assert "is in use by n1" in rejection(cluster["r4"])
    cluster.stop("n1")
    assert "it may belong to a member" in rejection(cluster["r4"])
    cluster.start("n1")
    assert not cluster.data_dir("r4").exists()
    cluster.stop("r1")
    member = cluster.add("n2", data_dir=cluster.data_dir("r1"))
    assert "the DATA_DIR of a replica" in rejection(member)


def test_consistent_read_waits_for_the_first_snapshot(cluster):
    cluster.network.isolate(cluster.add_replica("r2", follow="r1", start=False).name)
    reading = cluster.begin(cluster.start("r2").client("r2").refresh, timeout_s=NODE_TIMEOUT_S)
    cluster.pass_time(1)
    assert not (reading.done() or cluster.status("r2")["may_serve_reads"])
    cluster.network.heal()
    reading.result()
    assert cluster.rows("r2") == FIRST


def test_lost_or_corrupt_database_is_downloaded_again(cluster):
    cluster.database("r1").unlink()
    await_copy(cluster, "The database file was deleted or replaced")
    cluster.kill("r1")
    disk_faults.checkpoint(cluster.database("r1"))
    disk_faults.overwrite_page(cluster.database("r1"), 1)
    cluster.start("r1")
    await_copy(cluster, "The database is corrupt")


def test_different_apply_result_triggers_resync(cluster):
    cluster.stop("r1")
    with closing(sqlite3.connect(cluster.database("r1"))) as shell, shell:
        shell.execute("INSERT INTO note VALUES (2, 'by hand')")
    cluster.start("r1").settle()
    index = write(cluster, cluster.client("n1"), 2).log_index
    await_copy(cluster, f"Entry {index} produced a different result")


def test_replica_with_older_format_version_stops_until_upgraded(cluster, monkeypatch):
    cluster.kill("r1")
    write(cluster, cluster.client("n1"), 2)
    monkeypatch.setattr(follower, "FORMAT_VERSION", FORMAT_VERSION - 1)
    cluster.start("r1")
    assert not await_reason(cluster, "Upgrade this node")["may_serve_reads"]
    with pytest.raises(ClusterUnavailable, match="Upgrade this node"):
        write(cluster, cluster.client("r1"), 3)
    assert cluster.rows("r1") == FIRST
    cluster.kill("r1")
    monkeypatch.setattr(follower, "FORMAT_VERSION", FORMAT_VERSION)
    cluster.start("r1").settle()
    assert copies(cluster) == [1]


def test_replica_serves_reads_without_source_and_ignores_another_cluster(cluster, tmp_path):
    cluster.kill("n1")
    wait_until(lambda: cluster.status("r1")["read_only"], "r1 to notice the outage")
    status = cluster.status("r1")
    assert (status["ready"], status["may_serve_reads"]) == (False, True)
    with pytest.raises(ClusterUnavailable, match=r"^Nothing was written.*no source"):
        write(cluster, cluster.client("r1"), 2)
    (image := tmp_path / "image").mkdir()
    swap_disk(cluster, image)
    await_reason(
        cluster, f"The source belongs to cluster {cluster.await_ready('n1')['cluster_id']}"
    )
    assert cluster.rows("r1") == FIRST
    swap_disk(cluster, image)


@pytest.mark.parametrize("writes", [0, 30], ids=["behind the replica", "past the replica"])
def test_replica_resyncs_after_cluster_was_rolled_back(cluster, tmp_path, writes):
    """The member's whole disk is restored from an earlier image."""
    cluster.stop("n1")
    image = shutil.copytree(cluster["n1"].directory, tmp_path / "image")
    member = cluster.client("n1")
    undone = range(10, 20)
    instead = range(100, 100 + writes)
    cluster.start("n1")
    for key in undone:
        write(cluster, member, key)
    cluster.settle()
    cluster.kill("r1")
    swap_disk(cluster, image)
    member = cluster.client("n1")
    for key in instead:
        write(cluster, member, key)
    cluster.start("r1")
    await_copy(cluster, "The cluster has reverted")
    assert [key for key, _ in cluster.rows("r1")] == [1, *instead]
    assert kept_keys(cluster) == [1, *undone]


@pytest.mark.parametrize("elects", [False, True], ids=["last", "before an election"])
@pytest.mark.parametrize("restarts", [True, False], ids=["restarted", "cut off"])
def test_another_write_at_the_same_index_term_and_time_is_noticed(
    cluster, tmp_path, restarts, elects
):
    """Cluster time pauses while no member runs, so the same timestamps can recur."""

    def write_at(time_ms: int, key: int) -> list:
        while (left_ms := time_ms - cluster.client("n1").cluster_time_ms()) > 0:
            cluster.pass_time(max(left_ms / 2000, 0.0001))
        write(cluster, cluster.client("n1"), key)
        if elects:  # The entry of a new leader has no proposal id.
            cluster.stop("n1")
            cluster.start("n1").await_ready("n1")
        return cluster.rows("n1", "SELECT * FROM raftdjango_state")

    # Keep thread scheduling from delaying a write into the next millisecond.
    cluster.loop.wakes_s = 1e-6
    cluster.stop("n1")
    image = shutil.copytree(cluster["n1"].directory, tmp_path / "image")
    cluster.start("n1").settle()
    time_ms = cluster.client("n1").cluster_time_ms() + 1000
    state = write_at(time_ms, 2)
    cluster.settle()
    cluster.network.isolate("r1")
    if restarts:
        cluster.kill("r1")
    swap_disk(cluster, image)
    cluster.await_ready("n1")
    assert write_at(time_ms, 3) == state
    cluster.network.heal()
    cluster.start("r1")
    await_copy(cluster, "The cluster has reverted")
    assert kept_keys(cluster) == [1, 2]


def test_replica_switches_permanently_to_recovered_cluster(cluster, tmp_path):
    cluster.stop("n1")
    old = shutil.copytree(cluster["n1"].directory, tmp_path / "old")
    start_new_cluster(cluster.settings("n1"), GROUP, cluster.database("n1"))
    write(cluster, cluster.start("n1").client("n1"), 2)
    await_copy(cluster, "The cluster was recovered")
    assert kept_keys(cluster) == [1]

    swap_disk(cluster, old)
    await_reason(cluster, "already switched from that cluster")
    # A replica that has only known the recovered cluster does not follow the old cluster either.
    cluster.kill("r1")
    (cluster.settings("r1").group_dir(GROUP) / "former-clusters").unlink()
    cluster.start("r1")
    await_reason(cluster, "which was not recovered from this replica's")
    assert cluster.rows("r1") == [*FIRST, (2, "note 2")]
    swap_disk(cluster, old)


def test_clone_with_another_sites_settings_calls_no_remembered_member(cluster):
    """The other site has the same secret and the same names."""
    nodes = {"n1": "http://s1"}
    cluster.add("s1", node_id="n1", nodes=nodes)
    copy = cluster.add_replica("s2", follow="s1", start=False, node_id="r1", nodes=nodes)
    cluster.stop("r1")
    shutil.copytree(cluster["r1"].directory, copy.directory, dirs_exist_ok=True)
    # A real clone would have the same paths as the original.
    record_database(copy.settings.group_dir(GROUP), copy.database)
    cluster.start("r1", "s1", "s2").pass_time(10)
    write(cluster, cluster.client("n1"), 2)
    with pytest.raises(ClusterUnavailable, match=r"s1 as a source\. The source belongs to"):
        write(cluster, cluster.client("s2"), 3)
    assert cluster.rows("s2") == FIRST
    assert cluster.status("n1")["replicas"]["count"] == 1
    cluster.kill("s1", "s2")


def test_replica_finds_member_listed_only_in_its_database(cluster):
    cluster.add("n2", joins=True)
    cluster.add("n3", joins=True)
    cluster.start("n2", "n3")
    wait_until(lambda: sum(row["voter"] for row in cluster.status("n1")["members"]) == 3, "votes")
    cluster.settle()
    cluster.kill("n1", "r1")
    cluster.start("r1").await_ready("r1")


def test_replica_heals_after_application_reports_corruption(cluster):
    disk_faults.overwrite_root(cluster.database("r1"), "note")
    report_corruption(cluster.settings("r1").group_dir(GROUP))
    await_log(cluster, "r1", "The corrupt database was moved")
    cluster.settle()
    assert cluster.rows("r1") == FIRST


def test_replica_resumes_after_a_full_disk_without_a_snapshot(cluster):
    fail = mock.Mock(side_effect=OSError(errno.ENOSPC, "No space left on device"))
    with mock.patch.object(cluster["r1"], "before_applying", fail):
        write(cluster, cluster.client("n1"), 2)
        await_reason(cluster, "is full")
    write(cluster, cluster.client("n1"), 3)
    cluster.assert_equal()
    assert copies(cluster) == [1]


@pytest.mark.parametrize("pattern", ["copy.*.part", "copy.taken"], ids=["download", "install"])
def test_replica_serves_no_reads_until_it_can_store_its_snapshot(cluster, pattern):
    def fail(path):
        if path.match(pattern):
            raise OSError(errno.EIO, "Input/output error")

    with mock.patch.object(cluster["r1"], "before_io", fail):
        cluster.lose_database("r1")
        await_log(cluster, "r1", "cannot write to its database")
        assert not cluster.status("r1")["may_serve_reads"]
        write(cluster, cluster.client("n1"), 2)
    cluster.assert_equal()


def test_replica_leaves_a_source_that_cannot_read_the_next_entry(cluster):
    with mock.patch.object(LogEntries, "read", side_effect=FeedGap("The log is corrupt.")):
        write(cluster, cluster.client("n1"), 2)
        await_reason(cluster, "no longer has the entries")
    cluster.assert_equal()


def test_replica_ignores_source_that_joins_another_cluster_after_the_handshake(cluster, tmp_path):
    image = tmp_path / "image"
    image.mkdir()
    with mock.patch.object(Source, "identity", PeerIdentity(SOURCE, cluster=b"")):
        swap_disk(cluster, image)
        other_id = cluster.await_ready("n1")["cluster_id"]
        wait_until(lambda: cluster.status("r1")["read_only"], "r1 to notice the outage")
        await_reason(cluster, f"The source belongs to cluster {other_id}")
        cluster.pass_time(10)
    assert cluster.rows("r1") == FIRST
    assert copies(cluster) == [1]
    swap_disk(cluster, image)


def test_replica_that_has_left_its_cluster_checks_its_source_after_the_handshake(cluster, tmp_path):
    image = tmp_path / "image"
    image.mkdir()
    cluster.stop("n1")
    start_new_cluster(cluster.settings("n1"), GROUP, cluster.database("n1"))
    with mock.patch.object(follower.Follower, "_download", side_effect=OSError("No space.")):
        cluster.start("n1")
        await_log(cluster, "r1", "No space.")
        cluster.kill("r1")
    with mock.patch.object(Source, "identity", PeerIdentity(SOURCE, cluster=b"")):
        swap_disk(cluster, image)
        other_id = cluster.await_ready("n1")["cluster_id"]
        cluster.start("r1")
        cluster.pass_time(30)
    assert cluster.rows("r1") == FIRST
    assert f"The source belongs to cluster {other_id}" in cluster.log_of("r1")
    swap_disk(cluster, image)
