"""Tests of reads on followers and learners, which send ReadIndex to the leader (thesis §6.4)."""

from __future__ import annotations

import pytest

from raftcore import ReadReady, ReadRefused, Role
from raftcore.messages import (
    AppendEntries,
    Heartbeat,
    HeartbeatResponse,
    ReadIndex,
    ReadIndexResponse,
    Removed,
)
from tests.support.core.cluster import (
    ELECTION_MS,
    HEARTBEAT_MS,
    acknowledge,
    answer_heartbeat,
    entry,
    leader,
    log_of,
    member,
)


@pytest.mark.parametrize("asker", ["follower", "learner"])
def test_follower_gets_read_index_from_leader(asker):
    # "Followers can help offload the processing of read-only queries ... the follower would issue a
    # request to the leader that just asks for a current readIndex."
    voters, learners = ("abcd", "") if asker == "follower" else ("ac", "b")
    lead = leader(voters=voters, learners=learners)
    node = member("b", voters, learners=learners, entries=lead.entries())
    lead.propose(b"x")
    acknowledge(lead, "c")
    if asker == "follower":
        acknowledge(lead, "d")
    lead.tick()
    node.receive(lead.take(Heartbeat, "b")[-1])
    read = node.read()
    request = node.take_one(ReadIndex, "a")
    # "The leader would execute steps 1-3."
    lead.receive(request)
    assert lead.take(ReadIndexResponse) == []
    answer_heartbeat(lead, "b")
    answer_heartbeat(lead, "c")
    reply = lead.take_one(ReadIndexResponse, "b")
    assert (reply.granted, reply.index) == (True, 2)
    # "And the follower would execute steps 4 and 5."
    node.receive(reply)
    assert node.reads == {}
    node.receive(AppendEntries(1, "a", 1, 1, (entry(2, 1),), 2, 1))
    assert node.reads == {read: ReadReady(read, 2)}


def following(name="b", voters="abc", **options):
    """A follower of `a` in term 1, which has applied one entry."""
    node = member(name, voters, entries=[entry(1, 1)], applied_index=1, **options)
    node.receive(Heartbeat(1, "a", 1, 1))
    node.take()
    return node


def grant(node, request, index=1, *, term=None, granted=True):
    term = request.term if term is None else term
    node.receive(ReadIndexResponse(term, "a", request.request, granted, index))


def test_read_does_not_wait_for_an_earlier_request_or_share_its_response():
    node = following()
    first, second = node.read(), node.read()
    earlier, later = node.take(ReadIndex)
    grant(node, earlier)
    assert sorted(node.reads) == [first]
    grant(node, later)
    assert sorted(node.reads) == [first, second]


def test_response_also_covers_earlier_requests():
    # A leader answers only the newest of a follower's waiting requests.
    node = following()
    reads = [node.read() for _ in range(3)]
    grant(node, node.take(ReadIndex)[1])
    assert sorted(node.reads) == reads[:2]


def test_reads_are_given_up_together_if_a_later_request_got_a_lower_index():
    node = following()
    reads = [node.read(), node.read()]
    earlier, later = node.take(ReadIndex)
    grant(node, earlier, 2)
    grant(node, later, 1)
    node.receive(Heartbeat(2, "c", 1, 1))
    assert node.reads == {read: ReadRefused(read, "leader lost") for read in reads}


def test_only_the_newest_request_is_resent_and_no_later_read_joins_it():
    node = following(inflight_max=2)
    reads = [node.read(), node.read()]
    _, newest = node.take(ReadIndex)
    node.read()
    node.now_ms += HEARTBEAT_MS
    node.receive(Heartbeat(1, "a", 1, 2))
    assert node.take_one(ReadIndex) == newest
    grant(node, newest)  # This may be the response to the first copy.
    assert sorted(node.reads) == reads


