"""Tests of reads that bypass the log, with one test for each sentence of thesis §6.4."""

from __future__ import annotations

from raftcore import Membership, ReadReady, ReadRefused, Role
from raftcore.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatResponse,
    RequestVoteResponse,
    TimeoutNow,
)
from tests.support.core.cluster import (
    HEARTBEAT_MS,
    Cluster,
    acknowledge,
    answer_heartbeat,
    leader,
    log_of,
    member,
)


def answer(node, follower, sequence):
    node.receive(HeartbeatResponse(node.core.current_term, follower, sequence))


# ---------------------------------------------------------------- step 1: an entry of this term


def test_a_leader_without_a_committed_entry_of_its_term_waits_until_it_has_one():
    # "If the leader has not yet marked an entry from its current term committed, it waits until it
    # has done so."
    node = leader(entries=log_of(1, 1, 1), settled=False)
    read = node.read()
    answer_heartbeat(node, "b")
    node.tick()
    answer_heartbeat(node, "b")
    assert node.reads == {}
    acknowledge(node, "b")
    answer_heartbeat(node, "b")
    assert node.reads == {read: ReadReady(read, 4)}


def test_read_index_covers_entries_committed_by_previous_leader():
    # "The Leader Completeness Property guarantees that a leader has all committed entries, but at
    # the start of its term, it may not know which those are."
    cluster = Cluster()
    first = cluster.elect()
    first.propose(b"acknowledged")
    cluster.settle()
    index = first.core.commit_index
    cluster.cut = {first.name}
    second = cluster.elect()
    read = second.read()
    cluster.settle()
    assert second.reads[read].index > index


# ---------------------------------------------------------------- step 2: the index


def test_the_read_index_is_the_commit_index():
    # "The leader saves its current commit index in a local variable readIndex."
    node = leader()
    node.propose(b"committed")
    acknowledge(node, "b")
    node.propose(b"not committed")
    read = node.read()
    answer_heartbeat(node, "b")
    assert node.reads[read] == ReadReady(read, 2)


# ---------------------------------------------------------------- step 3: a round of heartbeats


def test_leader_confirms_read_with_heartbeat_quorum():
    # "The leader needs to make sure it has not been superseded by a newer leader of which it is
    # unaware. It issues a new round of heartbeats and waits for their acknowledgments from a
    # majority of the cluster."
    node = leader(voters="abcde")
    before = node.core._node.leader_state.sequence
    read = node.read()
    beats = node.take(Heartbeat)
    assert [beat.sequence for beat in beats] == [before + 1] * 4
    answer_heartbeat(node, "b")
    assert node.reads == {}
    answer_heartbeat(node, "c")
    assert node.reads == {read: ReadReady(read, 1)}


def test_one_voter_is_no_majority_however_often_it_answers():
    node = leader(voters="abcde")
    node.read()
    answer_heartbeat(node, "b")
    answer_heartbeat(node, "b")
    assert node.reads == {}


def test_responses_to_earlier_heartbeats_do_not_confirm_read():
    # "Once these acknowledgments are received, the leader knows that there could not have existed a
    # leader for a greater term at the moment it sent the heartbeats."
    node = leader()
    node.tick()
    earlier = node.take(Heartbeat, "b")[-1].sequence
    read = node.read()
    answer(node, "b", earlier)
    answer(node, "c", earlier)
    assert node.reads == {}
    answer(node, "c", earlier + 1)
    assert read in node.reads


def test_response_to_later_heartbeat_confirms_read():
    node = leader()
    read = node.read()
    node.take()
    node.tick()
    answer_heartbeat(node, "b")
    assert node.reads == {read: ReadReady(read, 1)}


def test_answers_to_heartbeats_that_were_not_sent_confirm_nothing():
    node = leader()
    node.read()
    answer(node, "b", 99)
    answer(node, "c", 99)
    assert node.reads == {}


def test_learners_and_non_members_do_not_confirm_reads():
    node = leader(voters="abc", learners="l")
    node.read()
    answer_heartbeat(node, "l")
    answer_heartbeat(node, "x")
    assert node.reads == {}


def test_a_joint_configuration_needs_both_majorities():
    node = leader(voters="abc")
    joint = Membership(frozenset("abc"), voters_outgoing=frozenset("ade"))
    leader_state = node.core._node.leader_state
    for name in "de":
        leader_state.progress[name] = type(leader_state.progress["b"])(
            2, leader_state.next_session()
        )
    node.core._node.log._memberships.current = joint
    read = node.read()
    answer_heartbeat(node, "b")
    assert node.reads == {}
    answer_heartbeat(node, "e")
    assert read in node.reads


def test_a_leader_superseded_meanwhile_does_not_answer():
    node = leader()
    read = node.read()
    node.take()
    node.receive(Heartbeat(9, "b", 1, 1))
    assert node.reads == {read: ReadRefused(read, "leader lost")}


def test_leader_that_steps_down_rejects_pending_reads():
    node = leader()
    read = node.read()
    while node.role is Role.LEADER:
        node.tick()
    assert node.reads == {read: ReadRefused(read, "leader lost")}


def test_reads_of_an_earlier_term_are_not_confirmed_by_answers_of_a_later_one():
    # Heartbeat sequence numbers restart in each term.
    node = leader()
    read = node.read()
    node.receive(Heartbeat(2, "b", 1, 1))
    node.receive(TimeoutNow(2, "b"))
    node.receive(RequestVoteResponse(3, "b", granted=True))
    assert node.role is Role.LEADER
    acknowledge(node, "b")
    again = node.read()
    answer(node, "b", 1)
    assert node.reads == {read: ReadRefused(read, "leader lost")}
    answer(node, "b", 2)
    assert node.reads[again] == ReadReady(again, 2)


