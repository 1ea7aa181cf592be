"""Tests that a witness is never ahead of the data voters' disks.

If it were, no node could win its vote after a crash.
"""

from __future__ import annotations

from raftcore import Demote, Role
from raftcore.messages import AppendEntries
from tests.raftcore.protocol.witnesses import leader, sent_to, witnessed
from tests.support.core.cluster import ELECTION_MS, acknowledge, answer_heartbeat


def test_a_witness_is_told_only_of_what_is_on_the_leaders_own_disk():
    # A leader sends entries to data voters in parallel with its own write (thesis §10.2.1). But if
    # the witness held an entry that the leader lost in a crash, no node could win the witness's
    # vote.
    node = leader("aw")
    node.slow_disk = True
    node.propose(b"x")
    assert sent_to(node, "w") == []
    node.write_and_pump()
    assert sent_to(node, "w") == [2]


def test_witness_needed_for_quorum_still_waits_for_leaders_disk():
    node = leader("abw")
    node.slow_disk = True
    node.propose(b"x")
    node.core._node.leader_state.witnesses_needed = True
    node.core._node.leader_state.agreed_next = node.core.last_index
    node.pump()
    assert sent_to(node, "w") == []
    assert node.core.announces_writes
    node.write_and_pump()
    assert sent_to(node, "w") == [2]


def test_leader_that_hears_nobody_sends_the_witness_nothing_new():
    # Otherwise the other voter, which may have missed the entry, could not win the witness's vote.
    node = leader("abw")
    node.propose(b"x")
    index = node.core.last_index
    node.core._node.leader_state.agreed_next = index
    node.core._node.leader_state.agreed_since_ms = node.now_ms + 1 - ELECTION_MS
    node.tick()
    assert node.core.role is Role.LEADER
    assert sent_to(node, "w") == []
    answer_heartbeat(node, "w")
    assert sent_to(node, "w") == [index]


def test_demoted_leader_sends_witness_only_entries_that_a_voter_holds():
    # Once its demotion is committed the leader cannot be elected again, so an entry held only by it
    # and the witness would prevent the remaining voter's election.
    node = leader("abw")
    node.core.change_membership([Demote("a")], node.now_ms)
    node.pump()
    node.propose(b"x")
    index = node.core.last_index
    assert [m.entries[-1].index for m in node.take(AppendEntries, "b") if m.entries][-1] == index
    assert sent_to(node, "w") == []
    acknowledge(node, "b", index - 1)
    assert sent_to(node, "w") == [index - 1]
    witnessed(node, "w", index - 1)
    assert sent_to(node, "w") == []
