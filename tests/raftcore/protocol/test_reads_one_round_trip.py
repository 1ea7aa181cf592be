"""Tests of reads that a follower's own request confirms (docs/internals/read-index.md)."""

from __future__ import annotations

import pytest

from raftcore import (
    AddLearner,
    Entry,
    EntryKind,
    Membership,
    ReadReady,
    Remove,
    Role,
)
from raftcore.codec import encode_membership
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    ReadIndex,
    ReadIndexResponse,
)
from tests.support.core.cluster import (
    Cluster,
    acknowledge,
    answer_heartbeat,
    leader,
    log_of,
    member,
)


def request(node, follower="b", *, term=None, accepts_uncommitted=True):
    term = node.core.current_term if term is None else term
    return ReadIndex(term, follower, 7, accepts_uncommitted)


def granted(node, follower="b"):
    """Return the read indexes that the leader has sent to a follower."""
    return [reply.index for reply in node.take(ReadIndexResponse, follower) if reply.granted]


def joint(voters, outgoing):
    members = Membership(frozenset(voters), voters_outgoing=frozenset(outgoing))
    first = Entry(1, 1, EntryKind.MEMBERSHIP, 0, encode_membership(members))
    return leader(voters="".join(sorted({*voters, *outgoing})), entries=[first])


def changing(voters, change, **options):
    """Return a leader whose latest membership is not committed."""
    node = leader(voters=voters, **options)
    node.call(lambda core, now_ms: core.change_membership([change], now_ms))
    return node


def transferring():
    node = leader()
    node.call(lambda core, now_ms: core.transfer_leadership("c", now_ms))
    return node


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: leader(voters="ab"), id="two voters"),
        pytest.param(leader, id="three voters"),
        pytest.param(lambda: leader(witnesses="c"), id="the third voter is a witness"),
        pytest.param(lambda: joint("abc", "abd"), id="a majority of both halves"),
        pytest.param(lambda: changing("abc", AddLearner("d")), id="a learner is being added"),
        pytest.param(lambda: changing("abcd", Remove("d")), id="a fourth voter is being removed"),
        pytest.param(transferring, id="during a transfer"),
    ],
)
def test_request_that_completes_a_quorum_is_granted_without_heartbeats(make):
    node = make()
    node.receive(request(node))
    assert granted(node) == [node.core.commit_index]
    assert node.take(Heartbeat) == []


@pytest.mark.parametrize(
    "make",
    [
        pytest.param(lambda: leader(voters="abcd"), id="four voters"),
        pytest.param(lambda: leader(voters="abcde"), id="five voters"),
        pytest.param(lambda: leader(voters="acd", learners="b"), id="a learner"),
        pytest.param(lambda: joint("abc", "acd"), id="no majority of the outgoing voters"),
        pytest.param(lambda: joint("acd", "abc"), id="no majority of the new voters"),
        pytest.param(lambda: changing("abc", Remove("a")), id="the leader is being removed"),
    ],
)
def test_request_that_completes_no_quorum_waits_for_heartbeats(make):
    node = make()
    node.receive(request(node))
    assert granted(node) == []
    for name in sorted(node.core.membership.members - {"a"}):
        answer_heartbeat(node, name)
    assert granted(node) == [node.core.commit_index]


def test_request_from_an_earlier_term_confirms_nothing():
    node = leader(entries=log_of(1))
    node.receive(request(node, term=1))
    assert granted(node) == []


def test_new_leader_grants_a_request_as_soon_as_it_has_committed_an_entry():
    node = leader(entries=log_of(1), settled=False)
    node.receive(request(node))
    assert granted(node) == []
    acknowledge(node, "c")
    assert granted(node) == [2]


def test_request_confirms_no_other_read():
    # The request may have been in the network since before another leader was elected.
    node = leader(learners="l")
    node.read()
    node.core.read_index(node.now_ms)
    node.core.receive(request(node, "l"), node.now_ms)
    node.receive(request(node))
    answer_heartbeat(node, "l")
    assert (granted(node), granted(node, "l"), node.reads) == ([1], [], {})


def test_request_that_meets_the_periodic_heartbeat_does_not_join_its_round():
    node = leader()
    node.core.receive(request(node), node.now_ms)
    node.tick()
    assert granted(node) == [1]


# ---------------------------------------------------------------------- with early commits


def behind_a_follower():
    """Return a leader that has committed entry 2, while c may have committed entry 3."""
    node = leader()
    node.propose(b"x")
    for follower, session in (("b", 1), ("c", 2)):
        node.receive(AppendEntriesResponse(1, follower, session, True, 2, commits_early=True))
    node.call(lambda core, now_ms: core.hurry("c", now_ms))
    node.propose(b"y")
    node.take()
    return node


def test_read_index_covers_early_commits_and_the_follower_can_commit_it_too():
    node = behind_a_follower()
    node.receive(request(node))
    assert (granted(node), node.core.commit_index) == ([3], 2)
    assert node.take_one(AppendEntries, "b").leader_stable == 3


