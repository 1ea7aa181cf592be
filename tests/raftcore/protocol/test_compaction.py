"""Tests of when a node takes a snapshot, and which entries it discards (paper §7, thesis §5.1)."""

from __future__ import annotations

import pytest

from raftcore import (
    Compact,
    Config,
    Entry,
    EntryKind,
    InvariantViolation,
    SnapshotMeta,
    TakeSnapshot,
)
from raftcore.messages import AppendEntries
from tests.support.core.changing import of
from tests.support.core.cluster import (
    ELECTION_MS,
    acknowledge,
    answer_heartbeat,
    leader,
    log_of,
    member,
    membership_entry,
)
from tests.support.core.snapshots import (
    ON,
    compacted,
    compacted_and_sending,
    meta,
    report,
    sending,
)

ASKS = ON | {"snapshot_log_bytes": 1000}


def alone(**config):
    """Return a single-node leader, which applies each proposal immediately."""
    return leader("a", "a", **ASKS | config)


def fill(node, count=10):
    for _ in range(count):
        node.propose(b"x" * 100)


# ---------------------------------------------------------------- when a snapshot is requested


def test_a_snapshot_is_asked_for_when_the_log_reaches_a_fixed_size_in_bytes():
    """ "One simple strategy is to take a snapshot when the log reaches a fixed size in bytes." """
    node = alone()
    fill(node, 5)
    assert node.wanted == []
    fill(node, 5)
    assert len(node.wanted) == 1


def test_snapshot_covers_only_applied_entries():
    """ "Each server takes snapshots independently, covering just the committed entries in its log." """
    node = leader(**ASKS)
    fill(node, 20)
    assert node.wanted == [], "nothing of it is committed"
    acknowledge(node, "b", 15)
    assert node.wanted == [TakeSnapshot(15)]
    beyond = meta(16)
    with pytest.raises(InvariantViolation, match="15 handed out"):
        node.core.snapshot_taken(beyond, node.now_ms)
    with pytest.raises(InvariantViolation, match="15 handed out"):
        node.core.snapshot_meta(16)


def test_follower_takes_its_own_snapshots():
    node = member("b", **ASKS)
    entries = tuple(Entry(i, 1, EntryKind.COMMAND, i, b"x" * 100) for i in range(1, 11))
    node.receive(AppendEntries(1, "a", 0, 0, entries, leader_commit=10, session=1))
    assert node.wanted == [TakeSnapshot(10)]


def test_only_one_snapshot_is_requested_at_a_time():
    node = alone()
    fill(node, 30)
    assert len(node.wanted) == 1
    node.take_snapshot()
    assert node.wanted == []
    fill(node, 10)
    (asked,) = node.wanted
    assert asked.index > 31


def test_entries_applied_during_a_snapshot_count_towards_the_next():
    node = alone()
    fill(node, 8)
    (asked,) = node.wanted
    early = node.core.snapshot_meta(asked.index)
    fill(node, 30)
    assert early is not None
    node.wanted.clear()
    node.core.snapshot_taken(early, node.now_ms)
    node.pump()
    assert node.wanted == [TakeSnapshot(39)]


def test_unapplied_entries_do_not_trigger_a_snapshot():
    node = alone()
    node.slow_state = True
    fill(node, 30)
    assert node.wanted == []
    node.apply()
    node.pump()
    assert node.wanted == [TakeSnapshot(31)]


def test_failed_snapshot_is_requested_again_after_a_delay():
    node = alone()
    fill(node)
    node.wanted.clear()
    node.core.snapshot_failed(node.now_ms)
    fill(node)
    assert node.wanted == [], "not at once: a full disk would be asked without end"
    node.now_ms += 10 * ELECTION_MS
    fill(node, 1)
    assert len(node.wanted) == 1


def test_entries_are_applied_while_a_snapshot_is_taken():
    """ "Writing a snapshot can take a significant amount of time, and we do not want this to delay
    normal operations." """
    node = alone()
    fill(node)
    applied = node.core.applied_index
    assert node.wanted
    node.propose(b"more")
    assert node.core.applied_index == applied + 1


def test_driver_can_take_a_snapshot_without_a_request():
    node = alone(snapshot_log_bytes=0)
    fill(node, 100)
    assert node.wanted == []
    node.take_snapshot()
    assert node.compactions


def test_disabled_snapshots_are_neither_requested_nor_accepted():
    node = leader("a", "a", snapshot_log_bytes=1000)
    fill(node, 100)
    assert node.wanted == []
    with pytest.raises(ValueError, match="off"):
        node.core.snapshot_taken(meta(1), node.now_ms)


@pytest.mark.parametrize("name", ["snapshot_log_bytes", "snapshot_trailing_entries"])
def test_snapshot_settings_must_not_be_negative(name):
    with pytest.raises(ValueError, match=name):
        Config("a", **{name: -1})


def test_status_reports_snapshot_progress():
    node = alone()
    fill(node, 5)
    status = node.core.status(node.now_ms)
    assert (status.snapshot_index, status.snapshot_asked) == (0, False)
    assert 500 <= status.snapshot_behind_bytes <= 1000
    fill(node, 5)
    assert node.core.status(node.now_ms).snapshot_asked
    node.take_snapshot()
    status = node.core.status(node.now_ms)
    assert (status.snapshot_index, status.snapshot_asked) == (11, False)
    assert status.snapshot_behind_bytes == 0


