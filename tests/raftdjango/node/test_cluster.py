"""Tests of a three-node cluster: writes through any node, and the loss of any node."""

from __future__ import annotations

import pytest

from raftcore.protocol import batching
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain, TransactionTooLarge
from raftdjango.formats.entries import ApplyResultKind, decode_command
from raftdjango.formats.wire.commit_token import CommitToken
from tests.support.node.nodes import GROUP, NODE_TIMEOUT_S, Writer, command, insert, member, write
from tests.support.simulated_nodes.cluster import Cluster
from tests.support.waiting import wait_until


def test_a_write_on_any_node_shows_on_every_node(cluster):
    for key, name in enumerate(cluster.names, start=1):
        write(cluster, cluster.client(name), key)
        assert (key, f"note {key}") in cluster.rows(name), "the node it was made on shows it"
    cluster.settle()
    assert [len(cluster.rows(name)) for name in cluster.names] == [3, 3, 3]


def test_writers_continue_without_an_error_when_the_leader_is_lost(cluster):
    lost = cluster.leader()
    writers = [Writer(cluster, name, 1000 * n) for n, name in enumerate(cluster.followers(), 1)]
    wait_until(lambda: all(len(w.acknowledged) > 5 for w in writers), "writes")
    cluster.kill(lost)
    before = [len(w.acknowledged) for w in writers]
    wait_until(
        lambda: all(len(w.acknowledged) > n + 5 for w, n in zip(writers, before, strict=True)),
        "writes under a new leader",
    )
    acknowledged = sorted(key for writer in writers for key in writer.finish())
    cluster.start(lost)
    cluster.settle()
    for name in cluster.names:
        assert [key for key, _ in cluster.rows(name)] == acknowledged


def test_partitioned_leader_is_replaced_and_catches_up(cluster):
    cut = cluster.leader()
    client = cluster.client(cut)
    write(cluster, client, 1)
    cluster.network.isolate(cut)
    rest = [name for name in cluster.names if name != cut]
    assert cluster.leader(*rest) != cut
    write(cluster, cluster.client(rest[0]), 2)
    cluster.network.heal()
    write(cluster, client, 3)
    cluster.settle()
    assert [key for key, _ in cluster.rows(cut)] == [1, 2, 3]


def test_write_on_partitioned_leader_completes_after_partition_heals(cluster):
    """The write's entry reached no other node, so another entry takes its log index."""
    cut = cluster.leader()
    client = cluster.client(cut)
    proposal = command(insert(cluster.version, 1, "patient"), client=client)
    cluster.network.isolate(cut)
    asking = cluster.begin(client.propose, *proposal, timeout_s=NODE_TIMEOUT_S)
    rest = [name for name in cluster.names if name != cut]
    cluster.leader(*rest)
    write(cluster, cluster.client(rest[0]), 2)
    cluster.network.heal()
    assert asking.result().apply_result.kind is ApplyResultKind.APPLIED
    cluster.settle()
    assert [key for key, _ in cluster.rows(cut)] == [1, 2]


def test_unsent_write_is_unavailable_without_a_majority(cluster):
    alone = cluster.followers()[0]
    client = cluster.client(alone)
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    proposal = command(insert(cluster.version, 1, "never"), client=client)
    for name in cluster.names:
        if name != alone:
            cluster.kill(name)
    wait_until(lambda: cluster.status(alone)["leader"] is None, "the loss of the leader")
    with pytest.raises(ClusterUnavailable, match="majority"):
        client.propose(*proposal, timeout_s=0.5)


