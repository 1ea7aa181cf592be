"""Tests of early commit by a follower that forms a quorum together with its leader."""

from __future__ import annotations

import pytest

from raftcore import Entry, EntryKind, Membership, ReadReady, ReadRefused
from raftcore.codec import encode_membership
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    ReadIndex,
    ReadIndexResponse,
    RequestVote,
)
from tests.support.core.cluster import (
    ELECTION_MS,
    acknowledge,
    answer_heartbeat,
    entry,
    leader,
    log_of,
    member,
    membership_entry,
)

# ---------------------------------------------------------------------- on a follower


def follower(voters="abc", **options):
    """Return node b, which has committed entry 1 of term 1."""
    return member("b", voters, entries=log_of(1), applied_index=1, **options)


def append(*entries, stable, term=1, after=(1, 1), commit=1):
    return AppendEntries(term, "a", *after, entries, commit, 1, stable)


@pytest.mark.parametrize("voters", ["ab", "abc"])
def test_a_follower_commits_what_both_disks_hold(voters):
    node = follower(voters, slow_disk=True)
    node.receive(append(entry(2, 1), stable=0))
    node.receive(append(entry(3, 1), entry(4, 1), stable=3, after=(2, 1)))
    assert node.core.commit_index == 1
    node.write_and_pump(1)
    assert node.core.commit_index == 2
    node.write_and_pump()
    assert node.core.commit_index == 3
    node.receive(append(stable=4, after=(4, 1)))
    assert [log_entry.index for log_entry in node.applied] == [2, 3, 4]


def test_late_message_does_not_lower_leader_stable_index():
    node = follower(slow_disk=True)
    node.receive(append(entry(2, 1), entry(3, 1), stable=3))
    node.receive(append(entry(2, 1), stable=2))
    node.write_and_pump()
    assert node.core.commit_index == 3


def joint(voters, outgoing):
    members = Membership(frozenset(voters), voters_outgoing=frozenset(outgoing))
    first = Entry(1, 1, EntryKind.MEMBERSHIP, 0, encode_membership(members))
    return member("b", entries=[first], applied_index=1)


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: follower("abcd"), id="four voters"),
        pytest.param(lambda: follower("abcde"), id="five voters"),
        pytest.param(lambda: follower("acd", learners="b"), id="a learner"),
        pytest.param(lambda: follower("acd"), id="the message is for the machine's former id"),
        pytest.param(lambda: follower("bcd"), id="the leader is no voter"),
        pytest.param(lambda: follower(witnesses="b"), id="a witness"),
        pytest.param(lambda: joint("abc", "acd"), id="no majority of the outgoing voters"),
        pytest.param(lambda: joint("acd", "abc"), id="no majority of the new voters"),
    ],
)
def test_follower_without_quorum_with_leader_does_not_commit_early(make):
    node = make()
    node.receive(append(entry(2, 1), stable=2))
    assert (node.core.commit_index, node.core.last_index) == (1, 2)
    assert not node.take_one(AppendEntriesResponse).commits_early


def test_follower_does_not_commit_early_during_membership_change():
    node = follower("abcd")
    node.receive(append(membership_entry(2, 1, "abc"), entry(3, 1), stable=3))
    assert node.core.commit_index == 1
    assert not node.take_one(AppendEntriesResponse).commits_early
    node.receive(append(entry(4, 1), stable=3, after=(3, 1), commit=2))
    assert node.core.commit_index == 3
    assert node.take_one(AppendEntriesResponse).commits_early


def test_an_entry_of_an_earlier_term_is_committed_only_with_one_of_this_term():
    node = follower()
    node.receive(append(entry(2, 1), stable=2, term=3))
    assert node.core.commit_index == 1
    node.receive(append(entry(3, 3), stable=3, term=3, after=(2, 1)))
    assert node.core.commit_index == 3


def test_entry_stored_after_a_later_vote_is_not_committed_early():
    # Figure 8: c leads term 2 with b's vote, and has its own entry 2. Then a leads term 3, and b
    # stores a's old entry 2. c can still win term 4 and replace it.
    node = follower(slow_disk=True)
    node.receive(append(entry(2, 1), stable=2))
    node.receive(RequestVote(2, "c", 2, 1, transfer=True))
    node.receive(append(stable=0, term=3, after=(2, 1)))
    node.write_and_pump()
    assert node.core.commit_index == 1