# ---------------------------------------------------------------- snapshot metadata


def test_snapshot_records_last_included_index_and_term():
    """ "The last included index is the index of the last entry in the log that the snapshot
    replaces (the last entry the state machine had applied), and the last included term is the term
    of this entry." """
    node = leader("a", "a", entries=log_of(1, 1, 2), **ON)
    node.propose(b"x")
    taken = node.take_snapshot()
    assert (taken.index, taken.term) == (5, 3)
    assert taken.time_ms == node.applied[-1].time_ms
    assert taken.size == len(node.applied)


def test_snapshot_records_configuration_as_of_its_index():
    """ "The snapshot also includes the latest configuration in the log as of last included index." """
    entries = [membership_entry(1, 1, "a"), *log_of(1, 1)[1:], membership_entry(3, 1, "ab")]
    node = member("a", entries=[*entries, *log_of(1, 1, 1, 1)[3:]], applied_index=4, **ON)
    found = node.core.snapshot_meta(4)
    assert found == SnapshotMeta(4, 1, 0, of("ab"), membership_index=3)
    earlier = node.core.snapshot_meta(2)
    assert earlier == SnapshotMeta(2, 1, 0, of("a"), membership_index=1), "not the later one"


def test_there_is_no_snapshot_metadata_for_index_zero():
    assert member("a", **ON).core.snapshot_meta(0) is None


def test_metadata_is_available_for_latest_snapshot_but_not_before():
    node = compacted()
    assert node.core.snapshot_meta(6) == node.disk.snapshot
    assert node.core.snapshot_meta(5) is None, "forgotten"


# ---------------------------------------------------------------- discarded entries


def test_entries_up_to_the_last_included_index_are_deleted():
    """ "Once a server completes writing a snapshot, it may delete all log entries up through the
    last included index." """
    node = alone()
    fill(node, 5)
    assert node.compactions == []
    taken = node.take_snapshot()
    assert node.compactions == [Compact(taken, through=6)]
    assert node.disk.snapshot == taken
    assert node.entries() == []
    assert node.core.last_index == 6
    node.propose(b"x")
    assert [entry.index for entry in node.entries()] == [7]


def test_trailing_entries_are_kept_for_lagging_followers():
    node = alone(snapshot_trailing_entries=2)
    fill(node, 5)
    assert node.take_snapshot().index == 6
    assert node.compactions[0].through == 4
    assert node.core._node.log.first_index == 5


def test_driver_can_keep_more_entries_than_configured():
    node = alone(**ON)
    fill(node, 5)
    node.core.snapshot_taken(node.core.snapshot_meta(6), node.now_ms, through=3)
    node.pump()
    assert node.compactions[0].through == 3
    assert node.core._node.log.first_index == 4


def test_log_shorter_than_trailing_entries_is_kept_whole():
    node = alone(snapshot_trailing_entries=100)
    fill(node, 5)
    taken = node.take_snapshot()
    assert node.compactions == [Compact(taken, through=0)]
    assert len(node.entries()) == 6


def test_follower_within_trailing_entries_gets_entries_instead_of_snapshot():
    node = leader(**ON | {"snapshot_trailing_entries": 3})
    for _ in range(5):
        node.propose(b"x")
    acknowledge(node, "c")
    node.take_snapshot()
    node.take()
    progress = node.core._node.leader_state.progress["b"]
    progress.probe(4, progress.session)
    node.pump()
    assert node.take_one(AppendEntries, "b").prev_log_index == 3
    assert node.to_send == []


def test_an_older_snapshot_changes_nothing():
    node = compacted()
    count = len(node.compactions)
    node.core.snapshot_taken(meta(3), node.now_ms)
    node.core.snapshot_taken(node.disk.snapshot, node.now_ms)
    node.pump()
    assert len(node.compactions) == count


def test_snapshot_of_another_log_raises_invariant_violation():
    node = alone()
    fill(node, 5)
    with pytest.raises(InvariantViolation, match="no snapshot of this log"):
        node.core.snapshot_taken(meta(3, term=9), node.now_ms)


def test_entries_after_snapshot_in_transit_are_kept():
    """Otherwise the follower would need a second snapshot as soon as the first arrives."""
    node = compacted_and_sending()
    for _ in range(5):
        node.propose(b"x")
    acknowledge(node, "c")
    node.tick()
    answer_heartbeat(node, "b")
    taken = node.take_snapshot()
    assert node.compactions[-1] == Compact(taken, through=6)


def test_entries_after_sent_snapshot_are_kept_until_it_is_acknowledged():
    node = compacted_and_sending()
    node.tick()
    answer_heartbeat(node, "b")
    report(node, sending(node))
    for _ in range(5):
        node.propose(b"x")
    acknowledge(node, "c")
    node.take_snapshot()
    assert node.compactions[-1].through == 6
    acknowledge(node, "b")
    node.take_snapshot()
    node.propose(b"x")
    acknowledge(node, "c")
    assert node.take_snapshot().index == node.compactions[-1].through == 12


def test_entries_are_not_kept_for_unresponsive_snapshot_recipient():
    node = compacted_and_sending()
    for _ in range(5):
        node.propose(b"x")
    acknowledge(node, "c")
    taken = node.take_snapshot()
    assert node.compactions[-1] == Compact(taken, through=11)
