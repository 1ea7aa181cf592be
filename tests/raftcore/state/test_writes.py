"""Tests of what must be durable before a node sends, counts or applies something.

See the paper's Figure 2, "persistent state", and thesis §10.2.1.
"""

from __future__ import annotations

import pytest

from raftcore import (
    Apply,
    HardState,
    InvariantViolation,
    Persist,
    Role,
    Send,
)
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
)
from raftcore.state.writes import Writes
from tests.support.core.cluster import (
    acknowledge,
    candidate,
    entry,
    leader,
    log_of,
    member,
    membership_entry,
    start,
)


def append(term, prev, prev_term, *terms, commit=0, leader="b"):
    entries = tuple(entry(prev + i, t) for i, t in enumerate(terms, 1))
    return AppendEntries(term, leader, prev, prev_term, entries, commit, 1)


def test_vote_is_sent_only_once_durable():
    # "Updated on stable storage before responding to RPCs" (Figure 2).
    node = member(slow_disk=True)
    node.receive(RequestVote(1, "b", 0, 0))
    assert node.take() == []
    node.write_and_pump()
    assert node.disk.hard_state == HardState(1, "b")
    assert node.take_one(RequestVoteResponse).granted


def test_vote_requests_are_sent_only_once_own_vote_is_durable():
    node = member(slow_disk=True)
    node.tick()
    node.take()
    node.receive(PreVoteResponse(1, "b", granted=True))
    assert node.take(RequestVote) == []
    node.write_and_pump()
    assert node.disk.hard_state == HardState(1, "a")
    assert len(node.take(RequestVote)) == 2


def test_no_response_carries_a_term_before_it_is_durable():
    node = member(slow_disk=True)
    node.receive(Heartbeat(3, "b", 0, 1))
    node.receive(append(3, 5, 3))
    assert node.take() == []
    node.write_and_pump()
    assert [m.term for m in node.take()] == [3, 3]


def test_a_candidates_own_vote_counts_only_once_it_is_on_disk():
    node = member(voters="abcde", slow_disk=True)
    node.tick()
    for voter in "bc":
        node.receive(PreVoteResponse(1, voter, granted=True))
    for voter in "bc":
        node.receive(RequestVoteResponse(1, voter, granted=True))
    assert node.role is Role.CANDIDATE, "two of five, and its own vote may still be lost"
    node.write_and_pump()
    assert node.role is Role.LEADER


def test_durable_vote_of_earlier_term_does_not_count_in_current_term():
    node = member(voters="abc", slow_disk=True)
    node.tick()
    node.receive(PreVoteResponse(1, "b", granted=True))
    earlier = node.unwritten[-1].ticket
    node.core._node.set_hard_state(2, "a")
    node.core.persisted(earlier, node.now_ms)
    assert node.core._node.votes == {}
    node.pump()
    node.core.persisted(node.unwritten[-1].ticket, node.now_ms)
    assert node.core._node.votes == {"a": True}


def test_acknowledgement_is_sent_only_once_entries_are_durable():
    node = member(term=1, slow_disk=True)
    node.receive(append(1, 0, 0, 1, 1))
    assert node.take() == []
    node.write_and_pump()
    assert node.take_one(AppendEntriesResponse).match_index == 2


def test_acknowledgement_of_duplicate_entries_waits_for_disk():
    # The second message only repeats entries, but those entries are not durable yet.
    node = member(term=1, slow_disk=True)
    node.receive(append(1, 0, 0, 1, 1))
    node.held.clear()
    node.receive(append(1, 0, 0, 1, 1))
    assert node.take() == []
    node.write_and_pump()
    assert node.take_one(AppendEntriesResponse).match_index == 2


def test_a_leader_sends_entries_while_it_writes_them():
    # "The leader can write to its disk in parallel with replicating to the followers" (§10.2.1).
    node = leader()
    node.slow_disk = True
    node.propose(b"x")
    assert len(node.take(AppendEntries)) == 2


def test_a_leaders_own_copy_counts_only_once_it_is_on_disk():
    node = leader(voters="abcde")
    node.slow_disk = True
    node.propose(b"x")
    acknowledge(node, "b")
    acknowledge(node, "c")
    assert node.core.commit_index == 1, "two of five, and its own copy may still be lost"
    node.write_and_pump()
    assert node.core.commit_index == 2


def test_a_majority_of_followers_commits_without_the_leaders_own_disk():
    # "The leader may even commit an entry before it has been written to its own disk" (§10.2.1).
    node = leader()
    node.slow_disk = True
    node.propose(b"x")
    acknowledge(node, "b")
    acknowledge(node, "c")
    assert node.core.commit_index == 2
    assert node.applied[-1].index == 1, "but is applied there only when it is"
    node.write_and_pump()
    assert node.applied[-1].index == 2


