"""A promise not to apply an entry survives a restart, and only the log can revoke it."""

from __future__ import annotations

from unittest import mock

import pytest

from raftcore.storage.memory import MemoryLog
from raftcore.types import Entry, EntryKind
from raftdjango.formats.data_dir import layout
from raftdjango.formats.entries import Barrier, Command, Reject, encode_command
from raftdjango.formats.wire.peer_pb2 import StuckEntry
from raftdjango.node.applier import Halted
from raftdjango.node.errors import LogLost
from raftdjango.node.raft.stuck.decision import Decision, rejections_in
from raftdjango.node.raft.stuck.record import Promise, RejectionRecord
from raftdjango.node.raft.stuck.rejection import Rejection
from tests.support.node.states import member_state

PROMISE = Promise(1, until_ms=100, reason="stuck")


def log_of(*entries):
    """Return a log with the stuck entry first, followed by (time, expiry, body) `entries`."""
    log = MemoryLog()
    log.append(
        None,
        [
            Entry(index, 1, EntryKind.COMMAND, time_ms, encode_command(Command(b"id", until, body)))
            for index, (time_ms, until, body) in enumerate([(0, 0, Barrier()), *entries], 1)
        ],
    )
    return log


def record_in(directory):
    return RejectionRecord(directory, first_index=1, applied_index=0)


def start_node(directory, log):
    """Return the rejection and the gate of a node that has applied nothing."""
    state = member_state(directory=directory, log=log)
    state.directory.mkdir(exist_ok=True)
    state.core.cluster_time_ms.return_value = 50
    state.opened.rejections = record_in(directory)
    applier = mock.Mock(current=None, **{"state.applied_index": 0})
    rejection = Rejection(state, mock.Mock(), mock.Mock(applier=applier), passed_index=None)
    return rejection, applier.gate


@pytest.mark.parametrize(
    ("entries", "decision"),
    [
        ([(100, 0, Barrier())], (False, None)),
        ([(101, 0, Barrier())], (True, None)),
        ([(100, 100, Reject(1, "no"))], (True, "no")),
        ([(101, 100, Reject(1, "late"))], (True, None)),
        ([(60, 50, Reject(1, "of an earlier promise"))], (False, None)),
        ([(60, 100, Reject(2, "of another entry"))], (False, None)),
    ],
)
def test_committed_entries_decide_the_outcome_of_a_promise(entries, decision):
    log = log_of(*entries)
    found = Decision(log, 1)
    found.read_next_batch(PROMISE, commit_index=1)
    assert not found.is_made, "only committed entries count"
    found.read_next_batch(PROMISE, commit_index=2)
    assert (found.is_made, found.reason) == decision
    assert rejections_in(log, 0).get(1) == found.reason, "as `recover` finds it"


def test_a_promise_outlasts_a_restart(tmp_path):
    rejection, _ = start_node(tmp_path, MemoryLog())
    rejection.on_report("n2", StuckEntry(index=1, promised_until_ms=100, reason="stuck"))
    _, gate = start_node(tmp_path, log_of())
    with pytest.raises(Halted):
        gate.before_entry(1)


@pytest.mark.parametrize(("restarted", "promises"), [([], False), (["n2"], False), (["n1"], True)])
def test_a_restarted_node_promises_only_if_the_operator_knew(tmp_path, restarted, promises):
    rejection, _ = start_node(tmp_path, log_of())
    rejection.on_report("n2", StuckEntry(index=1, promised_until_ms=100, restarted=restarted))
    assert (record_in(tmp_path).promise is not None) is promises


def test_corrupt_record_counts_as_a_lost_log(tmp_path):
    record_in(tmp_path).save_promise(PROMISE)
    path = tmp_path / layout.REJECTIONS
    path.write_bytes(path.read_bytes()[:-5])
    with pytest.raises(LogLost):
        record_in(tmp_path)


def test_a_promise_that_a_snapshot_has_passed_holds_again_without_that_database(tmp_path):
    record_in(tmp_path).save_promise(PROMISE)
    after_snapshot = RejectionRecord(tmp_path, first_index=1, applied_index=5)
    assert after_snapshot.promise is None
    after_snapshot.save_promise(Promise(7, 200, "later"))
    after_snapshot.end_promise(7, None)
    assert record_in(tmp_path).promise == PROMISE
