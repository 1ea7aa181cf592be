"""Mutants of the rules that let a read take one round trip."""

from __future__ import annotations

from tests.raftcore.mutants.mutant import tested

READS = "protocol/reads.py"
IS_QUORUM = "_forms_quorum_with(node, follower)"
GRANT = "            _grant(node, index, [], {follower: forwarded.pop(follower)})\n"
EDITS = (
    ("any two nodes confirm a read", READS, IS_QUORUM, "True"),
    (
        "a learner's request confirms its read",
        READS,
        IS_QUORUM,
        "len(quorum.voters(node.membership)) <= 3",
    ),
    (
        "the outgoing voters need not confirm a read",
        READS,
        IS_QUORUM,
        "len(node.membership.voters) <= 3 and {node.node_id, follower} <= node.membership.voters",
    ),
    (
        "a leader that is being removed counts itself",
        READS,
        IS_QUORUM,
        f"({IS_QUORUM} or node.node_id not in node.membership.members)",
    ),
    (
        "a request from an earlier term counts",
        READS,
        "        or message.term < node.current_term\n",
        "",
    ),
    (
        "a request is granted before the leader's first commit",
        READS,
        "    if not forwarded or not may_serve(node):\n",
        "    if not forwarded:\n",
    ),
    (
        "a request confirms the leader's own reads",
        READS,
        GRANT,
        GRANT + "            _grant(node, index, node.reads.waiting, {})\n"
        "            node.reads.waiting = []\n",
    ),
    (
        "a request confirms the rounds in flight",
        READS,
        GRANT,
        GRANT + "            leader_state.progress[follower].answered_sequence = (\n"
        "                leader_state.sequence\n            )\n",
    ),
    (
        "the index ignores early commits",
        READS,
        "    index = early_commit.highest_commit_index(node, leader_state)\n",
        "    index = node.log.commit_index\n",
    ),
    (
        "a follower of an earlier release gets an uncommitted index",
        READS,
        "message.accepts_uncommitted or index <= node.log.commit_index",
        "True",
    ),
    (
        "an uncommitted index outlives its term",
        READS,
        "reads.confirmed and reads.confirmed[-1].term != node.current_term",
        "False",
    ),
    (
        "a response covers later requests",
        "state/reads.py",
        "while asked and asked[0].request <= request:",
        "while asked:",
    ),
    (
        "waiting reads join a resent request",
        READS,
        "        _send_request(node, asked[-1])\n",
        "        _send_request(node, asked[-1])\n"
        "        asked[-1].reads += node.reads.waiting\n        node.reads.waiting = []\n",
    ),
    (
        "confirmed reads are queued out of order",
        "state/reads.py",
        "max(reads.index, self.confirmed[-1].index)",
        "reads.index",
    ),
    (
        "a read waits for the batching interval",
        "protocol/batching.py",
        "        and not progress.delays_read\n",
        "",
    ),
    (
        "a reader is not told that it can commit early",
        READS,
        "        batching.release(node, follower, index)\n",
        "",
    ),
    (
        "only a failed follower is asked to confirm reads",
        "core.py",
        "            heartbeats.on_broadcast_timer(self._node, leader_state)\n",
        "            leader_state.broadcast_due_ms = None\n",
    ),
)
TESTS = (
    "protocol/test_reads_one_round_trip.py",
    "protocol/test_reads_forwarded.py",
    "protocol/test_batching.py",
)
TESTED = tuple(tested(0, f"one round trip: {name}", *edit, *TESTS) for name, *edit in EDITS)

GRANT_QUORUM = "_forms_quorum_with(node, leader)"
GRANT_EDITS = (
    ("the sender need not be the leader", "leader == node.leader", "True"),
    ("the term is ignored", "        and log.term(index) == node.current_term\n", ""),
    ("the number of voters is ignored", GRANT_QUORUM, "leader != node.node_id"),
    ("the leader counts twice", GRANT_QUORUM, f"({GRANT_QUORUM} or leader == node.node_id)"),
    (
        "a learner counts",
        GRANT_QUORUM,
        "leader != node.node_id and len(quorum.voters(node.membership)) <= 3",
    ),
    (
        "the outgoing voters are ignored",
        GRANT_QUORUM,
        "2 * len({node.node_id, leader} & node.membership.voters) > len(node.membership.voters)",
    ),
    (
        "the index need not be committed",
        "<= index <= log.commit_index",
        "<= index <= log.last_index",
    ),
)
GRANTS = tuple(
    tested(0, f"a grant as proof: {name}", READS, before, after, TESTS[0])
    for name, before, after in GRANT_EDITS
)