def test_a_follower_applies_only_what_is_on_its_own_disk():
    # Otherwise the database could be ahead of the log after a crash.
    node = member(slow_disk=True)
    node.receive(append(1, 0, 0, 1, 1, commit=2))
    assert node.core.commit_index == 2
    assert node.applied == []
    node.write_and_pump()
    assert [e.index for e in node.applied] == [1, 2]


def test_a_cluster_of_one_commits_only_what_is_on_disk():
    node = leader("a", "a")
    node.slow_disk = True
    node.propose(b"x")
    assert node.core.commit_index == 1
    node.write_and_pump()
    assert node.applied[-1].data == b"x"


def test_a_new_term_goes_to_disk_no_later_than_its_entries():
    node = member(slow_disk=True)
    node.core.receive(append(4, 0, 0, 4), 0)
    (persist,) = (e for e in node.core.take_effects() if isinstance(e, Persist))
    assert persist.hard_state == HardState(4, None)
    assert [e.term for e in persist.entries] == [4]


def test_batched_proposals_cause_one_write_and_one_message_per_follower():
    node = leader()
    for index in range(1000):
        node.core.propose(b"%d" % index, node.now_ms)
    effects = node.core.take_effects()
    (persist,) = (e for e in effects if isinstance(e, Persist))
    assert len(persist.entries) == 1000
    assert sorted(e.to for e in effects if isinstance(e, Send)) == ["b", "c"]
    assert node.core.take_effects() == []


def test_many_appends_are_one_write_and_one_acknowledgement():
    node = member()
    for index in range(10):
        node.core.receive(append(1, index, min(index, 1), 1), 0)
    effects = node.core.take_effects()
    (persist,) = (e for e in effects if isinstance(e, Persist))
    (send,) = (e for e in effects if isinstance(e, Send))
    assert len(persist.entries) == 10
    assert send.message.match_index == 10
    assert send.after == persist.ticket


def test_reordered_append_does_not_lower_acknowledged_index():
    node = member(entries=log_of(1))
    node.core.receive(append(1, 1, 1, 1, 1), 0)
    node.core.receive(append(1, 0, 0, 1), 0)
    node.pump()
    assert node.take_one(AppendEntriesResponse).match_index == 3


def test_entries_stay_in_memory_until_they_can_be_read_from_disk():
    node = leader(cache_bytes_max=1)
    node.slow_disk = True
    node.propose(b"x")
    node.propose(b"y")
    node.take()
    session = node.core._node.leader_state.progress["b"].session
    node.receive(AppendEntriesResponse(1, "b", session, False, 0, 2, 1, 1))
    assert [e.data for e in node.take_one(AppendEntries, "b").entries] == [b"x", b"y"]
    node.write_and_pump()
    assert [e.data for e in node.entries()[1:]] == [b"x", b"y"]


def test_entries_replaced_before_they_were_written_are_never_written():
    node = member()
    node.core.receive(append(1, 0, 0, 1, 1, 1), 0)
    node.core.receive(append(2, 1, 1, 2, leader="c"), 0)
    node.pump()
    (persist,) = node.persists
    assert [(e.index, e.term) for e in persist.entries] == [(1, 1), (2, 2)]


def test_tickets_rise_by_one():
    node = member()
    for index in range(4):
        node.receive(append(1, index, min(index, 1), 1))
    assert [p.ticket for p in node.persists] == [1, 2, 3, 4]


# ---------------------------------------------------------------- replaced while being written


def test_late_write_confirmation_does_not_cover_replaced_entries():
    node = member(slow_disk=True)
    node.receive(append(1, 0, 0, 1, 1, 1, commit=1))
    node.receive(append(2, 1, 1, 2, leader="c", commit=2))
    node.write_and_pump(1)
    assert [e.index for e in node.applied] == [1]
    assert node.core._node.log.stable_index == 1
    node.write_and_pump(1)
    assert [(e.index, e.term) for e in node.applied] == [(1, 1), (2, 2)]


