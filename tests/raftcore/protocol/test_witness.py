"""Tests of witnesses, which are voters that store no command data."""

from __future__ import annotations

from itertools import combinations

import pytest

from raftcore import (
    AddLearner,
    ChangeRefused,
    EntryKind,
    InvariantViolation,
    Promote,
    Remove,
    Role,
    TransferRefused,
)
from raftcore.codec import encode_membership
from raftcore.messages import (
    AppendEntries,
    HeartbeatResponse,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from tests.raftcore.protocol.witnesses import leader, sent_to, witnessed
from tests.support.core.changing import ChangingCluster, of
from tests.support.core.cluster import (
    ELECTION_MS,
    Member,
    acknowledge,
    answer_heartbeat,
    entry,
    member,
    start,
)

AS_MEMBERS = EntryKind.MEMBERSHIP


def witness() -> Member:
    """Return a witness that has received a membership entry and a command."""
    node = member("w", "abw", witnesses="w")
    first = entry(1, 1, encode_membership(of("abw", witnesses="w")), AS_MEMBERS)
    node.receive(AppendEntries(1, "a", 0, 0, (first, entry(2, 1, b"data")), 0, 1))
    return node


def let_pass(node: Member, duration_ms: int, *answering: str) -> None:
    end_ms = node.now_ms + duration_ms
    while node.now_ms < end_ms:
        for name in answering:
            answer_heartbeat(node, name)
        node.tick()


# ------------------------------------------------------------------ what a witness stores


def test_a_witness_is_sent_no_data():
    node = leader()
    node.propose(b"data")
    acknowledge(node, "b")
    (message,) = node.take(AppendEntries, "w")
    assert [(e.index, e.term, e.kind, e.data) for e in message.entries] == [
        (2, 1, EntryKind.WITNESSED, b"")
    ]
    (for_data,) = {m.entries for m in node.take(AppendEntries, "b") if m.entries}
    assert for_data[0].data == b"data"


def test_witness_discards_data_that_it_is_sent():
    node = witness()
    assert [(e.kind, e.data) for e in node.entries()][1:] == [(EntryKind.WITNESSED, b"")]


def test_witness_keeps_membership_entries():
    assert witness().core.membership == of("abw", witnesses="w")


def test_witness_denies_vote_to_candidate_with_shorter_log():
    # "The voter denies its vote if its own log is more up-to-date than that of the candidate"
    # (paper §5.4.1).
    node = witness()
    node.now_ms += 2 * ELECTION_MS
    node.receive(RequestVote(2, "b", 1, 1))
    assert not node.take_one(RequestVoteResponse).granted
    node.receive(RequestVote(3, "b", 2, 1))
    assert node.take_one(RequestVoteResponse).granted


def test_witness_never_campaigns():
    node = witness()
    node.receive(TimeoutNow(1, "a"))
    node.core.handle_timer(100 * ELECTION_MS)
    assert (node.role, node.core.current_term) == (Role.FOLLOWER, 1)
    assert node.core.next_timer() is None


def test_no_leader_hands_over_to_a_witness():
    node = leader()
    with pytest.raises(TransferRefused) as caught:
        node.core.transfer_leadership("w", node.now_ms)
    assert caught.value.reason == "witness"
    answer_heartbeat(node, "w")
    with pytest.raises(TransferRefused) as caught:
        node.core.transfer_leadership(None, node.now_ms)
    assert caught.value.reason == "nobody"


def test_witness_priority_does_not_trigger_transfer():
    node = leader()
    end_ms = node.now_ms + 8 * ELECTION_MS
    while node.now_ms < end_ms:
        term = node.core.current_term
        sequence = node.core._node.leader_state.sequence
        node.receive(HeartbeatResponse(term, "w", sequence, 9))
        node.receive(HeartbeatResponse(term, "b", sequence, 1))
        node.tick()
    assert node.take(TimeoutNow) == []


def test_witness_rejects_reads():
    node = witness()
    read_id = node.read()
    assert node.reads[read_id].reason == "witness"


# ------------------------------------------------------------------ mismatched roles


def test_witness_setting_cannot_change_across_restart():
    disk = witness().disk
    with pytest.raises(InvariantViolation, match="as a regular member"):
        start("w", disk, "abw")
    with pytest.raises(InvariantViolation, match="a witness"):
        founders = entry(1, 1, encode_membership(of("abw")), AS_MEMBERS)
        start("w", member("w", "abw", entries=[founders]).disk, "abw", witnesses="w")


def test_witness_acknowledgement_does_not_count_for_data_voter():
    # Node b runs as a witness, but the leader's membership mistakenly lists it as a data voter.
    node = member("a", "abc")
    node.tick()
    node.receive(PreVoteResponse(1, "b", granted=True))
    node.receive(RequestVoteResponse(1, "b", granted=True))
    witnessed(node, "b")
    assert node.core.commit_index == 0
    acknowledge(node, "b")
    assert node.core.commit_index == 1


def test_data_node_ignores_entries_without_data():
    node = member("b")
    bare = entry(1, 1, b"", EntryKind.WITNESSED)
    node.receive(AppendEntries(1, "a", 0, 0, (bare,), 1, 1))
    assert node.core.leader == "a"
    assert (node.core.last_index, node.core.commit_index, node.sent) == (0, 0, [])


def test_witnesses_cannot_form_a_majority():
    node = leader()
    with pytest.raises(ChangeRefused) as caught:
        node.core.change_membership([Remove("a"), Remove("b")], node.now_ms)
    assert caught.value.reason == "witnesses"
    with pytest.raises(ValueError, match="majority"):
        member("a", "avw", witnesses="vw")


# ------------------------------------------------------------------ when a witness is sent entries


def test_witness_gets_entries_after_healthy_data_voters_commit_them():
    # Otherwise, if the leader crashed, an entry held only by the leader and the witness would
    # prevent the remaining nodes from winning an election.
    node = leader()
    node.propose(b"x")
    assert sent_to(node, "w") == []
    acknowledge(node, "b")
    assert node.core.commit_index == 2
    assert sent_to(node, "w") == [2]


def test_witness_completes_quorum_when_data_voter_is_unresponsive():
    node = leader()
    node.propose(b"x")
    let_pass(node, ELECTION_MS - 1, "w")
    answer_heartbeat(node, "w")
    assert sent_to(node, "w") == [2]
    assert node.core.commit_index == 1
    witnessed(node)
    assert node.core.commit_index == 2
    node.propose(b"and from then on at once")
    assert sent_to(node, "w") == [3]


def test_witness_is_bypassed_again_once_data_voters_catch_up():
    node = leader()
    node.propose(b"x")
    let_pass(node, ELECTION_MS, "w")
    witnessed(node)
    sent_to(node, "w")
    acknowledge(node, "b")
    node.propose(b"y")
    acknowledge(node, "b")
    witnessed(node)
    sent_to(node, "w")
    node.propose(b"z")
    assert sent_to(node, "w") == []


def test_witness_gets_entries_immediately_if_every_quorum_needs_it():
    node = leader("aw", settled=False)
    assert sent_to(node, "w") == [1]
    witnessed(node)
    assert node.core.commit_index == 1


def test_an_entry_lost_with_its_leader_does_not_prevent_an_election():
    cluster = ChangingCluster("abw", witnesses="w")
    old = cluster.elect()
    other = "b" if old.name == "a" else "a"
    cluster.lose = lambda sender, send: other in (sender, send.to)
    old.propose(b"known to the old leader alone")
    cluster.settle()
    cluster.cut = {old.name}
    cluster.lose = lambda sender, send: False
    cluster.run(lambda: cluster[other].role is Role.LEADER)
    cluster[other].propose(b"after")
    cluster.run(lambda: cluster[other].applied[-1].data == b"after")


@pytest.mark.parametrize(("voters", "witnesses"), [("abw", "w"), ("abcvw", "vw"), ("abcw", "w")])
@pytest.mark.parametrize("seed", range(3))
def test_after_any_failure_of_a_minority_the_others_continue(voters, witnesses, seed):
    for failing in combinations(voters, (len(voters) - 1) // 2):
        cluster = ChangingCluster(voters, witnesses=witnesses, seed=seed)
        node = cluster.elect()
        for number in range(5):
            node.core.propose(b"%d" % number, cluster.now_ms)
            # Fail the nodes while some messages are still in flight.
            cluster.deliver_once()
        for _ in range(seed):
            cluster.deliver_once()
        cluster.cut = set(failing)
        alive = [name for name in voters if name not in failing]

        def serving(cluster=cluster, alive=alive) -> bool:
            leaders = [cluster[name] for name in alive if cluster[name].role is Role.LEADER]
            return any(n.core.commit_index == n.core.last_index > 5 for n in leaders)

        cluster.run_for(3 * ELECTION_MS)
        for name in alive:
            if cluster[name].role is Role.LEADER:
                cluster[name].propose(b"after")
        cluster.run(serving)


def test_a_witness_joins_as_a_learner_and_becomes_a_voter():
    cluster = ChangingCluster("ab")
    cluster.elect()
    cluster.leader.propose(b"data")
    cluster.join("w", witness=True)
    cluster.change(AddLearner("w", witness=True))
    cluster.catch_up("w")
    cluster.change(Promote("w"))
    cluster.run(lambda: cluster.everywhere(of("abw", witnesses="w"), "abw"))
    assert {e.kind for e in cluster["w"].entries()} == {*EntryKind} - {
        EntryKind.COMMAND,
        EntryKind.NOOP,
    }
    old = cluster.leader
    cluster.cut = {old.name}
    cluster.run(lambda: any(node is not old for node in cluster.leaders))
    cluster.leader.propose(b"with the witness's voice")
    cluster.run(lambda: cluster.leader.applied[-1].data == b"with the witness's voice")


def test_witness_added_as_data_learner_is_never_promoted():
    cluster = ChangingCluster("ab")
    cluster.elect()
    cluster.join("w", witness=True)
    cluster.change(AddLearner("w"))
    cluster.run_for(5 * ELECTION_MS)
    with pytest.raises(ChangeRefused) as caught:
        cluster.change(Promote("w"))
    assert caught.value.reason == "not caught up"
