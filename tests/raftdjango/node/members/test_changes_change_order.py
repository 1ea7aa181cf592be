"""The order of changes is checked for every small combination of members, roles and failures."""

from __future__ import annotations

from dataclasses import replace
from itertools import combinations_with_replacement, product

import pytest

from raftcore import Membership
from raftcore.changes import JointMode, Promote, apply_changes
from raftcore.quorum import majority
from raftdjango.formats.entries import MemberRole
from raftdjango.node.members.changes import LeaderView

KINDS = list(product((MemberRole.VOTER, MemberRole.OBSERVER, MemberRole.LEAVING), (True, False)))
"""Each pair is a member's wanted role, and whether the member is running."""
NEWCOMERS = [
    [(MemberRole.VOTER, is_running) for is_running in running]
    for running in ((), (True,), (False,), (True, True), (True, False))
]


def failures_survived(voters, running):
    return len(voters & running) - majority(len(voters))


def working_clusters(size):
    """Yield each cluster that has a majority, with its ids in ascending and descending order."""
    for voters, newcomers, ids in product(
        combinations_with_replacement(KINDS, size), NEWCOMERS, ("abcdefg", "gfedcba")
    ):
        kinds = dict(zip(ids, [*voters, *newcomers], strict=False))
        running = frozenset(member for member, (_, is_running) in kinds.items() if is_running)
        if failures_survived(set(ids[:size]), running) >= 0:
            yield LeaderView(
                membership=Membership(frozenset(ids[:size])),
                wanted_roles={member: role for member, (role, _) in kinds.items()},
                responsive_ids=running,
                lost_ids=frozenset(kinds) - running,
            )


def voters_after_each_change(view):
    for change in view.safe_changes():
        # The Raft core promotes only a learner that has caught up.
        if not (isinstance(change, Promote) and change.id in view.lost_ids):
            membership = apply_changes(view.membership, [change], JointMode.AUTO, lambda _: True)
            yield membership.voters
            yield from voters_after_each_change(replace(view, membership=membership))
            return


@pytest.mark.parametrize("size", [1, 2, 3, 4, 5])
def test_no_intermediate_membership_survives_fewer_failures(size):
    for view in working_clusters(size):
        running = view.responsive_ids
        before = view.membership.voters
        wanted = {member for member, role in view.wanted_roles.items() if role is MemberRole.VOTER}
        floor = min(failures_survived(before, running), failures_survived(wanted, running))
        for after in voters_after_each_change(view):
            assert failures_survived(after, running) >= max(floor, 0), view
            if len(before) > 1:
                assert failures_survived(after, running & before) >= 0, view
            before = after
        if wanted and wanted <= running:
            assert before == wanted, view
