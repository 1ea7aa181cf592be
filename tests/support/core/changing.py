"""A cluster whose membership can change."""

from __future__ import annotations

from typing import Any

import pytest

from raftcore import (
    Change,
    ChangeRefused,
    EntryKind,
    JointMode,
    Membership,
    NotLeader,
    Promote,
    Remove,
)
from raftcore.codec import decode_membership
from tests.support.core.cluster import (
    ELECTION_MS,
    Cluster,
    Member,
    acknowledge,
    answer_heartbeat,
    leader,
    member,
)


class ChangingCluster(Cluster):
    """A cluster with membership changes. New members start without a log or a membership."""

    def join(self, *names: str, **config: Any) -> None:
        for name in names:
            self.members[name] = member(name, "", now_ms=self.now_ms, **config)

    def change(self, *changes: Change, **options: Any) -> tuple[int, int]:
        """Request a membership change on the leader, and deliver all resulting messages."""
        node = self.leader
        placed = node.core.change_membership(changes, self.now_ms, **options)
        self.settle()
        return placed

    def catch_up(self, name: str) -> None:
        """Run until the learner has caught up and can be promoted."""

        def caught_up() -> bool:
            leader_state = self.leader.core._node.leader_state
            config = self.leader.core._node.config
            return leader_state.progress[name].caught_up(self.now_ms, config)

        self.run(caught_up)

    @property
    def leader(self) -> Member:
        """The leader with the highest term."""
        if not self.leaders:
            raise NotLeader(None)
        return max(self.leaders, key=lambda node: node.core.current_term)

    def everywhere(self, expected: Membership, names: str) -> bool:
        """Return whether the named members all use this membership and have committed it."""
        cores = [self[name].core for name in names]
        return all(
            core.membership == expected and core.commit_index >= core.membership_index
            for core in cores
        )

    def rest(self) -> None:
        """Run for three election timeouts, so that earlier contact with a leader expires."""
        self.run_for(3 * ELECTION_MS)


def memberships(node: Member) -> list[Membership]:
    """Return the memberships in the node's log, in order."""
    return [
        decode_membership(entry.data)
        for entry in node.entries()
        if entry.kind is EntryKind.MEMBERSHIP
    ]


def of(
    voters: str,
    learners: str = "",
    outgoing: str = "",
    *,
    learners_next: str = "",
    witnesses: str = "",
    removed: str = "",
    auto_leave: bool = False,
) -> Membership:
    """Build a membership from strings of one-letter node names."""
    return Membership(
        voters=frozenset(voters),
        learners=frozenset(learners),
        voters_outgoing=frozenset(outgoing),
        learners_next=frozenset(learners_next),
        witnesses=frozenset(witnesses),
        auto_leave=auto_leave,
        removed=frozenset(removed),
    )


def rejection_reason(node, *changes, **options) -> str:
    last_index = node.core.last_index
    with pytest.raises(ChangeRefused) as caught:
        node.core.change_membership(changes, node.now_ms, **options)
    assert node.core.last_index == last_index
    return caught.value.reason


def change(node, *changes, **options):
    placed = node.core.change_membership(changes, node.now_ms, **options)
    node.pump()
    return placed


def with_learners(voters: str = "abc", learners: str = "d"):
    """A leader whose learners have caught up."""
    node = leader("a", voters, learners=learners)
    for learner in learners:
        answer_heartbeat(node, learner)
        acknowledge(node, learner)
    node.take()
    return node


def joint(voters: str = "abc", learners: str = "d", gone: str = "c"):
    """A leader that has just appended a joint configuration."""
    node = with_learners(voters, learners)
    changes = [*(Promote(name) for name in learners), *(Remove(name) for name in gone)]
    change(node, *changes, joint=JointMode.EXPLICIT)
    node.take()
    return node
