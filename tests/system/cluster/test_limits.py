"""A cluster copes with entries of the largest size, and with files that cannot grow."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from raftcore.storage.segment_folder import FIRST_SEGMENT_BYTES
from raftcore.storage.wal import SEGMENT_BYTES
from tests.support.harness import Cluster
from tests.support.waiting import TIMEOUT_S, wait_until

MIB = 1024 * 1024


@pytest.mark.slow
def test_largest_entry_causes_no_failed_write_or_election(
    bare_cluster: Cluster, tmp_path: Path
) -> None:
    """Other writes succeed and no election occurs while a 60 MiB entry is replicated."""
    cluster = bare_cluster
    # Later writes and the node's applier have to wait for the large entry. Use long timeouts,
    # because this test does not measure that delay.
    cluster.settings.update(COMMIT_TIMEOUT_S=60)
    cluster.start()
    leader = cluster.leader()
    follower, other = cluster.followers()
    large = cluster.worker(follower)
    large.call("migrate")
    cluster.await_level(follower)
    stop = tmp_path / "stop"
    small = [cluster.worker(name).begin("write_until", str(stop), name) for name in (leader, other)]
    before = cluster.await_status(leader)
    large.call("large_block", "large", 60, MIB, timeout_s=2 * TIMEOUT_S)
    stop.touch()
    written = [worker.result() for worker in small]
    after = cluster.await_status(leader)
    assert (after["term"], after["leader"]) == (before["term"], leader)
    assert [result["failed"] for result in written] == [[], []]
    assert all(result["acknowledged"] for result in written)
    cluster.assert_equal()
    # The log may already have been compacted.
    assert after["log_bytes"] - before["log_bytes"] < 64 * MIB
    assert after["log_disk_bytes"] > after["log_bytes"]
    cluster.assert_quiet_logs()


def test_staged_chunks_survive_a_crash_of_all_nodes(bare_cluster: Cluster, tmp_path: Path) -> None:
    def notes_and_staged() -> tuple[int, int]:
        cluster.assert_equal()
        with closing(sqlite3.connect(cluster.database("n2"))) as raw:
            return raw.execute(
                "SELECT count(*), (SELECT count(*) FROM raftdjango_staged) FROM project_note"
            ).fetchone()

    cluster = bare_cluster
    pause = tmp_path / "pause"
    cluster.start_and_migrate()
    large = cluster.worker("n1")
    large.begin("write_in_chunks", "large", 60, 100_000, str(pause))
    wait_until(pause.exists, "two chunks")
    cluster.worker("n1").call("hooks")  # Other writes succeed while the insert is paused.
    assert notes_and_staged() == (0, 42)
    cluster.kill("n1", "n2", "n3")
    cluster.start()
    cluster.leader()
    pause.unlink()
    large.result()
    assert notes_and_staged()[0] == 60


def test_node_that_runs_out_of_space_loses_no_data(bare_cluster: Cluster) -> None:
    """A node reports an error if a file cannot grow.

    The test covers the node's startup, its database and its log. It uses a file size limit, so it
    has to restart the node to lift the limit.
    """
    cluster = bare_cluster
    cluster.start("n1", "n2")
    cluster.start("n3", file_bytes_max=FIRST_SEGMENT_BYTES - 1)
    assert cluster.nodes["n3"].wait(TIMEOUT_S) == 1
    assert "n3/raft/default/log is unusable because opening it failed" in cluster.log_of("n3")

    cluster.start("n3", file_bytes_max=SEGMENT_BYTES)
    cluster.leader()
    writer = cluster.worker("n1")
    writer.call("migrate")
    numbers = count()

    def stopped_applying() -> str:
        writer.call("large_block", f"large-{next(numbers)}", 4, MIB)
        status = cluster.status("n3")
        reason = str(status["not_ready_reason"]) if status else ""
        # On a busy machine, the node may report other reasons first.
        return reason if reason.startswith("The node has stopped applying") else ""

    reason = wait_until(stopped_applying, "the node to go out of service")
    assert "stopped applying entries. The database failed" in reason

    writer.call("large_block", "too large for a segment", 17, MIB)
    assert cluster.nodes["n3"].wait(TIMEOUT_S) == 1
    assert "n3/raft/default/log is unusable because writing failed" in cluster.log_of("n3")
    writer.call("create_item", "after")

    cluster.start("n3")
    cluster.leader()
    cluster.assert_equal()
    assert cluster.worker("n3").call("items") == {"after": 0}
    cluster.assert_quiet_logs()