# ---------------------------------------------------------------- steps 4 and 5: the state machine


def test_the_state_machine_is_read_once_it_has_applied_the_read_index():
    # "The leader waits for its state machine to advance at least as far as the readIndex; this is
    # current enough to satisfy linearizability."
    node = leader(slow_disk=True, settled=False)
    node.write_and_pump()
    for name in "bc":
        acknowledge(node, name)
    node.core.propose(b"x", node.now_ms)
    node.core.propose(b"y", node.now_ms)
    node.pump()
    # The followers have committed the entries, but the leader applies only what is on its disk.
    for name in "bc":
        acknowledge(node, name)
    assert (node.core.commit_index, node.core.applied_index) == (3, 1)
    read = node.read()
    answer_heartbeat(node, "b")
    assert node.reads == {}
    node.write_and_pump()
    assert node.reads == {read: ReadReady(read, 3)}


# ---------------------------------------------------------------- shared rounds


def test_one_round_of_heartbeats_serves_any_number_of_reads():
    # "If the leader accumulates read-only queries, it can use a single round of heartbeats."
    node = leader()
    reads = [node.core.read_index(node.now_ms) for _ in range(100)]
    node.pump()
    assert len(node.take(Heartbeat, "b")) == 1
    answer_heartbeat(node, "b")
    assert sorted(node.reads) == reads


def test_read_during_a_heartbeat_round_starts_its_own_round():
    node = leader()
    first, second = node.read(), node.read()
    earlier, later = node.take(Heartbeat, "b")
    node.receive(HeartbeatResponse(1, "b", earlier.sequence))
    assert sorted(node.reads) == [first]
    node.receive(HeartbeatResponse(1, "b", later.sequence))
    assert sorted(node.reads) == [first, second]


def test_reads_beyond_the_limit_of_rounds_share_the_next_round():
    node = leader(inflight_max=1)
    first = node.read()
    later = [node.read() for _ in range(10)]
    assert len(node.take(Heartbeat, "b")) == 1
    answer_heartbeat(node, "b")
    assert sorted(node.reads) == [first]
    assert len(node.take(Heartbeat, "b")) == 1
    answer_heartbeat(node, "b")
    assert sorted(node.reads) == [first, *later]


def test_next_heartbeat_confirms_reads_of_lost_round():
    node = leader()
    reads = [node.read(), node.read()]
    node.take()
    node.tick()
    answer_heartbeat(node, "c")
    assert sorted(node.reads) == reads


def test_reads_do_not_put_off_the_timer():
    # The timer triggers the quorum and disk checks, so reads must not postpone it.
    node = leader()
    due_ms = node.core.next_timer()
    node.now_ms += HEARTBEAT_MS // 2
    node.read()
    assert node.core.next_timer() == due_ms


def test_responses_to_read_heartbeats_do_not_trigger_retransmission():
    # Many reads can arrive while a follower is still writing an entry.
    node = leader()
    node.propose(b"x")
    node.take()
    for _ in range(5):
        node.read()
        answer_heartbeat(node, "b")
    assert node.take(AppendEntries) == []


def test_contact_is_counted_from_the_timers_heartbeats():
    node = leader()
    node.now_ms += 100
    node.read()
    answer_heartbeat(node, "b")
    assert node.core._node.leader_state.progress["b"].contact_ms == node.now_ms - 100


def test_a_cluster_of_one_answers_by_itself():
    node = leader(voters="a")
    read = node.read()
    assert node.reads == {read: ReadReady(read, 1)}
    assert node.sent == []


def test_a_cluster_of_one_waits_for_its_own_disk():
    node = member(voters="a", slow_disk=True)
    node.tick()
    read = node.read()
    assert node.reads == {read: ReadRefused(read, "no leader")}, "its own vote is not durable"
    node.write_and_pump()
    read = node.read()
    assert read not in node.reads
    node.write_and_pump()
    assert node.reads[read] == ReadReady(read, 1)


def test_an_early_read_waits_for_the_disk_but_not_for_the_state_machine():
    node = leader(early_reads=True)
    node.slow_disk = True
    node.slow_state = True
    index, _ = node.propose(b"x")
    acknowledge(node, "b")
    acknowledge(node, "c")
    read = node.read()
    answer_heartbeat(node, "b")
    assert (node.core.commit_index, node.reads) == (index, {})
    node.write_and_pump()
    assert node.reads == {read: ReadReady(read, index)}
    assert len(node.applied) < index


# ---------------------------------------------------------------- bounds


def test_too_many_reads_are_rejected_as_busy():
    node = leader(reads_max=3)
    reads = [node.read() for _ in range(5)]
    assert node.reads == {r: ReadRefused(r, "busy") for r in reads[3:]}
    answer_heartbeat(node, "b")
    answer_heartbeat(node, "b")
    assert sorted(node.reads) == reads
    node.read()
    assert len(node.reads) == 5, "there is room again"


def test_a_cluster_reads_what_was_written():
    cluster = Cluster("abc")
    lead = cluster.elect()
    for number in range(5):
        index, _ = lead.propose(b"%d" % number)
        cluster.settle()
        for node in cluster.members.values():
            read = node.read()
            cluster.run(lambda node=node, read=read: read in node.reads)
            assert node.reads[read].index >= index
            assert node.core.applied_index >= index


def test_partitioned_leader_serves_no_stale_read():
    cluster = Cluster("abc")
    old = cluster.elect()
    cluster.cut = {old.name}
    new = cluster.elect()
    new.propose(b"news")
    cluster.settle()
    read = old.read()
    cluster.cut = set()
    cluster.run(lambda: read in old.reads)
    assert isinstance(old.reads[read], ReadRefused)
