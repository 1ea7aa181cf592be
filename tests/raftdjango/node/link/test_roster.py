"""The roster decides which peers are admitted, and which messages they may send."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import pytest

from raftcore.messages import (
    AppendEntries,
    AppendEntriesResponse,
    Heartbeat,
    HeartbeatResponse,
    PreVote,
    RequestVote,
    RequestVoteResponse,
    TimeoutNow,
)
from raftdjango.formats.entries import MemberRole, member_id
from raftdjango.formats.system_tables.members import MemberRow
from raftdjango.node.link.roster import PeerRejected, Roster, digest_of_nodes, sorted_nodes
from tests.raftdjango.node.link.incarnations import bind

if TYPE_CHECKING:
    from pathlib import Path

URLS = {f"n{n}": f"http://10.0.0.{n}:7001" for n in (1, 2, 3)}
X, Y = b"X" * 16, b"Y" * 16

BOOTSTRAP_VOTES = [PreVote(1, "n2", 0, 0), RequestVote(1, "n2", 0, 0)]
LEADERSHIP = [AppendEntries(1, "n2", 0, 0, (), 0, 1), Heartbeat(1, "n2", 0, 1), TimeoutNow(1, "n2")]
ANSWERS = [
    RequestVoteResponse(1, "n2", True),
    AppendEntriesResponse(1, "n2", 1, True, 5),
    HeartbeatResponse(1, "n2", 1),
]


def node(node_id: str, *, disk: str = "a", nodes=URLS, state_file: Path | None = None) -> Roster:
    incarnation = f"{node_id}{disk}".encode().ljust(16, b".")
    return Roster("default", node_id, nodes, incarnation, state_file=state_file)


def formed(node_id: str, cluster: bytes = X, **options) -> Roster:
    made = node(node_id, **options)
    made.set_cluster(cluster, URLS)
    return made


def rejection(host: Roster, guest: Roster) -> PeerRejected:
    with pytest.raises(PeerRejected) as caught:
        host.admit(guest.identity, lambda: guest.nodes)
    return caught.value


def may_receive(host: Roster, guest: Roster, messages) -> set[bool]:
    return {host.may_receive(guest.identity, message) for message in messages}


def test_the_digest_is_of_the_sorted_list_and_the_group() -> None:
    backwards = dict(reversed(URLS.items()))
    assert digest_of_nodes("a", sorted_nodes(URLS)) == digest_of_nodes("a", sorted_nodes(backwards))
    assert digest_of_nodes("a", sorted_nodes(URLS)) != digest_of_nodes("b", sorted_nodes(URLS))
    slashed = {name: url + "/" for name, url in URLS.items()}
    assert sorted_nodes(slashed) == sorted_nodes(URLS)


def test_new_nodes_with_same_nodes_setting_admit_each_other() -> None:
    n1, n2 = node("n1"), node("n2")
    n1.admit(n2.identity)
    assert may_receive(n1, n2, [*BOOTSTRAP_VOTES, *LEADERSHIP, *ANSWERS]) == {True}


def test_different_nodes_settings_are_rejected_with_both_lists() -> None:
    n1 = node("n1")
    n2 = node("n2", nodes={**URLS, "n4": "http://10.0.0.4:7001"})
    for host, guest in ((n1, n2), (n2, n1)):
        error = rejection(host, guest)
        assert error.code == "different_nodes"
        assert "{n1: http://10.0.0.1:7001, n2: http://10.0.0.2:7001, n3: http://10.0.0.3:7001}" in (
            error.detail
        )
        assert "n4: http://10.0.0.4:7001" in error.detail


def test_formed_and_new_node_with_different_lists_reject_each_other() -> None:
    n1 = formed("n1")
    n2 = node("n2", nodes={**URLS, "n4": "http://10.0.0.4:7001"})
    assert rejection(n1, n2).code == "different_nodes"
    assert rejection(n2, n1).code == "different_nodes"
    assert "is asking to join" in rejection(n2, n1).detail, "the cluster may have grown since"


def test_nodes_setting_does_not_determine_members_after_formation(
    caplog: pytest.LogCaptureFixture,
) -> None:
    n1 = formed("n1")
    with caplog.at_level("WARNING"):
        n2 = node("n2", nodes={"n2": URLS["n2"], "n9": "http://10.0.0.9:7001"})
        n2.set_cluster(X, URLS)
    assert "http://10.0.0.9:7001" in caplog.text
    assert "help guides/machines" in caplog.text
    assert n2.members.keys() == URLS.keys()
    n2.admit(n1.identity)
    n1.admit(n2.identity)


def test_two_clusters_never_mix() -> None:
    error = rejection(formed("n1", X), formed("n2", Y))
    assert error.code == "wrong_cluster"
    assert X.hex() in error.detail
    assert Y.hex() in error.detail


def test_a_successor_is_told_to_wait_and_not_to_change_anything() -> None:
    host = node("n1", nodes={"n1": URLS["n1"]})
    host.set_cluster(X, {"n1": URLS["n1"]})  # The cluster has grown since it was formed.
    new = node("n2", disk="b")
    stray = node("n2", disk="c")
    incarnation = new.identity.incarnation
    first = [MemberRow(name, url, b"a" * 16) for name, url in URLS.items()]
    host.set_members(first)
    assert "raftctl replace n2" in rejection(host, new).detail
    for row in (
        MemberRow(member_id("n2", b""), URLS["n2"], role=MemberRole.EXPECTED),
        MemberRow(member_id("n2", incarnation), URLS["n2"], incarnation),
    ):
        host.set_members([*first, row])
        assert "nothing needs to be done" in rejection(host, new).detail
        assert rejection(host, new).is_expected
    assert "a new, empty DATA_DIR" in rejection(host, stray).detail


def test_non_member_is_rejected_with_join_advice() -> None:
    host = formed("n1")
    guest = formed("n4", nodes={**URLS, "n4": "u"})
    assert rejection(host, guest).code == "not_a_member"
    assert "ask to join automatically" in rejection(host, guest).detail
    expected = MemberRow("n4@", "u", role=MemberRole.EXPECTED)
    host.set_members([*host.rows.values(), expected])
    assert rejection(host, guest).code == "not_a_member"
    assert "will join automatically" in rejection(host, guest).detail


class TestLateThirdNode:
    """Two nodes have formed the cluster, and the third starts for the first time."""

    def test_late_node_is_admitted_and_may_respond(self) -> None:
        leader = formed("n1")
        late = node("n3")
        leader.admit(late.identity, lambda: late.nodes)
        assert may_receive(leader, late, ANSWERS) == {True}

    def test_late_node_accepts_entries_and_vote_requests(self) -> None:
        leader = formed("n1")
        late = node("n3")
        late.admit(leader.identity)
        assert may_receive(late, leader, [*BOOTSTRAP_VOTES, *LEADERSHIP]) == {True}

    def test_the_formed_cluster_ignores_its_bootstrap_vote(self) -> None:
        leader = formed("n1")
        late = node("n3")
        assert may_receive(leader, late, [*BOOTSTRAP_VOTES, *LEADERSHIP]) == {False}

    def test_late_node_stops_bootstrapping_once_it_learns_of_the_cluster(self) -> None:
        leader = formed("n1")
        late = node("n3")
        other = node("n2")
        assert all(late.may_send(message) for message in BOOTSTRAP_VOTES)
        late.admit(leader.identity)
        assert not any(late.may_send(message) for message in [*BOOTSTRAP_VOTES, *LEADERSHIP])
        assert all(late.may_send(message) for message in ANSWERS)
        assert may_receive(late, other, [*BOOTSTRAP_VOTES, *LEADERSHIP]) == {False}

    def test_late_node_may_lead_once_cluster_id_is_in_its_log(self) -> None:
        leader = formed("n1")
        late = node("n3")
        late.admit(leader.identity)
        late.set_logged_cluster(X)
        assert may_receive(leader, late, [*BOOTSTRAP_VOTES, *LEADERSHIP]) == {True}
        assert all(late.may_send(message) for message in BOOTSTRAP_VOTES)

    def test_another_id_in_its_log_does_not_count(self) -> None:
        leader = formed("n1")
        late = node("n3")
        late.set_logged_cluster(Y)
        late.admit(leader.identity)
        leader.admit(late.identity)
        assert may_receive(leader, late, BOOTSTRAP_VOTES) == {False}
        assert not any(late.may_send(message) for message in BOOTSTRAP_VOTES)
        late.set_logged_cluster(b"")
        late.set_logged_cluster(X)
        assert may_receive(leader, late, BOOTSTRAP_VOTES) == {True}

    def test_late_node_remembers_the_cluster_after_restart(self, tmp_path: Path) -> None:
        state_file = tmp_path / "peers.json"
        late = node("n3", state_file=state_file)
        late.admit(formed("n1").identity)
        again = node("n3", state_file=state_file)
        assert not any(again.may_send(message) for message in BOOTSTRAP_VOTES)
        assert rejection(again, formed("n2", Y)).code == "wrong_cluster"


class TestWipedNode:
    """A node has lost its data directory and returns with a new incarnation."""

    def test_wiped_node_is_rejected_by_peer_that_knew_it(self) -> None:
        n1 = node("n1")
        n1.admit(node("n3").identity)
        error = rejection(n1, node("n3", disk="b"))
        assert error.code == "other_incarnation"
        assert "manage.py raftctl replace n3" in error.detail

    def test_wiped_node_is_rejected_after_peer_restarts(self, tmp_path: Path) -> None:
        state_file = tmp_path / "peers.json"
        node("n1", state_file=state_file).admit(node("n3").identity)
        assert (
            rejection(node("n1", state_file=state_file), node("n3", disk="b")).code
            == "other_incarnation"
        )

    def test_wiped_node_is_rejected_by_incarnation_in_the_log(self) -> None:
        n2 = formed("n2")
        bind(n2, "n3", node("n3").identity.incarnation)
        assert rejection(n2, node("n3", disk="b")).code == "other_incarnation"
        n2.admit(node("n3").identity)

    def test_incarnation_in_the_log_overrides_remembered_incarnation(self) -> None:
        n2 = formed("n2")
        n2.admit(node("n3", disk="b").identity)
        bind(n2, "n3", node("n3", disk="a").identity.incarnation)
        n2.admit(node("n3", disk="a").identity)
        assert rejection(n2, node("n3", disk="b")).code == "other_incarnation"

    def test_readmitted_node_replaces_its_former_incarnation(self) -> None:
        n2 = formed("n2")
        former = node("n3")
        joined = node("n3", disk="b")
        bind(n2, "n3", former.identity.incarnation)
        leaving = replace(n2.rows["n3"], role=MemberRole.LEAVING)
        new = MemberRow("n3@62", URLS["n3"], joined.identity.incarnation)
        n2.set_members([*n2.rows.values(), leaving, new])
        n2.admit(joined.identity)
        assert rejection(n2, former).code == "other_incarnation"

    def test_wiped_node_is_evicted_with_join_advice(self) -> None:
        wiped = formed("n3", disk="b")
        assert wiped.eviction_reason == ""
        bind(wiped, "n3", node("n3").identity.incarnation)
        assert "raftnode --join" in wiped.eviction_reason

    def test_removed_node_reports_its_removal(self) -> None:
        n3 = formed("n3")
        n3.set_members([row for row in n3.rows.values() if row.node_id != "n3"])
        assert "was removed from the cluster" in n3.eviction_reason

    def test_two_wiped_nodes_form_nothing_once_a_survivor_is_heard(self) -> None:
        survivor = formed("n1")
        n2 = node("n2", disk="b")
        n3 = node("n3", disk="b")
        assert may_receive(n2, n3, BOOTSTRAP_VOTES) == {True}, (
            "before: neither knows of the survivor"
        )
        n2.admit(survivor.identity)
        assert may_receive(n2, n3, BOOTSTRAP_VOTES) == {False}
        assert may_receive(survivor, n3, [*BOOTSTRAP_VOTES, *LEADERSHIP]) == {False}


def test_leader_proposes_cluster_id_once_and_binds_incarnations() -> None:
    n1 = node("n1")
    command = n1.form_command()
    assert command is not None
    assert (command.group, command.nodes) == ("default", sorted_nodes(URLS))
    assert len(command.cluster_id) == 16
    n1.set_logged_cluster(command.cluster_id)
    assert n1.form_command() is None
    n1.set_cluster(command.cluster_id, command.nodes)
    assert n1.form_command() is None
    n1.admit(node("n2").identity)
    assert dict(n1.unbound()) == {
        "n1": n1.identity.incarnation,
        "n2": node("n2").identity.incarnation,
    }
    bind(n1, "n1", n1.identity.incarnation)
    assert [name for name, _ in n1.unbound()] == ["n2"]


def test_the_digest_of_nodes_is_that_of_earlier_releases() -> None:
    digest = digest_of_nodes("default", (("n1", "http://a"),))
    assert digest.hex() == "68773426793347951580fe6aa98535ab"


def test_older_table_of_members_does_not_bring_back_a_removed_member():
    roster = formed("n1")
    rows = [MemberRow(name, url, b"1") for name, url in URLS.items()]
    roster.set_members(rows[:2], 9)
    roster.set_members(rows, 8)
    assert list(roster.members) == ["n1", "n2"]
