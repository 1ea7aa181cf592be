"""Tests of the fields that `status()` reports."""

from __future__ import annotations

import pytest

from raftcore import EntryKind, Membership
from raftcore.codec import encode_membership
from raftcore.messages import Heartbeat
from tests.support.core.changing import of as members
from tests.support.core.cluster import (
    ELECTION_MS,
    acknowledge,
    answer_heartbeat,
    entry,
    leader,
    log_of,
    member,
    membership_entry,
)

KIB = b"x" * 1024


def status_of(node, name=None):
    status = node.core.status(node.now_ms)
    return status if name is None else next(m for m in status.members if m.id == name)


def begins_with(membership):
    return entry(1, 1, encode_membership(membership), EntryKind.MEMBERSHIP)


def test_status_reports_log_indexes():
    node = leader(entries=log_of(1, 1, 2), settled=False, slow_disk=True)
    status = status_of(node)
    assert (status.first_index, status.last_index, status.last_term) == (1, 4, 3)
    assert (status.stable_index, status.commit_index, status.applied_index) == (3, 0, 0)
    node.write_and_pump()
    assert status_of(node).stable_index == 4


def test_status_reports_uncommitted_and_cached_bytes():
    node = leader()
    node.propose(KIB)
    assert status_of(node).uncommitted_bytes == 1024 + 64
    acknowledge(node, "b")
    assert status_of(node).uncommitted_bytes == 0
    assert status_of(node).memory_bytes >= 1024


def test_status_reports_replication_progress_of_each_member():
    node = leader(inflight_max=2, settled=False)
    assert (status_of(node, "b").state, status_of(node, "b").paused) == ("probe", True)
    acknowledge(node, "b")
    assert (status_of(node, "b").state, status_of(node, "b").paused) == ("replicate", False)
    node.propose(KIB)
    node.propose(KIB)
    seen = status_of(node, "b")
    assert (seen.match_index, seen.next_index) == (1, 4)
    assert (seen.inflight, seen.inflight_bytes, seen.paused) == (2, 2 * (1024 + 64), True)
    assert status_of(node, "a").state is None


def test_status_reports_last_contact_with_each_member():
    node = leader(settled=False)
    assert status_of(node, "b").last_contact_ms is None
    assert status_of(node, "b").confirmed_ms is None
    node.now_ms += 40
    answer_heartbeat(node, "b")
    node.now_ms += 2
    assert (status_of(node, "b").last_contact_ms, status_of(node, "b").confirmed_ms) == (2, 42)
    assert status_of(node).quorum_silent_ms == 42


def test_status_reports_pending_membership_change():
    node = leader()
    assert not status_of(node).membership_pending
    second = membership_entry(2, 2, "abcd")
    node = leader(entries=[entry(1, 1), second], settled=False)
    status = status_of(node)
    assert (status.membership_pending, status.membership_index) == (True, 2)
    assert status.membership == Membership(frozenset("abcd"))
    for name in "bcd":
        acknowledge(node, name)
    assert not status_of(node).membership_pending


def test_status_reports_leadership_transfer():
    node = leader()
    assert status_of(node).transfer_to is None
    node.propose(b"x")
    node.core.transfer_leadership("b", node.now_ms)
    assert (status_of(node).transferring, status_of(node).transfer_to) == (True, "b")


def test_status_reports_wait_for_pending_disk_write():
    node = leader(slow_disk=True, settled=False)
    node.write_and_pump()
    assert status_of(node).disk_waits_ms is None
    node.propose(b"x")
    node.now_ms += 70
    assert status_of(node).disk_waits_ms == 70


def test_status_reports_remaining_lease_time():
    node = leader(lease_reads=True, clock_drift=0)
    assert status_of(node).lease_ms is None
    answer_heartbeat(node, "b")
    assert status_of(node).lease_ms == ELECTION_MS - 2
    node.now_ms += ELECTION_MS
    assert status_of(node).lease_ms is None
    assert status_of(leader()).lease_ms is None


def test_status_reports_pending_reads():
    node = leader()
    node.read()
    node.read()
    assert status_of(node).reads_pending == 2
    answer_heartbeat(node, "b")
    answer_heartbeat(node, "b")
    assert status_of(node).reads_pending == 0


def test_status_marks_witnesses():
    node = member(entries=[begins_with(members("abc", witnesses="c"))])
    seen = {
        member_status.id: (member_status.voter, member_status.witness)
        for member_status in status_of(node).members
    }
    assert seen == {"a": (True, False), "b": (True, False), "c": (True, True)}


def test_status_marks_joining_and_leaving_voters_in_joint_configuration():
    node = member(entries=[begins_with(members("ad", "e", "abc"))])
    status = status_of(node)
    assert status.joint
    assert status.membership_pending
    seen = {
        member_status.id: (member_status.voter, member_status.joining, member_status.leaving)
        for member_status in status.members
    }
    both = (True, False, False)
    old = (True, False, True)
    new = (True, True, False)
    assert seen == {"a": both, "b": old, "c": old, "d": new, "e": (False, False, False)}


def test_outside_of_a_joint_configuration_no_member_joins_or_leaves():
    status = status_of(member(voters="abc"))
    assert not status.joint
    assert not any(
        member_status.joining or member_status.leaving for member_status in status.members
    )


def test_status_lists_removed_nodes():
    node = member(entries=[begins_with(members("abc", removed="ed"))])
    assert status_of(node).removed == ("d", "e")
    assert [member_status.id for member_status in status_of(node).members] == ["a", "b", "c"]
    assert status_of(member(voters="abc")).removed == ()


@pytest.mark.parametrize("name", ["quorum_silent_ms", "lease_ms", "transfer_to"])
def test_follower_status_has_no_leader_only_values(name):
    node = member("b")
    node.receive(Heartbeat(1, "a", 0, 1))
    assert getattr(status_of(node), name) is None
    assert status_of(node, "c").state is None
    assert status_of(node).voted_for is None