def test_stable_index_of_previous_leader_is_ignored_in_new_term():
    node = follower(slow_disk=True)
    node.receive(append(entry(2, 1), entry(3, 1), stable=3))
    node.receive(append(entry(2, 2), entry(3, 2), stable=2, term=2))
    node.write_and_pump()
    assert node.core.commit_index == 2


def test_follower_keeps_commit_index_higher_than_the_leaders():
    node = follower()
    node.receive(append(entry(2, 1), stable=2))
    node.receive(Heartbeat(1, "a", 1, 1))
    node.receive(append(entry(2, 1), entry(3, 2), stable=0, term=2))
    assert (node.core.commit_index, node.terms()) == (2, [1, 1, 2])


# ---------------------------------------------------------------------- on the leader


def acknowledge_early(node, *, commits_early=True):
    term = node.core.current_term
    last_index = node.core.last_index
    node.receive(AppendEntriesResponse(term, "b", 1, True, last_index, commits_early=commits_early))


def hurrying(*, commits_early=True, **options):
    """Return a leader that has committed entry 2 and knows that clients of b are waiting."""
    node = leader(**options)
    node.propose(b"x")
    acknowledge_early(node, commits_early=commits_early)
    node.call(lambda core, now_ms: core.hurry("b", now_ms))
    node.take()
    return node


def told(node):
    """Return (entry indexes, commit index, leader's stable index) for each message to b."""
    return [
        (
            [log_entry.index for log_entry in message.entries],
            message.leader_commit,
            message.leader_stable,
        )
        for message in node.take(AppendEntries, "b")
    ]


def test_the_leader_reports_its_sync_instead_of_the_commit():
    node = hurrying()
    node.slow_disk = True
    node.propose(b"x")
    assert told(node) == [([3], 2, 2)]
    assert node.core.announces_writes
    node.write_and_pump()
    assert told(node) == [([], 2, 3)]
    acknowledge_early(node)
    assert (node.core.commit_index, told(node)) == (3, [])


def test_a_follower_that_can_no_longer_count_is_told_of_the_commit():
    node = hurrying()
    node.propose(b"x")
    node.take()
    acknowledge_early(node, commits_early=False)
    assert told(node) == [([], 3, 0)]


def test_follower_of_earlier_release_is_sent_the_commit_index():
    node = hurrying(commits_early=False)
    node.propose(b"x")
    acknowledge(node, "b")
    assert told(node) == [([3], 2, 0), ([], 3, 0)]


def test_follower_without_waiting_clients_is_sent_the_commit_index():
    node = hurrying()
    node.now_ms += ELECTION_MS
    node.propose(b"x")
    assert not node.core.announces_writes
    acknowledge_early(node)
    assert told(node) == [([3], 2, 0), ([], 3, 0)]


def test_the_leader_reports_no_more_than_it_has_sent():
    node = hurrying(inflight_max=1)
    node.propose(b"x")
    node.propose(b"y")
    assert told(node) == [([3], 2, 2), ([], 2, 3)]


@pytest.mark.parametrize("lease_reads", [False, True])
def test_reads_wait_until_the_leader_has_committed_what_a_follower_may_have(lease_reads):
    node = hurrying(lease_reads=lease_reads)
    answer_heartbeat(node, "c")
    node.propose(b"x")
    node.core.receive(ReadIndex(node.core.current_term, "c", 7), node.now_ms)
    read = node.read()
    answer_heartbeat(node, "c")
    assert (node.reads, node.take(ReadIndexResponse)) == ({}, [])
    acknowledge_early(node)
    assert node.reads == {read: ReadReady(read, 3)}
    assert node.take_one(ReadIndexResponse).index == 3


def test_reads_do_not_wait_for_entries_that_no_follower_can_have_committed():
    node = hurrying()
    node.slow_disk = True
    node.propose(b"x")
    read = node.read()
    answer_heartbeat(node, "c")
    assert node.reads == {read: ReadReady(read, 2)}


def test_a_read_that_waits_for_a_commit_ends_with_the_leaders_term():
    node = hurrying()
    node.propose(b"x")
    read = node.read()
    answer_heartbeat(node, "c")
    node.receive(Heartbeat(node.core.current_term + 1, "c", 2, 1))
    assert node.reads == {read: ReadRefused(read, "leader lost")}