def test_reads_beyond_the_limit_of_requests_share_the_next_request():
    node = following(inflight_max=1)
    first = [node.core.read_index(node.now_ms) for _ in range(10)]
    node.pump()
    later = [node.read() for _ in range(10)]
    request = node.take_one(ReadIndex)
    grant(node, request)
    assert sorted(node.reads) == first
    grant(node, node.take_one(ReadIndex))
    assert sorted(node.reads) == first + later


def test_response_to_another_request_is_dropped():
    # The read index in such a response may predate this request.
    node = following()
    node.read()
    request = node.take_one(ReadIndex)
    node.receive(ReadIndexResponse(1, "a", request.request - 1, granted=True, index=1))
    node.receive(ReadIndexResponse(1, "a", request.request + 1, granted=True, index=1))
    assert node.reads == {}


def test_request_ids_differ_after_restart():
    # A response to a request from before the restart may be too old for new reads.
    before, after = following(seed=1), following(seed=2)
    before.read()
    after.read()
    asked = [node.take_one(ReadIndex).request for node in (before, after)]
    assert abs(asked[0] - asked[1]) > 1000


def test_an_answer_that_comes_twice_counts_once():
    node = following()
    read = node.read()
    request = node.take_one(ReadIndex)
    grant(node, request)
    grant(node, request)
    assert list(node.reads) == [read]


def test_lost_request_is_resent_on_heartbeat():
    node = following()
    node.read()
    request = node.take_one(ReadIndex)
    node.receive(Heartbeat(1, "a", 1, 2))
    assert node.take(ReadIndex) == [], "the answer may be on its way"
    node.now_ms += HEARTBEAT_MS
    node.receive(Heartbeat(1, "a", 1, 3))
    assert node.take_one(ReadIndex) == request


def test_repeated_request_gets_current_read_index():
    lead = leader()
    lead.receive(ReadIndex(1, "b", 7))
    answer_heartbeat(lead, "c")
    assert lead.take_one(ReadIndexResponse).index == 1
    lead.propose(b"x")
    acknowledge(lead, "c")
    lead.receive(ReadIndex(1, "b", 7))
    answer_heartbeat(lead, "c")
    assert lead.take_one(ReadIndexResponse).index == 2


def test_leader_keeps_one_pending_request_per_follower():
    lead = leader(settled=False)
    for request in range(1000):
        lead.receive(ReadIndex(1, "b", request))
    assert len(lead.core._node.reads.forwarded) == 1


def test_unanswered_request_times_out():
    node = member("l", "abc", learners="l", entries=[entry(1, 1)], applied_index=1)
    node.receive(Heartbeat(1, "a", 1, 1))
    read = node.read()
    node.tick()
    assert node.reads == {read: ReadRefused(read, "no answer")}
    assert node.core.next_timer() is None


def test_pending_request_fails_when_leader_changes():
    node = following()
    read = node.read()
    node.receive(Heartbeat(2, "c", 1, 1))
    assert node.reads == {read: ReadRefused(read, "leader lost")}


def test_read_is_rejected_without_a_leader():
    node = member("b")
    read = node.read()
    assert node.reads == {read: ReadRefused(read, "no leader")}


def test_follower_denies_read_index_request():
    node = following()
    node.receive(ReadIndex(1, "c", 5))
    assert node.take_one(ReadIndexResponse, "c") == ReadIndexResponse(1, "b", 5, False, 0)


def test_request_with_stale_term_is_denied_with_current_term():
    lead = leader(entries=log_of(1, 2), term=4)
    lead.receive(ReadIndex(1, "b", 5))
    rejection = lead.take_one(ReadIndexResponse, "b")
    assert (rejection.term, rejection.granted) == (5, False)
    node = following()
    read = node.read()
    grant(node, node.take_one(ReadIndex), term=5, granted=False)
    assert node.core.current_term == 5
    assert node.reads == {read: ReadRefused(read, "leader lost")}


def test_request_with_later_term_deposes_leader():
    lead = leader()
    lead.receive(ReadIndex(9, "b", 5))
    assert (lead.role, lead.core.current_term) == (Role.FOLLOWER, 9)
    assert not lead.take_one(ReadIndexResponse, "b").granted


