"""Tests of a follower that catches up by installing a snapshot (paper §7, Figure 13)."""

from __future__ import annotations

import pytest

from raftcore import (
    HardState,
    InstallSnapshot,
    InvariantViolation,
    Persist,
    ReadReady,
    Role,
)
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    PreVote,
    PreVoteResponse,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from tests.support.core.cluster import (
    ELECTION_MS,
    candidate,
    entry,
    leader,
    log_of,
)
from tests.support.core.snapshots import ON, follower, snapshot

STATE = [entry(i, 1, b"%d" % i) for i in range(1, 6)]


# ---------------------------------------------------------------- effect on the log


@pytest.mark.parametrize("terms", [(), (1, 1), (1, 1, 1, 1, 1), (1, 1, 1, 1, 1, 1, 1)])
def test_log_without_snapshots_last_entry_is_discarded(terms):
    """ "The follower discards its entire log; it is all superseded by the snapshot and may possibly
    have uncommitted entries that conflict with the snapshot." """
    node = follower(*terms)
    assert node.snapshot_arrives(snapshot(5, 2), STATE)
    core = node.core
    assert (core.last_index, core.commit_index, core.applied_index) == (5, 5, 5)
    assert (node.disk.first_index, node.disk.last_index) == (6, 5)
    assert node.applied == STATE
    status = core.status(0)
    assert (status.snapshot_index, status.last_term, status.installing_index) == (5, 2, 0)


def test_entries_after_snapshot_are_retained():
    """ "If instead the follower receives a snapshot that describes a prefix of its log, [...]
    entries following the snapshot are still valid and must be retained." """
    node = follower(1, 1, 1, 2, 2, 2, 2)
    assert not node.snapshot_arrives(snapshot(5, 2), STATE)
    assert node.installs == []
    assert (node.core.last_index, node.core.commit_index) == (7, 5)
    assert [log_entry.index for log_entry in node.applied] == [2, 3, 4, 5], "applied as any"
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.success, answer.match_index) == (True, 5)


@pytest.mark.parametrize("index", [2, 3])
def test_snapshot_at_or_below_commit_index_is_not_installed(index):
    """Installing the snapshot could move the commit index backwards."""
    node = follower(1, 1, 1, applied_index=3)
    assert not node.snapshot_arrives(snapshot(index, 2, of_term=1))
    assert node.installs == []
    assert node.core.last_index == 3
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.success, answer.match_index, answer.session) == (True, 3, 7)


def test_entries_are_appended_after_installed_snapshot():
    node = follower(1)
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.receive(AppendEntries(2, "b", 5, 2, (entry(6, 2),), 6, 8))
    assert node.entries() == [entry(6, 2)]
    assert [log_entry.index for log_entry in node.applied] == [1, 2, 3, 4, 5, 6]


def test_install_reports_first_skipped_index():
    """A client that waits for a skipped entry must learn that this node will never apply it."""
    node = follower(1, 1, 1, applied_index=2)
    node.snapshot_arrives(snapshot(5, 2), STATE)
    (install,) = node.installs
    assert (install.meta.index, install.skipped_from) == (5, 3)
    assert node.applied == STATE


def test_newer_snapshot_is_accepted_during_install():
    node = follower(1)
    node.slow_state = True
    assert node.snapshot_arrives(snapshot(5, 2))
    assert node.snapshot_arrives(snapshot(9, 2))
    assert not node.snapshot_arrives(snapshot(7, 2))
    assert [(install.meta.index, install.skipped_from) for install in node.installs] == [
        (5, 2),
        (9, 6),
    ]
    node.apply()
    assert (node.core.applied_index, node.core.status(0).installing_index) == (9, 0)


def test_only_newer_of_two_simultaneous_snapshots_is_installed():
    node = follower(1)
    for index in (5, 9):
        assert node.core.snapshot_arrived(snapshot(index, 2), 0)
    node.pump()
    assert [(install.meta.index, install.skipped_from) for install in node.installs] == [(9, 2)]


