"""Tests that elections complete even if a sync takes longer than the election timeout."""

from __future__ import annotations

import pytest

from raftcore import Role
from raftcore.messages import (
    Heartbeat,
    PreVote,
    PreVoteResponse,
    RequestVote,
    RequestVoteResponse,
)
from tests.support.core.cluster import ELECTION_MS, HEARTBEAT_MS, Cluster, candidate, leader, member

pytestmark = pytest.mark.extended

STEP_MS = 20
"""The time that it takes to deliver a message."""


class SlowCluster(Cluster):
    """A cluster with slow disks. `syncs` gives each member's sync time, in election timeouts."""

    def __init__(self, syncs: tuple[float, ...], seed: int) -> None:
        super().__init__("abcde"[: len(syncs)], seed=seed)
        self._sync_ms = {n: s * ELECTION_MS for n, s in zip(self.names, syncs, strict=True)}
        self._syncing: dict[str, tuple[float, int]] = {}
        for node in self.members.values():
            node.slow_disk = True

    def step(self) -> None:
        self.now_ms += STEP_MS
        for name, node in self.members.items():
            node.tick(self.now_ms)
            node.held.sort(key=lambda send: send.after)  # Heartbeats do not wait for entries.
            node.release()
            if node.unwritten:
                begun = self.now_ms + self._sync_ms[name], len(node.unwritten)
                ends_ms, count = self._syncing.setdefault(name, begun)
                if self.now_ms >= ends_ms:
                    del self._syncing[name]
                    node.write_and_pump(count)
        self.deliver_once()

    def first_commit(self, limit_ms: float):
        """Return the first leader that commits an entry."""
        while not any(node.core.commit_index for node in self.leaders):
            assert self.now_ms < limit_ms, "no leader"
            self.step()
        return self.leaders[0]


@pytest.mark.parametrize(
    "syncs", [(1, 1, 1), (4, 4, 4), (0, 4, 4), (4, 4), (0, 4), (3, 3, 3, 3, 3), (0, 0, 4, 4, 4)]
)
def test_a_leader_commits_after_three_syncs_and_stays(syncs):
    for seed in range(5):
        cluster = SlowCluster(syncs, seed)
        first = cluster.first_commit(limit_ms=(3 + 3 * max(syncs)) * ELECTION_MS)
        term = first.core.current_term
        for _ in range(12 * ELECTION_MS // STEP_MS):
            cluster.step()
        assert (cluster.leaders, first.core.current_term) == ([first], term)


def test_a_voter_starts_and_supports_no_election_while_it_writes_its_vote():
    node = member(slow_disk=True)
    node.receive(RequestVote(1, "b", 0, 0))
    for _ in range(3):
        node.tick()
    node.receive(PreVote(2, "c", 0, 0))
    node.write_and_pump()
    assert [type(send.message) for send in node.sent] == [RequestVoteResponse]
    assert node.core.next_timer() >= node.now_ms + ELECTION_MS


@pytest.mark.parametrize(("took_ms", "extra_ms"), [(3000, 3000), (3_600_000, 10_000)])
def test_candidate_extends_election_timeout_by_its_own_write_time(took_ms, extra_ms):
    node = candidate(slow_disk=True)
    node.now_ms += took_ms
    node.write_and_pump()
    due_ms = node.core._node.election_due_ms
    assert ELECTION_MS <= due_ms - node.now_ms - extra_ms < 2 * ELECTION_MS


def test_a_quick_write_leaves_the_timer_alone():
    node = candidate(slow_disk=True)
    due_ms = node.core._node.election_due_ms
    node.now_ms += HEARTBEAT_MS - 1
    node.write_and_pump()
    assert node.core._node.election_due_ms == due_ms


def time_out(node):
    while node.role is not Role.PRE_CANDIDATE:
        node.tick()
    return node


def test_a_late_vote_elects_a_candidate_during_its_next_pre_vote():
    node = time_out(candidate(voters="abcde"))
    node.receive(PreVoteResponse(2, "b", granted=True))
    node.receive(RequestVoteResponse(1, "c", granted=True))
    assert node.role is Role.PRE_CANDIDATE, "votes and pre-votes do not add up"
    node.receive(RequestVoteResponse(1, "d", granted=True))
    assert (node.role, node.core.current_term) == (Role.LEADER, 1)


def has_led():
    return leader()


def has_followed():
    node = candidate()
    node.receive(Heartbeat(1, "b", 0, 1))
    return node


def has_restarted():
    return member(term=1, voted_for="a")


@pytest.mark.parametrize("former_candidate", [has_led, has_followed, has_restarted])
def test_late_votes_do_not_elect_a_former_candidate(former_candidate):
    node = time_out(former_candidate())
    for voter in "bc":
        node.receive(RequestVoteResponse(1, voter, granted=True))
    assert node.role is Role.PRE_CANDIDATE
