"""Tests of election priorities and of priority-based leadership transfer."""

from __future__ import annotations

from itertools import pairwise

import pytest

from raftcore import Config, Role
from raftcore.messages import (
    Heartbeat,
    HeartbeatResponse,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raftcore.protocol.priority import SKIPPED_ELECTIONS_MAX
from tests.support.core.changing import ChangingCluster
from tests.support.core.cluster import (
    ELECTION_MS,
    HEARTBEAT_MS,
    Cluster,
    Member,
    acknowledge,
    leader,
    member,
)


def answer(node: Member, **priorities: int) -> None:
    """Deliver a response to the latest heartbeat from each follower, with its priority."""
    term = node.core.current_term
    sequence = node.core._node.leader_state.sequence
    for follower, priority in priorities.items():
        node.receive(HeartbeatResponse(term, follower, sequence, priority))


def lead_for(node: Member, duration_ms: int, **priorities: int) -> None:
    end_ms = node.now_ms + duration_ms
    while node.now_ms < end_ms:
        answer(node, **priorities)
        node.tick()


def cluster_of(seed: int = 1, **priorities: int) -> Cluster:
    """Return a cluster whose members have the given priorities."""
    cluster = ChangingCluster("abc", seed=seed)
    for name, priority in priorities.items():
        cluster.members[name] = member(name, "abc", seed=seed, priority=priority)
    return cluster


def test_heartbeat_carries_number_of_higher_priority_followers():
    node = leader("a", "abcd")
    lead_for(node, HEARTBEAT_MS, b=1, c=5, d=9)
    node.take()
    answer(node, b=1, c=5, d=9)
    node.tick()
    beats = {send.to: send.message.ahead for send in node.sent}
    assert beats == {"b": 2, "c": 1, "d": 0}


def test_a_silent_follower_does_not_delay_the_others():
    node = leader("a", "abcd")
    lead_for(node, 2 * ELECTION_MS, b=1, c=5, d=9)
    lead_for(node, 2 * ELECTION_MS, b=1, c=5)
    node.take()
    node.tick()
    beats = {send.to: send.message.ahead for send in node.sent}
    assert beats == {"b": 1, "c": 0, "d": 0}


def test_follower_delays_election_for_higher_priority_followers():
    node = member("b")
    node.receive(Heartbeat(1, "a", 0, 1, ahead=1))
    due_ms = node.core.next_timer()
    assert 2 * ELECTION_MS <= due_ms < 3 * ELECTION_MS
    node.receive(Heartbeat(1, "a", 0, 2, ahead=0))
    assert ELECTION_MS <= node.core.next_timer() < 2 * ELECTION_MS


def test_priority_delay_is_bounded():
    node = member("b")
    node.receive(Heartbeat(1, "a", 0, 1, ahead=1000))
    assert node.core.next_timer() < 4 * ELECTION_MS


def test_priority_delay_applies_only_to_first_election_timeout():
    node = member("b")
    node.receive(Heartbeat(1, "a", 0, 1, ahead=2))
    node.tick()
    assert node.role is Role.PRE_CANDIDATE
    assert node.core._node.election_due_ms < node.now_ms + 2 * ELECTION_MS


@pytest.mark.parametrize("seed", range(10))
def test_highest_priority_survivor_is_elected(seed):
    cluster = cluster_of(seed, a=1, b=3, c=2)
    cluster.run(lambda: [node.name for node in cluster.leaders] == ["b"])
    cluster.run_for(ELECTION_MS)
    cluster.cut = {"b"}
    cluster.run(lambda: any(cluster[name].role is Role.LEADER for name in "ac"))
    assert cluster["c"].role is Role.LEADER


def test_priority_zero_node_skips_elections():
    node = member("b", priority=0)
    for _ in range(SKIPPED_ELECTIONS_MAX):
        node.tick()
    assert node.now_ms >= SKIPPED_ELECTIONS_MAX * ELECTION_MS
    assert (node.role, node.core.current_term, node.sent) == (Role.FOLLOWER, 0, [])


def test_hearing_from_a_leader_resets_skipped_elections():
    node = member("b", priority=0)
    for sequence in range(10):
        node.receive(Heartbeat(1, "a", 0, sequence))
        for _ in range(SKIPPED_ELECTIONS_MAX):
            node.tick()
        assert node.role is Role.FOLLOWER


def test_node_campaigns_after_skipping_the_maximum_and_winning_resets_the_count():
    node = member("b", priority=0)
    for _ in range(SKIPPED_ELECTIONS_MAX + 1):
        node.tick()
    assert node.role is Role.PRE_CANDIDATE
    node.receive(PreVoteResponse(1, "a", granted=True))
    node.receive(RequestVoteResponse(1, "a", granted=True))
    assert node.role is Role.LEADER
    node.receive(HeartbeatResponse(2, "c", 1))
    for _ in range(SKIPPED_ELECTIONS_MAX):
        node.tick()
    assert node.role is Role.FOLLOWER


@pytest.mark.parametrize("seed", range(5))
def test_priority_zero_node_with_longest_log_leads_until_others_catch_up(seed):
    """The other node needs b's vote and cannot get it, so b must campaign to avoid an outage."""
    cluster = cluster_of(seed, a=2, b=0, c=1)
    cluster.run(lambda: [node.name for node in cluster.leaders] == ["a"])
    cluster.cut = {"c"}
    cluster["a"].propose(b"only b has it beside the leader")
    cluster.settle()
    committed = cluster["a"].core.commit_index
    cluster.cut = {"a"}
    cluster.run(lambda: cluster["b"].role is Role.LEADER)
    cluster.run(lambda: cluster["c"].role is Role.LEADER)
    assert cluster["c"].core.commit_index > committed


def test_a_cluster_of_priority_0_elects_a_leader():
    cluster = cluster_of(a=0, b=0, c=0)
    cluster.elect()


def test_priority_zero_node_forgets_silent_leader():
    node = member("b", priority=0)
    node.receive(Heartbeat(1, "a", 0, 1))
    assert node.core.leader == "a"
    node.tick()
    assert node.core.leader is None


def test_only_voter_leads_despite_priority_zero():
    assert leader("a", "a", priority=0).role is Role.LEADER


def test_a_node_of_priority_0_campaigns_when_asked():
    node = member("b", priority=0)
    node.receive(TimeoutNow(1, "a"))
    assert node.role is Role.CANDIDATE


def test_leader_transfers_to_higher_priority_follower():
    node = leader("a", priority=2)
    lead_for(node, 5 * ELECTION_MS, b=2, c=3)
    assert node.take(TimeoutNow, "b") == []
    assert node.take(TimeoutNow, "c") != []


def test_priority_transfer_is_delayed():
    # Otherwise a flapping node would take over the leadership each time it returns.
    node = leader("a", priority=2)
    lead_for(node, 3 * ELECTION_MS, b=2, c=3)
    assert node.take(TimeoutNow) == []


def test_no_priority_transfer_to_lagging_follower():
    node = leader("a", priority=2)
    node.propose(b"x")
    acknowledge(node, "b")
    lead_for(node, 6 * ELECTION_MS, b=2, c=3)
    assert node.take(TimeoutNow) == []
    assert not node.core.status(node.now_ms).transferring


def test_no_priority_transfer_to_unresponsive_follower():
    node = leader("a", priority=2)
    lead_for(node, ELECTION_MS, b=2, c=3)
    lead_for(node, 6 * ELECTION_MS, b=2)
    assert node.take(TimeoutNow) == []


def test_failed_priority_transfer_is_retried_with_backoff():
    node = leader("a", priority=2)
    offers = []
    transferring = False
    while node.now_ms < 70 * ELECTION_MS:
        answer(node, b=2, c=3)
        node.tick()
        before = transferring
        transferring = node.core.status(node.now_ms).transferring
        if transferring and not before:
            offers.append(node.now_ms)
    gaps = [later - earlier for earlier, later in pairwise(offers)]
    assert len(gaps) >= 2
    assert all(later > 1.5 * earlier for earlier, later in pairwise(gaps))


def test_priority_transfer_backoff_persists_across_terms():
    """A preferred voter that the other nodes cannot reach forces an election that it cannot win."""

    def offered_after(limit: int) -> int:
        begin_ms = node.now_ms
        while not node.take(TimeoutNow, "c"):
            assert node.now_ms < begin_ms + limit * ELECTION_MS
            lead_for(node, HEARTBEAT_MS, b=2, c=3)
        return (node.now_ms - begin_ms) // ELECTION_MS

    def elected_again() -> None:
        while node.role is not Role.PRE_CANDIDATE:
            node.tick()
        term = node.core.current_term + 1
        node.receive(PreVoteResponse(term, "b", granted=True))
        node.receive(RequestVoteResponse(term, "b", granted=True))
        for voter in "bc":
            acknowledge(node, voter)

    node = leader("a", priority=2)
    assert offered_after(6) == 4
    for expected in (8, 16):
        last = (node.core.last_index, node.core.current_term)
        node.receive(RequestVote(node.core.current_term + 1, "c", *last, transfer=True))
        assert node.role is Role.FOLLOWER
        elected_again()
        assert offered_after(3 * expected) == expected
    # The backoff is reset once the preferred voter has been leader.
    last = (node.core.last_index, node.core.current_term)
    node.receive(RequestVote(node.core.current_term + 1, "c", *last, transfer=True))
    node.receive(Heartbeat(node.core.current_term, "c", 0, 1))
    elected_again()
    assert offered_after(6) == 4


def test_leadership_settles_on_highest_priority_node():
    cluster = cluster_of(a=1, b=2, c=3)
    cluster.elect()
    cluster.run(lambda: [node.name for node in cluster.leaders] == ["c"])
    term = cluster["c"].core.current_term
    cluster.run_for(60 * ELECTION_MS)
    assert [node.name for node in cluster.leaders] == ["c"]
    assert cluster["c"].core.current_term == term


def test_low_priority_node_can_still_become_candidate():
    node = member("b", priority=1)
    node.receive(Heartbeat(1, "a", 0, 1, ahead=2))
    node.tick()
    node.receive(PreVoteResponse(2, "c", granted=True))
    assert node.role is Role.CANDIDATE


def test_negative_priority_is_rejected():
    with pytest.raises(ValueError, match="priority"):
        Config("a", priority=-1)