def test_request_from_non_member_is_denied():
    lead = leader()
    lead.receive(ReadIndex(1, "x", 5))
    assert not lead.take_one(ReadIndexResponse, "x").granted


def test_deposed_leader_denies_pending_requests():
    lead = leader(voters="abcde")
    lead.receive(ReadIndex(1, "b", 5))
    lead.read()
    lead.receive(ReadIndex(1, "c", 6))
    lead.receive(Heartbeat(2, "c", 1, 1))
    told = {m.request: m.granted for m in lead.take(ReadIndexResponse)}
    assert told == {5: False, 6: False}


def test_denied_request_fails_the_read():
    node = following()
    read = node.read()
    grant(node, node.take_one(ReadIndex), granted=False)
    assert node.reads == {read: ReadRefused(read, "leader lost")}


def test_later_term_fails_sent_and_queued_reads():
    node = following(voters="ab", inflight_max=1)
    asked = node.read()
    waiting = node.read()
    node.receive(HeartbeatResponse(2, "a", 1))  # a later term: the leader is lost
    assert node.reads[asked] == ReadRefused(asked, "leader lost")
    assert node.reads[waiting] == ReadRefused(waiting, "no leader")


# ---------------------------------------------------------------- unreached read index


def granted_beyond_the_log(**options):
    """Return a node with one entry, and a read that waits for entry 5. The time is 100 ms."""
    node = following(**options)
    node.tick(100)
    read = node.read()
    grant(node, node.take_one(ReadIndex), 5)
    assert node.reads == {}
    return node, read


@pytest.mark.parametrize("role", ["follower", "learner"])
def test_a_granted_read_is_given_up_when_the_leader_falls_silent(role):
    options = {} if role == "follower" else {"voters": "ac", "learners": "b"}
    node, read = granted_beyond_the_log(**options)
    node.tick(500)
    node.receive(Heartbeat(1, "a", 1, 2))
    # While the leader is in contact, the entries may still arrive.
    node.tick(500 + ELECTION_MS - 1)
    assert node.reads == {}
    assert node.core.next_timer() == 500 + ELECTION_MS
    node.tick()
    assert node.reads == {read: ReadRefused(read, "no answer")}
    assert node.core.status(node.now_ms).reads_pending == 0


def test_granted_read_times_out_without_further_leader_contact():
    node, read = granted_beyond_the_log(voters="ac", learners="b")
    assert node.core.next_timer() == 100 + ELECTION_MS
    second = node.read()
    assert node.core.next_timer() == 100 + ELECTION_MS, "the deadline of the second request"
    node.tick()
    assert node.reads == {read_id: ReadRefused(read_id, "no answer") for read_id in (read, second)}
    assert node.core.next_timer() is None


def test_read_with_committed_index_does_not_time_out():
    # The read waits only for the slow state machine, and does not depend on another node.
    node = following()
    node.slow_state = True
    node.receive(AppendEntries(1, "a", 1, 1, (entry(2, 1),), 2, 1))
    read = node.read()
    grant(node, node.take_one(ReadIndex), 2)
    later = node.read()
    grant(node, node.take_one(ReadIndex), 3)
    node.tick(2 * ELECTION_MS)
    assert node.reads == {later: ReadRefused(later, "no answer")}
    node.apply()
    node.pump()
    assert node.reads[read] == ReadReady(read, 2)


def test_granted_read_is_rejected_when_the_term_ends_before_its_index_commits():
    # The next leader's log may never reach the index.
    node, read = granted_beyond_the_log()
    node.receive(Heartbeat(2, "c", 1, 1))
    assert node.reads == {read: ReadRefused(read, "leader lost")}
    retry = node.read()
    grant(node, node.take_one(ReadIndex), 1)
    assert node.reads[retry] == ReadReady(retry, 1)


def test_removed_node_fails_granted_read_immediately():
    node, read = granted_beyond_the_log()
    node.receive(Removed(1, "a"))
    assert node.reads == {read: ReadRefused(read, "no leader")}
    assert node.core.next_timer() is None