def test_late_write_confirmation_does_not_cover_entry_replaced_and_restored():
    # An ABA problem: an entry is written, replaced and written again. When the first write is
    # confirmed, the log holds an equal entry, but the pending second write will remove that entry
    # from the disk.
    node = member(slow_disk=True)
    first = append(1, 0, 0, 1, 1)
    node.receive(first)
    node.receive(append(2, 1, 1, 2, leader="c"))
    node.held.clear()
    node.receive(AppendEntries(3, "d", 1, 1, first.entries[1:], 2, 1))
    node.write_and_pump(1)
    assert node.core._node.log.stable_index == 1
    assert [e.index for e in node.applied] == [1]
    assert node.take() == [], "the last leader is not told before the last write"
    node.write_and_pump(1)
    assert node.take() == []
    node.write_and_pump(1)
    assert node.take_one(AppendEntriesResponse, "d").match_index == 2
    assert node.terms() == [1, 1]


def test_a_leader_does_not_count_itself_for_a_write_of_what_was_replaced():
    writes = Writes()
    first = writes.issue(5, with_state=False, now_ms=0)
    writes.clip(4)
    second = writes.issue(5, with_state=False, now_ms=0)
    assert writes.confirm(first) == 3
    assert writes.confirm(second) == 5


def test_a_ticket_confirms_those_before_it():
    writes = Writes()
    writes.issue(5, with_state=True, now_ms=0)
    last = writes.issue(7, with_state=False, now_ms=0)
    assert (writes.after_state, writes.after_all) == (1, 2)
    assert writes.confirm(last) == 7
    assert (writes.after_state, writes.after_all) == (0, 0)
    assert writes.confirm(last) == 0
    with pytest.raises(InvariantViolation, match="never handed out"):
        writes.confirm(last + 1)


# ---------------------------------------------------------------- start, stop, stall


def test_after_a_restart_nothing_is_applied_before_a_leader_says_it_is_committed():
    node = member(entries=log_of(1, 1, 1), applied_index=1)
    assert node.core.commit_index == 1
    node.pump()
    assert node.applied == []
    node.receive(append(1, 3, 1, commit=3))
    assert [e.index for e in node.applied] == [2, 3]


def test_after_a_restart_entries_before_a_change_of_members_are_applied_without_a_leader():
    """The new members may be needed to elect a leader."""
    node = member(entries=log_of(1, 1, 1), applied_index=1)
    change = membership_entry(4, 1, "ad")
    node.receive(AppendEntries(1, "b", 3, 1, (change,), 2, 1))
    again = start("a", node.disk, applied_index=1)
    again.pump()
    assert [e.index for e in again.applied] == [2]


def test_a_state_machine_ahead_of_its_log_refuses_to_start():
    with pytest.raises(InvariantViolation, match="lost or restored"):
        member(entries=log_of(1, 1), applied_index=3)


def test_a_node_that_lost_what_it_acknowledged_stops():
    node = member(entries=log_of(1, 1))
    with pytest.raises(InvariantViolation, match="lost entries"):
        node.receive(Heartbeat(1, "b", 3, 1))


def test_a_leader_whose_disk_hangs_steps_down():
    # Otherwise the node's heartbeats would keep it the leader even though it cannot write.
    node = leader(write_stall_ms=3000)
    node.slow_disk = True
    node.propose(b"x")
    started_ms = node.now_ms
    while node.role is Role.LEADER:
        node.core._node.leader_state.progress["b"].contact_ms = node.now_ms
        node.tick()
        assert node.now_ms <= started_ms + 3500
    assert node.now_ms >= started_ms + 3000


def test_a_disk_that_is_only_slow_keeps_its_leader():
    node = leader(write_stall_ms=3000)
    node.slow_disk = True
    for _ in range(100):
        node.propose(b"x")
        node.core._node.leader_state.progress["b"].contact_ms = node.now_ms
        node.tick()
        if len(node.unwritten) > 15:
            node.write_and_pump(len(node.unwritten) - 5)
    assert node.role is Role.LEADER


def test_apply_batches_are_bounded_in_size():
    node = member(entries=[entry(i, 1, b"x" * 100) for i in range(1, 101)], apply_bytes_max=1000)
    node.core.receive(append(1, 100, 1, commit=100), 0)
    handed_out = [e for e in node.core.take_effects() if isinstance(e, Apply)]
    assert sum(len(a.entries) for a in handed_out) < 20
    assert node.core.take_effects() == []
    last = 0
    while handed_out:
        for batch in handed_out:
            assert batch.entries[0].index == last + 1
            last = batch.entries[-1].index
        node.core.applied(last)
        handed_out = [e for e in node.core.take_effects() if isinstance(e, Apply)]
    assert last == 100
    assert node.core.applied_index == 100


def test_applied_index_cannot_exceed_entries_passed_to_driver():
    node = candidate()
    with pytest.raises(InvariantViolation, match="handed out"):
        node.core.applied(1)
