"""Chooses the order of membership changes. This module performs no I/O.

The members table says what the membership should become, but Raft gets there one change at a time,
and any machine can fail in between. No intermediate membership may survive fewer failures than both
the first and the last. Therefore, the changes are made in this order:

1. Remove or demote the outgoing voters that are lost. They enlarge the majority without
   contributing to it.
2. Add and remove learners, which does not affect the majority.
3. Promote learners, but only if writes would continue when the new voter fails.
4. Remove or demote the outgoing voters that are running, once no promotion is outstanding. An even
   number of voters does not wait, because it survives as many failures with one voter fewer.
   Waiting would make the majority depend on a machine that is about to be shut down.

The order depends only on the current state, so a new leader can continue where any earlier leader
stopped.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftcore.changes import AddLearner, Demote, Promote, Remove
from raftcore.quorum import majority
from raftdjango.formats.entries import MemberRole

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from raftcore import Membership
    from raftcore.changes import Change


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaderView:
    """The leader's view of the members. A slow member may be neither responsive nor lost."""

    membership: Membership
    wanted_roles: Mapping[str, MemberRole]
    """The role of each member id in the members table."""
    responsive_ids: frozenset[str]
    """The members that can be relied on to commit a change."""
    lost_ids: frozenset[str]
    """The members that have stopped responding or have been replaced."""

    def safe_changes(self) -> Iterator[Change]:
        """Yield the candidates for the next change, in order of preference."""
        voters = self.membership.voters
        learners = self.membership.learners
        incoming = self._with_role(MemberRole.VOTER) - voters
        outgoing = self._with_role(MemberRole.LEAVING, MemberRole.OBSERVER) & voters
        staying = self._with_role(MemberRole.VOTER, MemberRole.OBSERVER)

        yield from self._retire(outgoing & self.lost_ids)
        yield from map(AddLearner, sorted(staying - self.membership.members))
        yield from map(Remove, sorted(self._with_role(MemberRole.LEAVING) & learners))
        # A single voter is exempt, because its cluster could otherwise never grow.
        if len(voters) == 1 or len(voters & self.responsive_ids) >= majority(len(voters) + 1):
            yield from map(Promote, sorted(incoming & learners))
        if not incoming or len(voters) % 2 == 0:
            # A voter that is not responsive may have crashed just now, so it goes first.
            yield from self._retire(outgoing - self.responsive_ids - self.lost_ids)
            yield from self._retire(outgoing & self.responsive_ids)

    def _with_role(self, *roles: MemberRole) -> set[str]:
        return {member for member, role in self.wanted_roles.items() if role in roles}

    def _retire(self, voters: set[str]) -> Iterator[Change]:
        """Yield the removal or demotion of each voter without which a majority still responds."""
        for voter in sorted(voters):
            others = self.membership.voters - {voter}
            if len(others & self.responsive_ids) >= majority(len(others)):
                is_leaving = self.wanted_roles[voter] is MemberRole.LEAVING
                yield Remove(voter) if is_leaving else Demote(voter)