def test_appended_write_is_uncertain_without_majority_and_resolves_later(cluster):
    leader = cluster.leader()
    client = cluster.client(leader)
    client.refresh(timeout_s=NODE_TIMEOUT_S)
    proposal = command(insert(cluster.version, 1, "?"), client=client, expires_in_ms=2000)
    for name in cluster.followers():
        cluster.kill(name)
    with pytest.raises(CommitUncertain) as uncertain:
        client.propose(*proposal, timeout_s=0.2)
    assert uncertain.value.resolve(timeout_s=0.2) is None, "still no majority"
    cluster.start(*(name for name in cluster.names if name != leader))
    cluster.leader()
    # The entry was in the old leader's log, and that leader may or may not have been replaced.
    resolved = uncertain.value.resolve(timeout_s=NODE_TIMEOUT_S)
    assert resolved is bool(cluster.rows(leader))
    token = CommitToken.parse(uncertain.value.token)
    for name in cluster.names:
        elsewhere = cluster.client(name)
        assert elsewhere.resolve(token, timeout_s=NODE_TIMEOUT_S) is resolved, "on any machine"
    of_another = token._replace(cluster_id=bytes(16), proposal_id=bytes(24))
    with pytest.raises(ValueError, match="another cluster"):
        client.resolve(of_another, timeout_s=NODE_TIMEOUT_S)


def test_resolve_is_undecided_while_proposal_can_still_commit(cluster):
    client = cluster.client("n1")
    proposal = command(insert(cluster.version, 1, "?"), client=client)
    uncertain = CommitToken(GROUP, proposal[0], decode_command(proposal[1]).expires_at_ms)
    assert client.resolve(uncertain, timeout_s=0.2) is None
    client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
    assert client.resolve(uncertain, timeout_s=NODE_TIMEOUT_S) is True


def test_resolving_is_final_once_the_proposal_has_expired(cluster):
    client = cluster.client("n1")
    proposal_id, data = command(insert(cluster.version, 1, "?"), client=client, expires_in_ms=2000)
    expires_at_ms = decode_command(data).expires_at_ms
    cluster.pass_time(2.5)
    uncertain = CommitToken(GROUP, proposal_id, expires_at_ms)
    assert client.resolve(uncertain, timeout_s=NODE_TIMEOUT_S) is False
    with pytest.raises(ClusterUnavailable, match="after its deadline"):
        client.propose(proposal_id, data, timeout_s=NODE_TIMEOUT_S)


def test_a_proposal_repeated_under_its_id_is_written_once(cluster):
    proposal = command(insert(cluster.version, 1, "once"), client=cluster.client("n1"))
    outcomes = [
        cluster.client(name).propose(*proposal, timeout_s=NODE_TIMEOUT_S)
        for name in ("n1", "n2", "n3", "n1")
    ]
    assert {outcome.apply_result.kind for outcome in outcomes} == {ApplyResultKind.APPLIED}
    cluster.settle()
    assert [cluster.rows(name) for name in cluster.names] == [[(1, "once")]] * 3


def test_a_refresh_shows_what_was_committed_elsewhere(cluster):
    reader = cluster.client(cluster.followers()[0])
    for key in range(1, 20):
        written = write(cluster, cluster.client(cluster.leader()), key)
        assert reader.refresh(timeout_s=NODE_TIMEOUT_S) >= written.log_index
        assert len(cluster.rows(cluster.followers()[0])) == key


def test_a_clean_stop_hands_leadership_over_without_an_election_timeout(cluster):
    leader = cluster.leader()
    writers = [Writer(cluster, name, 1000 * n) for n, name in enumerate(cluster.followers(), 1)]
    term = cluster.status(leader)["term"]
    wait_until(lambda: all(len(w.acknowledged) > 5 for w in writers), "writes")
    cluster.stop(leader)
    assert f"follower in term {term + 1}" in cluster.log_of(leader), "it led until it was gone"
    assert cluster.leader() != leader
    assert cluster.status(cluster.followers()[0])["term"] == term + 1, (
        "one election, and it was won"
    )
    acknowledged = sorted(key for writer in writers for key in writer.finish())
    cluster.settle()
    assert [key for key, _ in cluster.rows(cluster.leader())] == acknowledged


def test_oversized_command_is_rejected_by_client_and_node():
    with Cluster(3, transaction_bytes_max=1000) as cluster:
        cluster.form()
        for name in cluster.names:
            client = cluster.client(name)
            proposal = command(insert(0, 1, "x" * 2000), client=client)
            with pytest.raises(TransactionTooLarge, match=r"2[0-9]{3} bytes"):
                client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)
            # Simulate an application with different settings.
            client.transaction_bytes_max = 10_000
            with pytest.raises(TransactionTooLarge):
                client.propose(*proposal, timeout_s=NODE_TIMEOUT_S)


