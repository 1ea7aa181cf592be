"""Tests of batching: a leader sends urgent entries at once, and the rest once per interval."""

from __future__ import annotations

import pytest

from raftcore import AddLearner
from raftcore.messages import AppendEntries, Heartbeat, ReadIndex
from tests.support.core.cluster import ELECTION_MS, acknowledge, answer_heartbeat, leader

GATHER_MS = 20


def sent(node, to):
    """Return the entry indexes and the commit index of each AppendEntries sent to `to`."""
    return [
        ([entry.index for entry in message.entries], message.leader_commit)
        for message in node.take(AppendEntries, to)
    ]


def batching(voters="abc"):
    """Return a leader whose followers have acknowledged entry 2 in alphabetical order."""
    node = leader(voters=voters, gather_ms=GATHER_MS)
    node.tick(node.now_ms + GATHER_MS)
    node.propose(b"x")
    for follower in voters[1:]:
        assert sent(node, follower) == [([2], 1)], "after a pause all get it at once"
        acknowledge(node, follower)
    return node


def commit(node, follower):
    index, _ = node.propose(b"x")
    acknowledge(node, follower)
    assert node.core.commit_index == index


@pytest.mark.parametrize(("voters", "quick"), [("ab", "b"), ("abc", "b"), ("abcde", "bc")])
def test_entries_are_sent_immediately_only_to_the_fastest_majority(voters, quick):
    node = batching(voters)
    node.propose(b"x")
    assert "".join(voter for voter in voters[1:] if sent(node, voter)) == quick


def test_all_followers_get_entries_within_the_batching_interval():
    node = batching()
    began_ms = node.now_ms
    commit(node, "b")
    commit(node, "b")
    assert sent(node, "b") == [([3], 1), ([4], 1)]
    node.tick()
    assert node.now_ms <= began_ms + GATHER_MS
    assert (sent(node, "b"), sent(node, "c")) == ([([], 4)], [([3, 4], 4)])


def test_leader_does_not_wake_up_for_an_interval_with_nothing_to_send():
    node = batching()
    node.tick()
    assert (sent(node, "b"), sent(node, "c")) == ([([], 2)], [([], 2)])
    node.call(lambda core, now: None)
    assert node.core.next_timer() > node.now_ms + GATHER_MS


def test_another_follower_replaces_a_fast_follower_that_fails():
    node = batching()
    node.propose(b"x")
    node.tick()
    assert sent(node, "c") == [([3], 2)]
    acknowledge(node, "c")
    node.propose(b"x")
    assert sent(node, "c") == [([4], 2)]


@pytest.mark.parametrize(
    "reason",
    [
        pytest.param(lambda core, now: core.hurry("c", now), id="hurry"),
        pytest.param(lambda core, now: core.transfer_leadership("c", now), id="transfer"),
        pytest.param(
            lambda core, now: core.receive(ReadIndex(core.current_term, "c", 1), now), id="read"
        ),
    ],
)
def test_batch_is_flushed_when_follower_is_waiting_for_it(reason):
    node = batching()
    commit(node, "b")
    node.call(reason)
    assert sent(node, "c") == [([3], 3)]


def test_hurry_reports_whether_it_may_have_released_a_batch():
    node = batching()
    times_ms = [node.now_ms, node.now_ms + ELECTION_MS - 1, node.now_ms + 2 * ELECTION_MS - 1]
    assert [node.core.hurry("c", now_ms) for now_ms in times_ms] == [True, False, True]


def test_read_on_a_follower_does_not_suspend_batching():
    node = batching()
    commit(node, "b")
    node.receive(ReadIndex(node.core.current_term, "c", 1))
    assert sent(node, "c") == [([3], 3)]
    commit(node, "b")
    assert sent(node, "c") == []


def confirmed_by_b():
    """Return a leader whose latest read was confirmed by b, and then by c."""
    node = batching()
    node.read()
    answer_heartbeat(node, "b")
    answer_heartbeat(node, "c")
    node.take()
    return node


def test_leader_asks_only_the_fastest_majority_to_confirm_reads():
    node = confirmed_by_b()
    commit(node, "b")
    read = node.read()
    assert node.take_one(Heartbeat, "b").leader_commit == 1, "commits stay batched"
    answer_heartbeat(node, "b")
    assert read in node.reads
    node.tick(node.now_ms + GATHER_MS)
    assert node.take(Heartbeat) == []


def test_another_follower_confirms_reads_if_the_fastest_fails():
    node = confirmed_by_b()
    node.tick()
    began_ms = node.now_ms
    read = node.read()
    node.tick()
    assert node.now_ms <= began_ms + GATHER_MS
    assert node.take(Heartbeat, "c")
    answer_heartbeat(node, "c")
    assert read in node.reads
    node.take()
    node.read()
    assert [send.to for send in node.sent] == ["c"]


def test_membership_entry_is_sent_immediately_with_current_commit_index():
    node = batching()
    node.call(lambda core, now: core.change_membership([AddLearner("d")], now))
    assert sent(node, "b") == sent(node, "c") == [([3], 2)]


def test_idle_leader_wakes_only_for_heartbeats():
    node = batching()
    node.tick()
    node.tick()
    assert node.core.next_timer() > node.now_ms + GATHER_MS
