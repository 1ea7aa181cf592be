"""Tests of how the core handles rare inputs."""

from __future__ import annotations

import pytest

from raftcore import InvariantViolation, Role, TransferRefused
from raftcore.messages import HeartbeatResponse
from raftcore.protocol.leader import become_leader
from raftcore.state import HEARTBEATS_REMEMBERED_MAX
from tests.support.core.cluster import answer_heartbeat, leader, member


def test_response_to_forgotten_heartbeat_does_not_count_as_contact():
    # The leader no longer knows when it sent the heartbeat, so the response proves nothing.
    node = leader(voters="abc")
    for _ in range(HEARTBEATS_REMEMBERED_MAX + 5):
        node.core._node.leader_state.grace_until_ms = node.now_ms + 10_000
        answer_heartbeat(node, "b")
        node.tick()
    progress = node.core._node.leader_state.progress["c"]
    before = progress.contact_ms
    node.receive(HeartbeatResponse(node.core.current_term, "c", 1))
    assert progress.contact_ms == before


def test_response_to_unsent_heartbeat_does_not_count_as_contact():
    node = leader(voters="abc")
    progress = node.core._node.leader_state.progress["c"]
    before = progress.contact_ms
    node.receive(HeartbeatResponse(node.core.current_term, "c", 1000))
    assert progress.contact_ms == before


def test_repeated_transfer_request_does_not_extend_deadline():
    node = leader(voters="abc")
    node.core.transfer_leadership("b", node.now_ms)
    deadline_ms = node.core._node.leader_state.transfer.deadline_ms
    node.core.transfer_leadership("b", node.now_ms + 100)
    assert node.core._node.leader_state.transfer.deadline_ms == deadline_ms
    with pytest.raises(TransferRefused):
        node.core.transfer_leadership("a", node.now_ms)


def test_only_a_candidate_can_win_an_election():
    node = member()
    with pytest.raises(InvariantViolation, match="not standing"):
        become_leader(node.core._node)
    assert node.role is Role.FOLLOWER


def test_term_cannot_decrease():
    node = member(term=5)
    with pytest.raises(InvariantViolation, match="cannot fall"):
        node.core._node.become_follower(4, None)