def test_status_has_known_values_and_null_for_unknown_ones(cluster):
    leader = cluster.leader()
    follower = cluster.followers()[0]
    seen = cluster.client(leader).status(timeout_s=NODE_TIMEOUT_S)
    assert seen["node"] == seen["leader"] == leader
    assert seen["role"] == "leader"
    assert len(seen["cluster_id"]) == 32
    assert seen["ready"]
    assert seen["log_compacted"] is False
    assert [member["id"] for member in seen["members"]] == cluster.names
    assert all(isinstance(member["match_index"], int) for member in seen["members"])
    assert seen["members_told_ms"] == 0
    cluster.kill(leader)
    for name in cluster.names:
        if name not in (leader, follower):
            cluster.kill(name)
    wait_until(lambda: cluster.status(follower)["leader"] is None, "the loss of the leader")
    alone = cluster.client(follower).status(timeout_s=NODE_TIMEOUT_S)
    assert alone["members_told_ms"] is None, "what an earlier leader said is worth nothing now"
    for row in alone["members"]:
        if row["id"] != follower:
            assert row["match_index"] is row["last_contact_ms"] is None


def test_a_follower_shows_what_the_leader_knows_of_all(cluster):
    leader = cluster.leader()
    follower, cut = cluster.followers()
    cluster.network.cut_between(leader, cut)
    write(cluster, cluster.client(leader), 1)
    cluster.pass_time(2.5)  # The leader updates the other members once a second.
    status = cluster.status(follower)
    assert member(status, cut)["lag"] == 1
    assert member(status, cut)["last_contact_ms"] > 700
    assert 0 <= status["members_told_ms"] < 1100
    assert member(status, cut)["last_contact_ms"] > status["members_told_ms"]
    assert member(status, cut)["match_index"] < member(status, leader)["match_index"]
    assert member(status, cut)["role"] == "follower"
    assert (member(status, leader)["lag"], member(status, follower)["lag"]) == (0, 0)
    assert member(status, follower)["last_contact_ms"] == 0
    assert member(status, leader)["last_contact_ms"] < 700, "heard first-hand all the time"


def test_only_the_leader_sends_member_info_once_a_second(cluster):
    cluster.network.sent.clear()
    cluster.pass_time(10)
    assert 18 <= cluster.network.sent["MemberInfo"] <= 22, "once a second, to two others"


def test_an_idle_group_works_less_but_reports_and_fails_over(cluster):
    def events_in_a_second() -> int:
        before = cluster.loop.events
        cluster.pass_time(1)
        return cluster.loop.events - before

    leader = cluster.leader()
    others = cluster.followers()
    write(cluster, cluster.client(leader), 1)
    cluster.pass_time(0.5)
    after_a_write = events_in_a_second()
    cluster.pass_time(2)
    cluster.network.sent.clear()
    assert events_in_a_second() < after_a_write - 30, "each node skips 15 of its 20 ticks"
    cluster.pass_time(2.1)
    assert cluster.network.sent["MemberReport"] >= 3 * 6
    cluster.kill(leader)
    write(cluster, cluster.client(others[0]), 2)


def test_every_incarnation_is_bound_in_the_log(cluster):
    for name in cluster.names:
        bound = cluster.rows(name, "SELECT incarnation FROM raftdjango_member")
        assert len({incarnation for (incarnation,) in bound if incarnation}) == 3


def test_everything_survives_a_crash_of_all(cluster):
    writers = [Writer(cluster, name, 1000 * n) for n, name in enumerate(cluster.names, 1)]
    wait_until(lambda: all(len(w.acknowledged) > 10 for w in writers), "writes")
    acknowledged = sorted(key for writer in writers for key in writer.finish())
    for name in cluster.names:
        cluster.kill(name)
    cluster.start()
    cluster.leader()
    cluster.settle()
    for name in cluster.names:
        assert [key for key, _ in cluster.rows(name)] == acknowledged


def test_follower_that_forwards_writes_gets_commit_immediately(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    hurried = []
    monkeypatch.setattr(batching, "hurry", lambda node, member: hurried.append(member))
    name = cluster.followers()[0]
    for key in range(1, 11):
        write(cluster, cluster.client(name), key)
    assert hurried.count(name) >= 10