def test_install_cancels_pending_compaction():
    node = follower(1, 1, 1, applied_index=3)
    found = node.core.snapshot_meta(3)
    assert found is not None
    node.core.snapshot_taken(found, 0)
    node.core.snapshot_arrived(snapshot(5, 2), 0)
    node.pump()
    assert node.compactions == []
    assert node.disk.snapshot == node.installs[0].meta


def test_local_snapshot_older_than_installed_snapshot_is_ignored():
    node = follower(1, 1, 1, applied_index=3)
    found = node.core.snapshot_meta(3)
    assert found is not None
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.core.snapshot_taken(found, 0)
    node.pump()
    assert node.compactions == []
    assert node.core.snapshot_meta(4) is None


def test_log_cannot_be_restored_to_committed_index():
    log = follower(1, 1, 1, applied_index=3).core._node.log
    with pytest.raises(InvariantViolation, match="3 is committed"):
        log.restore(snapshot(3).meta)


# ---------------------------------------------------------------- the disk


def test_snapshot_is_acknowledged_only_once_durable():
    node = follower(1)
    node.slow_disk = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    assert node.take() == []
    node.write_and_pump()
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.success, answer.match_index, answer.session) == (True, 5, 7)


def test_term_is_persisted_before_snapshot():
    node = follower(1, term=1)
    node.core.snapshot_arrived(snapshot(5, 3), 0)
    first, second, *_ = node.core.take_effects()
    assert first == Persist(HardState(3), (), 1)
    assert isinstance(second, InstallSnapshot)
    assert second.ticket == 2


def test_writes_keep_their_order():
    node = follower(1)
    node.slow_disk = True
    node.receive(AppendEntries(2, "b", 1, 1, (entry(2, 2),), 1, 1))
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.receive(AppendEntries(2, "b", 5, 2, (entry(6, 2),), 6, 8))
    kinds = [type(write) for write in node.unwritten]
    assert kinds == [Persist, InstallSnapshot, Persist]
    assert [write.ticket for write in node.unwritten] == [1, 2, 3]
    node.write_and_pump()
    assert node.entries() == [entry(6, 2)]


def test_write_to_replaced_log_does_not_advance_stable_index():
    node = follower(1)
    node.slow_disk = True
    node.receive(AppendEntries(2, "c", 1, 1, tuple(log_of(1, 2, 2, 2)[1:]), 1, 1))
    node.snapshot_arrives(snapshot(3, 3), STATE)
    node.receive(AppendEntries(3, "b", 3, 3, (entry(4, 3),), 4, 8))
    node.write_and_pump(1)
    assert node.core.status(0).stable_index == 1
    assert node.applied == []
    node.write_and_pump()
    assert node.core.status(0).stable_index == 4


def test_later_entries_are_not_applied_before_snapshot_is_durable():
    node = follower(1)
    node.slow_disk = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.receive(AppendEntries(2, "b", 5, 2, (entry(6, 2),), 6, 8))
    assert node.applied == []
    node.write_and_pump()
    assert [log_entry.index for log_entry in node.applied] == [1, 2, 3, 4, 5, 6]


# ---------------------------------------------------------------- terms and votes


def test_snapshot_from_stale_leader_is_answered_with_current_term():
    """ "Reply immediately if term < currentTerm" (Figure 13)."""
    node = follower(1, term=4)
    node.snapshot_arrives(snapshot(5, 2), STATE)
    (answer,) = node.take(AppendEntriesResponse)
    assert (answer.term, answer.success) == (4, False)


def test_snapshot_from_stale_leader_is_still_installed():
    """A snapshot's entries are committed regardless of which node leads now, and the transfer may
    have taken hours.
    """
    node = follower(1, term=4)
    assert node.snapshot_arrives(snapshot(5, 2), STATE)
    assert (node.core.last_index, node.core.current_term) == (5, 4)
    assert node.applied == STATE


def test_a_later_term_is_adopted():
    node = follower(1, term=1)
    node.snapshot_arrives(snapshot(5, 3), STATE)
    assert (node.core.current_term, node.core.leader) == (3, "b")
    assert node.disk.hard_state == HardState(3)