def test_reader_is_told_of_no_durable_entries_beyond_its_read_index():
    node = behind_a_follower()
    node.now_ms += node.core._node.config.election_timeout_ms
    node.propose(b"z")
    node.take()
    node.receive(request(node))
    assert node.take_one(AppendEntries, "b").leader_stable == 3


def test_follower_of_earlier_release_gets_only_a_committed_index():
    node = behind_a_follower()
    node.receive(request(node, accepts_uncommitted=False))
    answer_heartbeat(node, "b")
    assert granted(node) == []
    acknowledge(node, "c")
    assert granted(node) == [3]
    node.receive(request(node, accepts_uncommitted=False))
    assert granted(node) == [3], "a committed index needs no heartbeats"


# ---------------------------------------------------------------------- in a cluster


def one_way_trips(cluster, node):
    """Read on a node, and return the result and how many message delays the read took."""
    read = node.read()
    trips = 0
    while read not in node.reads:
        assert cluster.deliver_once(), "the read waits for a timer"
        trips += 1
    return node.reads[read], trips


@pytest.mark.parametrize("gather_ms", [0, 20])
@pytest.mark.parametrize("writers", ["", "a", "b", "c", "abc"])
@pytest.mark.parametrize("reader", "abc")
def test_read_takes_one_round_trip_on_any_of_three_voters(reader, writers, gather_ms):
    cluster = Cluster(gather_ms=gather_ms)
    lead = cluster.elect()
    for delay in [0, 1, 2, 3] * 3:
        for writer in writers:
            lead.core.hurry(writer, cluster.now_ms)
            lead.propose(b"x")
        for _ in range(delay):
            cluster.deliver_once()
        committed = max(node.core.commit_index for node in cluster.members.values())
        result, trips = one_way_trips(cluster, cluster[reader])
        assert isinstance(result, ReadReady)
        assert result.index >= committed
        assert trips == 2


def test_follower_that_voted_in_a_later_term_gets_no_read_index_from_the_old_leader():
    cluster = Cluster()
    old = cluster.elect()
    new, reader = (node for node in cluster.members.values() if node is not old)
    reader.read()
    delayed = reader.take_one(ReadIndex)
    old.call(lambda core, now_ms: core.transfer_leadership(new.name, now_ms))
    cluster.lose = lambda sender, send: send.to == old.name
    cluster.settle()
    index, _ = new.propose(b"x")
    cluster.settle()
    assert (old.role, new.core.commit_index) == (Role.LEADER, index)

    read = reader.read()
    old.receive(delayed)
    reader.receive(old.take_one(ReadIndexResponse))
    assert read not in reader.reads
    cluster.settle()
    assert reader.reads[read] == ReadReady(read, index)


# -- A last index that the driver has obtained from the leader


@pytest.mark.parametrize(
    ("voters", "on_leader", "on_follower"),
    [("ab", False, True), ("abc", False, True), ("abcd", False, False), ("abcde", False, False)],
)
def test_last_index_is_a_read_index_where_two_nodes_are_a_quorum(voters, on_leader, on_follower):
    cluster = Cluster(voters)
    leading = cluster.elect()
    cluster.run_for(500)
    for node in cluster.members.values():
        expected = on_leader if node is leading else on_follower
        assert node.core.is_read_index(leading.name, leading.core.last_index) == expected


@pytest.mark.parametrize(
    ("membership", "expected"),
    [
        (Membership(frozenset("acd"), learners=frozenset("b")), False),
        (Membership(frozenset("a"), learners=frozenset("b")), True),
        (Membership(frozenset("abc"), voters_outgoing=frozenset("ade")), False),
        (Membership(frozenset("abc"), voters_outgoing=frozenset("abd")), True),
        (Membership(frozenset("bcd")), False),
    ],
    ids=["learner", "only voter", "one half", "both halves", "leader removes itself"],
)
def test_last_index_is_judged_by_the_membership_that_comes_with_it(membership, expected):
    node = member("b")
    change = Entry(1, 1, EntryKind.MEMBERSHIP, 0, encode_membership(membership))
    node.receive(AppendEntries(1, "a", 0, 0, (change,), leader_commit=1, session=1))
    assert node.core.is_read_index("a", 1) == expected


def test_last_index_is_a_read_index_only_once_it_is_committed():
    node = member("b")
    entries = tuple(log_of(1, 1))
    node.receive(AppendEntries(1, "a", 0, 0, entries, leader_commit=1, session=1))
    assert [node.core.is_read_index("a", index) for index in (1, 2, 3)] == [True, False, False]


def test_last_index_of_an_earlier_leader_or_term_is_no_read_index():
    node = member("b")
    node.receive(AppendEntries(2, "a", 0, 0, tuple(log_of(1, 2)), leader_commit=2, session=1))
    grants = [("a", 2), ("c", 2), ("a", 1)]
    assert [node.core.is_read_index(*grant) for grant in grants] == [True, False, False]
