"""All nodes reject an entry that none of them can apply, and the cluster keeps working."""

from __future__ import annotations

import errno

import pytest

from raftdjango.exceptions import CommitUncertain
from raftdjango.formats.entries import ApplyResultKind
from raftdjango.formats.wire.peer_pb2 import StuckEntry
from raftdjango.node.applier import ApplyGate
from raftdjango.node.link.calls import RejectEntry
from raftdjango.node.raft.stuck import record
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import collect_notes
from raftdjango.ops.repair.reject import format_stuck_entry
from raftdjango.ops.repair.resync import resync
from tests.raftdjango.node.raft.stuck.entries import (
    ENDLESS,
    begin_statement,
    failing,
    raftctl_reject,
    stuck_entry,
)
from tests.support.node.members import ask, await_log
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, write
from tests.support.simulated_nodes.clockwork import Event
from tests.support.simulated_nodes.cluster import running_on
from tests.support.simulated_nodes.commands import run_command
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

__all__ = ["failing"]

INSERT = "INSERT INTO \"note\" VALUES ({}, REVERSE('stuck'))"


@pytest.fixture
def cluster(failing, cluster):
    return cluster


def test_writes_that_fail_on_all_nodes_are_errors_for_their_callers(cluster, failing):
    failing.update(cluster.names)
    calls = [begin_statement(cluster, f"n{key}", INSERT.format(key)) for key in (1, 2)]
    write(cluster, cluster.client("n3"), 3)
    for call in calls:
        assert "Nothing was written because no node could apply this" in call.result().message
    failing.clear()
    cluster.assert_equal()
    assert cluster.rows("n3") == [(3, "note 3")]
    assert begin_statement(cluster, "n1", INSERT.format(1)).result().kind is ApplyResultKind.APPLIED
    cluster.assert_equal()
    assert cluster.rows("n3") == [(1, "kcuts"), (3, "note 3")]


def test_an_operator_rejects_an_endless_entry(cluster):
    write(cluster, cluster.client("n2"), 1)
    with pytest.raises(OperationAborted, match="not stuck on any entry"):
        raftctl_reject(cluster, "n1")

    endless = begin_statement(cluster, "n1", ENDLESS)
    cluster.pass_time(0.5)
    behind = cluster.begin(write, cluster, cluster.client("n2"), 2, timeout_s=90)
    entry = stuck_entry(cluster, "n3", n1="applying", n2="applying")
    index = entry["index"]
    shown = {note.code: note.text for note in collect_notes(cluster.status("n3"), "default")}
    assert f"n3 has been applying entry {index} for" in shown["long_entry"]
    wait_until(
        lambda: f"No member has applied entry {index} yet" in f"{cluster.status('n3')['health']}",
        "the status to name the entry",
    )
    shown = format_stuck_entry(entry, ())
    assert f"Entry {index} (tables: note):\n  n1 is still applying the entry" in shown
    with pytest.raises(OperationAborted, match=f"stuck on entry {index}, not on entry {index + 1}"):
        raftctl_reject(cluster, "n3", index + 1)
    raftctl_reject(cluster, "n3", index)
    behind.result()
    assert "an operator rejected it" in endless.result().message

    cluster.assert_equal()
    cluster.kill("n1")
    cluster.lose_database("n1")  # The node reaches the entry again when it replays the log.
    cluster.start("n1").assert_equal()
    assert cluster.rows("n1") == [(1, "note 1"), (2, "note 2")]


def test_an_entry_that_a_member_has_applied_is_not_rejected(cluster, failing):
    failing.update({"n1", "n2"})
    assert begin_statement(cluster, "n3", INSERT.format(1)).result().kind is ApplyResultKind.APPLIED
    stuck_entry(cluster, "n1", n2="failed", n3="applied")
    with pytest.raises(
        OperationAborted, match=r"cannot be rejected, because n3 already applied it.*raftctl resync"
    ):
        raftctl_reject(cluster, "n1")
    for name in ("n1", "n2"):
        timeouts = {"timeout_s": NODE_TIMEOUT_S, "copy_timeout_s": NODE_TIMEOUT_S}
        run_command(cluster[name], resync, GROUP, name, **timeouts)
    cluster.assert_equal()
    assert cluster.rows("n1") == [(1, "kcuts")]


def test_lost_member_is_ignored_only_if_operator_names_it(cluster, failing):
    cluster.kill("n3")
    failing.update({"n1", "n2"})
    stuck = begin_statement(cluster, "n1", INSERT.format(1))
    stuck_entry(cluster, "n1", n2="failed", n3="silent")
    with pytest.raises(OperationAborted, match=r"n3 is not responding and may have.*--lost n3"):
        raftctl_reject(cluster, "n1")
    assert "MemoryError" in raftctl_reject(cluster, "n1", lost=("n3",))["error"]
    with pytest.raises(CommitUncertain):
        stuck.result()
    write(cluster, cluster.client("n1"), 2)
    wait_until(lambda: len(cluster.status("n1")["members"]) == 2, "n3 to be removed")
    cluster.assert_equal()
    assert cluster.rows("n1") == [(2, "note 2")]


def test_member_waits_until_it_can_save_the_decision(cluster, failing, monkeypatch):
    write_atomically = record.write_atomically
    full_machines = {"n2"}

    def write_unless_full(path, text):
        if running_on() in full_machines and '"promises": []' in text:
            raise OSError(errno.ENOSPC, "No space left on device")
        write_atomically(path, text)

    monkeypatch.setattr(record, "write_atomically", write_unless_full)
    failing.update(cluster.names)
    writing = begin_statement(cluster, "n1", INSERT.format(1))
    await_log(cluster, "n1", "agreed to reject")
    failing.clear()
    cluster.pass_time(3)
    assert "agreed to reject" not in cluster.log_of("n2")
    full_machines.clear()
    assert "Nothing was written" in writing.result().message
    cluster.assert_equal()
    assert cluster.rows("n2") == []


@pytest.mark.smoke
def test_entry_is_not_rejected_while_a_member_is_committing_it(cluster, failing, monkeypatch):
    before_commit = ApplyGate.before_commit
    may_commit = Event()

    def pause_in_commit(gate, index):
        before_commit(gate, index)
        may_commit.wait()

    cluster.settle()
    monkeypatch.setattr(ApplyGate, "before_commit", pause_in_commit)
    failing.update({"n1", "n2"})
    writing = begin_statement(cluster, "n3", INSERT.format(1))
    index = stuck_entry(cluster, "n1", n2="failed", n3="applied")["index"]
    for name in cluster.names:
        ask(cluster, name, RejectEntry(StuckEntry(index=index)))
    cluster.pass_time(5)
    assert not any("agreed to reject" in cluster.log_of(name) for name in cluster.names)
    may_commit.set()
    assert writing.result().kind is ApplyResultKind.APPLIED
