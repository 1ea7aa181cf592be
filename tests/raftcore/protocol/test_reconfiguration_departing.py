"""A node that has appended its own removal may still be the only one that can lead (thesis
§4.2.2)."""

from __future__ import annotations

import pytest

from raftcore import Demote, Remove, Role
from tests.support.core.changing import ChangingCluster


@pytest.mark.parametrize("change", [Remove, Demote])
@pytest.mark.parametrize("restarted", [False, True])
def test_a_server_that_is_not_part_of_its_own_latest_configuration_still_starts_elections(
    change, restarted
):
    # "It might still be needed until the C_new entry is committed". The remaining node has a
    # shorter log, whose configuration still requires the departing node's vote.
    cluster = ChangingCluster("ab")
    leaving = cluster.elect()
    other = next(node for node in cluster.members.values() if node is not leaving)
    cluster.settle()
    cluster.cut = {other.name}
    leaving.core.change_membership([change(leaving.name)], cluster.now_ms)
    cluster.run(lambda: leaving.role is not Role.LEADER)
    if restarted:
        cluster.restart(leaving)
        leaving = cluster[leaving.name]
    cluster.cut = set()
    cluster.run(lambda: other.role is Role.LEADER)
    cluster.run(lambda: other.core.commit_index >= other.core.membership_index > 1)
    assert other.core.membership.voters == {other.name}


def test_removed_leader_does_not_campaign_once_removal_is_committed():
    cluster = ChangingCluster("abc")
    leaving = cluster.elect()
    cluster.settle()
    cluster.change(Remove(leaving.name))
    cluster.run_for(10_000)
    assert leaving.core.next_timer() is None
    assert leaving.role is Role.FOLLOWER
    assert not leaving.core.current_term < 1


def test_departing_server_does_not_count_its_own_vote():
    cluster = ChangingCluster("abc")
    leaving = cluster.elect()
    cluster.settle()
    others = [name for name in cluster.members if name != leaving.name]
    cluster.cut = set(others)
    leaving.core.change_membership([Remove(leaving.name)], cluster.now_ms)
    cluster.run(lambda: leaving.role is not Role.LEADER)
    # The departing node and one other voter are a majority of the old configuration, but not of the
    # new one.
    cluster.cut = {others[0]}
    cluster.run_for(10_000)
    assert leaving.role is not Role.LEADER
    cluster.cut = set()
    cluster.run(lambda: any(cluster[name].role is Role.LEADER for name in others))
