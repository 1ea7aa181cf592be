"""No acknowledged write is lost or duplicated when raftnodes or applications receive signals."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.support.harness import STEADY, Cluster, WorkerError
from tests.support.waiting import TIMEOUT_S, wait_until
from tests.system.cluster.writers import Writers, assert_there_once

SETTINGS = STEADY | {"COMMIT_TIMEOUT_S": 120}


@pytest.mark.smoke
def test_no_write_fails_while_raftnodes_get_signals(shared: Cluster, tmp_path: Path) -> None:
    cluster = shared
    writers = Writers(cluster, tmp_path, cluster.names, "signals-")
    writers.progress()
    for number in (signal.SIGKILL, signal.SIGTERM, signal.SIGSTOP):
        leader = cluster.leader()
        cluster.signal(number, leader)
        cluster.leader(*(name for name in cluster.names if name != leader))
        if number == signal.SIGSTOP:
            cluster.signal(signal.SIGCONT, leader)
        else:
            assert cluster.nodes[leader].wait(TIMEOUT_S) == (0 if number == signal.SIGTERM else -9)
            cluster.start(leader)
        writers.progress()
    cluster.kill()
    cluster.start()
    writers.progress()
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_process_paused_in_a_transaction_does_not_block_other_machines(
    shared: Cluster, tmp_path: Path
) -> None:
    cluster = shared
    name = cluster.followers()[0]
    stuck = cluster.worker(name).begin("stop_in_block", "stuck")
    state = Path(f"/proc/{stuck.process.pid}/status")
    wait_until(lambda: "(stopped)" in state.read_text(), "the worker to stop")
    writers = Writers(cluster, tmp_path, [other for other in cluster.names if other != name])
    writers.progress()
    wait_until(
        lambda: str(stuck.process.pid) in cluster.status(name).get("not_ready_reason", ""),
        "the node to name the worker that holds it up",
    )
    stuck.signal(signal.SIGCONT)
    # After it resumes, the process either commits in time or finds that it has lost the write lock.
    try:
        stuck.result()
    except WorkerError as error:
        assert error.kind == "TransactionConflict"
    acknowledged, failed = writers.finish()
    assert failed == []
    assert_there_once(cluster, acknowledged)


def test_transaction_that_swallows_a_conflict_writes_nothing(
    shared: Cluster, tmp_path: Path
) -> None:
    first, second = shared.followers()
    reader = shared.worker(first)
    winner = shared.worker(second)
    reader.call("create_item", "contended")
    shared.assert_equal()
    before = winner.call("items")
    started = tmp_path / "started"
    go = tmp_path / "go"
    block = shared.worker(first).begin("swallow_everything", str(started), str(go))
    wait_until(started.exists, "the block to begin")
    winner.call("count_up", "contended", 1)
    winner.call("create_item", "winner")
    wait_until(lambda: reader.call("items", "winner"), "the winner to arrive")
    go.touch()
    with pytest.raises(WorkerError) as error:
        block.result()
    assert error.value.kind == "TransactionConflict"
    shared.assert_equal()
    assert winner.call("items") == before | {"contended": 1, "winner": 0}
