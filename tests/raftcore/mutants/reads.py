"""Mutants of linearizable reads."""

from __future__ import annotations

from tests.raftcore.mutants.mutant import tested

TESTED = (
    tested(
        59,
        "a leader serves reads before an entry of its own term is committed",
        "protocol/reads.py",
        "        and node.log.term(node.log.commit_index) == node.current_term\n",
        "",
        "protocol/test_reads.py",
    ),
    tested(
        60,
        "a round is confirmed by answers to earlier heartbeats",
        "protocol/reads.py",
        "rounds[0].sequence <= sequence and",
        "rounds[0].sequence <= sequence + 1 and",
        "protocol/test_reads.py",
    ),
    tested(
        60,
        "an answer to another question is taken for this one's",
        "state/reads.py",
        "(sent.term, sent.request) == (term, request)",
        "sent.term == term",
        "protocol/test_reads_forwarded.py",
    ),
    tested(
        60,
        "the questions of a restarted node are numbered as before",
        "state/reads.py",
        "next_request=rng.getrandbits(62)",
        "next_request=0",
        "protocol/test_reads_forwarded.py",
    ),
    tested(
        61,
        "a read is served before its index is applied",
        "state/reads.py",
        "        while self.confirmed and self.confirmed[0].index <= ready_index:\n",
        "        while self.confirmed:\n",
        "protocol/test_reads.py",
    ),
    tested(
        62,
        "a lease begins when the answers come",
        "protocol/heartbeats.py",
        "            progress.contact_ms = max(sent_ms, progress.contact_ms or sent_ms)\n",
        "            progress.contact_ms = leader_state.heartbeats_sent[-1][1] + 100\n",
        "protocol/test_reads_lease.py",
    ),
    tested(
        62,
        "a lease lasts as long as the promise it rests on",
        "protocol/heartbeats.py",
        "    duration_ms = int((config.election_timeout_ms - 1) / (1 + config.clock_drift)) - 1\n",
        "    duration_ms = config.election_timeout_ms\n",
        "protocol/test_reads_lease.py",
    ),
    tested(
        63,
        "a transfer leaves the lease standing",
        "protocol/heartbeats.py",
        "    if not config.lease_reads or leader_state.lease_void:\n",
        "    if not config.lease_reads:\n",
        "protocol/test_reads_lease.py",
    ),
    tested(
        18,
        "the own vote of the only voter is bound by no promise",
        "protocol/election.py",
        "now_ms if alone else max(node.now_ms, node.promised_until_ms)\n",
        "now_ms\n",
        "protocol/test_reads_lease.py",
    ),
    tested(
        66,
        "a read whose index never comes waits for ever",
        "protocol/reads.py",
        "    if not confirmed or confirmed[-1].index <= node.log.commit_index:\n",
        "    if not confirmed or confirmed[-1].index > 0:\n",
        "protocol/test_reads_forwarded.py",
    ),
    tested(
        52,
        "a round of reads needs one majority of two",
        "quorum.py",
        "    return min(_majority_value(",
        "    return max(_majority_value(",
        "protocol/test_reads.py",
    ),
    tested(
        57,
        "learners confirm reads",
        "protocol/reads.py",
        "    sequence = quorum.reached(node.membership, answered)\n",
        "    sequence = sorted([answered(member) for member in node.membership.members])[\n"
        "        len(node.membership.members) // 2\n    ]\n",
        "protocol/test_reads.py",
    ),
    tested(
        66,
        "reads of a leader that gave up are forgotten",
        "protocol/reads.py",
        '        reads.refuse(lost.here, "leader lost")\n',
        "        pass\n",
        "protocol/test_reads.py",
    ),
)