@pytest.mark.parametrize("term", [1, 2])
def test_candidate_becomes_follower_on_snapshot(term):
    node = candidate(entries=log_of(1), term=1, **ON)
    node.snapshot_arrives(snapshot(5, term), STATE)
    assert node.role is Role.FOLLOWER
    assert node.core.leader == ("b" if term == 2 else None)
    node.receive(RequestVoteResponse(2, "b", granted=True))
    assert node.role is Role.FOLLOWER


def test_leader_does_not_install_snapshot():
    node = leader(entries=log_of(1), term=2, **ON)
    assert not node.snapshot_arrives(snapshot(5, 2))
    assert node.role is Role.LEADER
    assert node.installs == []


def test_two_leaders_in_one_term_stop_the_node():
    node = leader(**ON)
    with pytest.raises(InvariantViolation, match="both lead"):
        node.snapshot_arrives(snapshot(5, 1))


def test_vote_survives_snapshot_install():
    node = follower(1, term=2, voted_for="c")
    node.snapshot_arrives(snapshot(5, 2, by="c"), STATE)
    assert node.disk.hard_state == HardState(2, "c")
    node.receive(RequestVote(2, "b", 9, 2))
    assert node.take(RequestVoteResponse)[-1].granted is False


def test_votes_are_compared_against_installed_snapshot():
    node = follower(1)
    node.slow_state = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.take()
    node.receive(RequestVote(3, "c", 4, 2))
    node.receive(RequestVote(4, "c", 5, 2))
    # Only the second request's log reaches the snapshot's index, 5.
    assert [answer.granted for answer in node.take(RequestVoteResponse)] == [False, True]


def test_snapshot_does_not_count_as_leader_contact():
    """The snapshot may have been sent long before it arrived."""
    node = follower(1)
    node.receive(Heartbeat(2, "b", 1, 1))
    node.now_ms = ELECTION_MS
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.take()
    node.receive(PreVote(3, "c", 9, 2))
    assert node.take_one(PreVoteResponse).granted
    node.snapshot_arrives(snapshot(9, 3), STATE)
    node.take()
    node.receive(PreVote(4, "c", 9, 3))
    assert node.take_one(PreVoteResponse).granted


# ---------------------------------------------------------------- during installation


@pytest.mark.parametrize("slow", ["slow_disk", "slow_state"])
def test_a_node_does_not_campaign_before_its_snapshot_is_installed(slow):
    node = follower(1)
    setattr(node, slow, True)
    node.snapshot_arrives(snapshot(5, 2), STATE)
    assert node.core.status(0).installing_index == 5
    assert node.core.next_timer() is None
    node.now_ms = 10 * ELECTION_MS
    node.core.handle_timer(node.now_ms)
    node.receive(TimeoutNow(2, "b"))
    assert node.role is Role.FOLLOWER
    setattr(node, slow, False)
    node.write_and_pump()
    node.apply()
    node.receive(TimeoutNow(2, "b"))
    assert node.role is Role.CANDIDATE


def test_election_timer_restarts_after_install():
    node = follower(1)
    node.slow_state = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.apply()
    assert node.core.next_timer() is not None
    node.tick()
    assert node.role is Role.PRE_CANDIDATE


def test_follower_accepts_entries_during_install():
    node = follower(1)
    node.slow_state = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.receive(Heartbeat(2, "b", 5, 9))
    node.receive(AppendEntries(2, "b", 5, 2, (entry(6, 2),), 6, 8))
    assert node.core.commit_index == 6
    assert node.applied == []
    node.apply()
    assert node.core.applied_index == 6


def test_reads_wait_for_install():
    node = follower(1)
    node.receive(Heartbeat(2, "b", 1, 1))
    read = node.read()
    request = node.take_one(ReadIndex).request
    node.slow_state = True
    node.snapshot_arrives(snapshot(5, 2), STATE)
    node.receive(ReadIndexResponse(2, "b", request, True, 4))
    assert node.reads == {}
    node.apply()
    node.pump()
    assert node.reads == {read: ReadReady(read, 4)}


def test_cluster_time_continues_from_installed_snapshot():
    node = follower(1)
    node.snapshot_arrives(snapshot(5, 2, time_ms=90_000), STATE)
    assert node.core.cluster_time_ms(node.now_ms) == 90_000
