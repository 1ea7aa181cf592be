"""Mutants of the rule that lets a follower commit before its leader."""

from __future__ import annotations

from tests.raftcore.mutants.mutant import tested

RULE = "protocol/early_commit.py"
READS = "protocol/reads.py"
HIGHEST = "node.reads, early_commit.highest_commit_index(node, leader_state)"
EDITS = (
    (
        "the leader's copy counts before it is durable",
        RULE,
        "progress.stable_sent = min(index, covered)",
        "progress.stable_sent = covered",
    ),
    (
        "the follower's copy counts before it is durable",
        RULE,
        "min(leader_stable, log.stable_index)",
        "min(leader_stable, log.last_index)",
    ),
    (
        "the follower counts entries beyond the leader's disk",
        RULE,
        "min(leader_stable, log.stable_index)",
        "log.stable_index",
    ),
    ("an entry of an earlier term is counted", RULE, "        and log.term(index) == term\n", ""),
    ("a copy counts after a later vote", RULE, "        and term == node.current_term\n", ""),
    (
        "an earlier leader's disk counts for the next",
        RULE,
        "max(node.leader_stable, (message.term, message.leader_stable))",
        "message.term, max(node.leader_stable[1], message.leader_stable)",
    ),
    (
        "any two nodes are a quorum",
        RULE,
        "        and quorum.is_quorum(log.membership, {node.node_id, node.leader})\n",
        "",
    ),
    (
        "a learner's copy counts",
        RULE,
        "quorum.is_quorum(log.membership, {node.node_id, node.leader})",
        "len(quorum.voters(log.membership)) <= 3",
    ),
    ("the outgoing voters do not count", "quorum.py", "not outgoing or len(", "True or len("),
    ("a witness's copy counts", RULE, "        and not node.config.witness\n", ""),
    (
        "a follower counts during a change of members",
        RULE,
        "        and log.membership_index <= log.commit_index\n",
        "",
    ),
    ("reads go by the leader's commit index", READS, HIGHEST, "node.reads, node.log.commit_index"),
    (
        "a read index is given before it is committed",
        READS,
        " and rounds[0].index <= node.log.commit_index",
        "",
    ),
    (
        "a lease serves reads while a follower is ahead",
        "protocol/heartbeats.py",
        " and not is_behind",
        "",
    ),
    (
        "a round that waited for a commit is forgotten",
        "protocol/heartbeats.py",
        "    reads.confirm(node, leader_state)  # A round may have been waiting for a commit.\n",
        "",
    ),
    (
        "a follower that cannot count is not told of the commit",
        "state/progress.py",
        "if self.commits_early and commit_index",
        "if commit_index",
    ),
)
TESTED = tuple(
    tested(0, f"early commit: {name}", *edit, "protocol/test_early_commit.py")
    for name, *edit in EDITS
)
