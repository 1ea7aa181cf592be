"""Tests of the member information that a leader sends, and of when a follower ignores it."""

from __future__ import annotations

from dataclasses import replace
from unittest import mock

import pytest

from raftcore import Role, Status
from raftcore.status import MemberStatus
from raftdjango.formats.entries import FORMAT_VERSION
from raftdjango.node.link.peers import Peers
from raftdjango.node.members.info_exchange import InfoExchange
from raftdjango.node.raft.leader_info import build_member_info, current_leader_info
from raftdjango.node.status.member import member_rows
from tests.support.node.states import member_state
from tests.support.simulated_nodes.clockwork import sleep

LEADER = Status(
    node_id="n1",
    role=Role.LEADER,
    term=4,
    leader="n1",
    commit_index=90,
    applied_index=90,
    last_index=100,
    members=(
        MemberStatus("n1", voter=True, match_index=95, last_contact_ms=0),
        MemberStatus("n2", voter=True, match_index=90, last_contact_ms=20),
        MemberStatus("n3", voter=False, match_index=0, last_contact_ms=None),
    ),
    transferring=False,
)
FOLLOWER = replace(
    LEADER,
    node_id="n2",
    role=Role.FOLLOWER,
    last_index=93,
    members=(
        MemberStatus("n1", voter=True, match_index=0, last_contact_ms=7),
        MemberStatus("n2", voter=True, match_index=93, last_contact_ms=0),
        MemberStatus("n3", voter=False, match_index=0, last_contact_ms=None),
    ),
)


def test_leader_sends_member_info_to_all_followers(loop) -> None:
    state = member_state("n1", ("n1", "n2", "n3"))
    raft = mock.Mock()
    state.role = Role.LEADER
    state.format_version = FORMAT_VERSION
    state.core.status.return_value = LEADER
    raft.compaction.update_unneeded_index.return_value = 7
    raft.locks.fairness.timer_delay_s = 0.25
    raft.locks.manager.describe_long_row_lock.return_value = ""
    state.tasks.start(InfoExchange(state, raft).run())
    sleep(0)
    expected = build_member_info(LEADER)
    expected.held = 7
    expected.timer_delay_s = 0.25
    expected.format_version = FORMAT_VERSION
    told = [call.args for call in state.transport.send.call_args_list]
    assert told == [("n2", expected), ("n3", expected)]


def test_leader_uses_its_own_current_member_info() -> None:
    assert current_leader_info(Peers(), LEADER) == (build_member_info(LEADER), 0)


@pytest.fixture
def peers(loop) -> Peers:
    """The state of a follower that has just received the leader's member info."""
    peers = Peers()
    peers.record("n1", build_member_info(LEADER))
    return peers


def test_info_from_current_leader_is_returned_with_its_age(peers) -> None:
    sleep(0.3)
    assert current_leader_info(peers, FOLLOWER) == (build_member_info(LEADER), 300)


def test_info_from_another_leader_or_term_is_ignored(peers) -> None:
    for changes in ({"leader": None}, {"leader": "n3"}, {"term": 5}, {"leader": None, "term": 5}):
        assert current_leader_info(peers, replace(FOLLOWER, **changes)) is None


def test_late_info_from_deposed_leader_is_ignored(peers) -> None:
    sleep(0.1)
    peers.record("n3", build_member_info(replace(LEADER, node_id="n3", leader="n3", term=3)))
    sleep(0.1)
    assert current_leader_info(peers, FOLLOWER) == (build_member_info(LEADER), 200)


def test_followers_member_rows_include_the_leaders_info() -> None:
    rows = {row["id"]: row for row in member_rows(FOLLOWER, {}, build_member_info(LEADER), 300)}
    found = {name: (row["match_index"], row["lag"], row["role"]) for name, row in rows.items()}
    assert found == {
        "n1": (100, 0, "leader"),
        "n2": (90, 10, "follower"),
        "n3": (None, None, None),
    }, "n3 was never heard by this leader, which then knows nothing of it"
    contacts = {name: row["last_contact_ms"] for name, row in rows.items()}
    assert contacts == {"n1": 7, "n2": 0, "n3": None}
    told = build_member_info(LEADER)
    told.members[2].last_contact_ms = 50
    rows = {row["id"]: row for row in member_rows(FOLLOWER, {}, told, 300)}
    n3 = rows["n3"]
    assert (n3["last_contact_ms"], n3["lag"], n3["role"]) == (350, 100, "observer")
    rows = {row["id"]: row for row in member_rows(replace(FOLLOWER, node_id="n3"), {}, told, 300)}
    assert rows["n3"]["role"] == "observer", "as it sees itself"


def test_a_new_leader_knows_nothing_of_a_member_that_it_has_not_heard() -> None:
    rows = {row["id"]: row for row in member_rows(LEADER, {}, build_member_info(LEADER), 0)}
    n3 = rows["n3"]
    assert (n3["role"], n3["match_index"], n3["lag"], n3["last_contact_ms"]) == (None,) * 4
    assert (rows["n2"]["role"], rows["n2"]["lag"]) == ("follower", 10)


def test_followers_member_rows_have_unknown_values_without_leader_info() -> None:
    rows = {row["id"]: row for row in member_rows(FOLLOWER, {}, None, 0)}
    assert (rows["n1"]["role"], rows["n1"]["match_index"], rows["n1"]["lag"]) == (
        "leader",
        None,
        None,
    )
    assert (rows["n2"]["match_index"], rows["n2"]["lag"]) == (93, None)
    assert (rows["n3"]["role"], rows["n3"]["last_contact_ms"]) == (None, None)
