"""Helpers that drive the leader of a cluster with witnesses."""

from __future__ import annotations

from raftcore import Role
from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    PreVoteResponse,
    RequestVoteResponse,
)
from tests.support.core.cluster import Member, acknowledge, member


def leader(voters: str = "abw", witnesses: str = "w", *, settled: bool = True) -> Member:
    """Return node a as the leader of a cluster with witnesses."""
    node = member("a", voters, witnesses=witnesses)
    node.tick()
    for name in voters[1:]:
        if node.role is Role.PRE_CANDIDATE:
            node.receive(PreVoteResponse(1, name, granted=True))
    for name in voters[1:]:
        if node.role is Role.CANDIDATE:
            node.receive(RequestVoteResponse(1, name, granted=True))
    assert node.role is Role.LEADER
    if settled:
        for name in voters[1:]:
            if name not in witnesses:
                acknowledge(node, name)
        for name in witnesses:
            witnessed(node, name)
        node.take()
    return node


def witnessed(node: Member, name: str = "w", match_index: int | None = None) -> None:
    """Deliver a successful AppendEntriesResponse from a witness."""
    session = node.core._node.leader_state.progress[name].session
    index = node.core.last_index if match_index is None else match_index
    term = node.core.current_term
    node.receive(AppendEntriesResponse(term, name, session, True, index, witness=True))


def sent_to(node: Member, name: str) -> list[int]:
    """Return the indexes of the entries sent to `name` since the last call."""
    return [e.index for message in node.take(AppendEntries, name) for e in message.entries]
