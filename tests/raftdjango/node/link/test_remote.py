"""A call finds a node at any of its addresses, and is retried only if a retry may succeed."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from unittest import mock

import pytest

from raftdjango.conf import Settings
from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope, ClusterInfo, Join
from raftdjango.node.link import remote
from raftdjango.node.link.calls import CompareClusters, Declined, GetStatus, JoinCluster, Resync
from raftdjango.node.link.client import UNREACHABLE, CallFailed, PostClient, Reply
from raftdjango.node.link.remote import FIRST_ATTEMPTS, RETRY_DELAY_S, RETRY_TIMEOUT_S, Caller
from raftdjango.node.link.signing import InvalidSignature, PeerIdentity, Signer
from tests.support.peers.callers import with_node
from tests.support.peers.nodes import GROUP, nowhere
from tests.support.waiting import TIMEOUT_S

N2 = PeerIdentity("n2")
DONE = Reply(N2, Batch(call=CallEnvelope()))
DOWN = ConnectionRefusedError("refused")
NODES = {"n1": "http://n1.invalid:7001", "n2": "http://n2.invalid:7001"}
MOVED = "http://moved.invalid:7001"


def caller(**settings):
    given = Settings(**{"node_id": "n1", "nodes": NODES, **settings})
    return Caller(given, GROUP, Signer(GROUP, "n1", ""), PeerIdentity("n1"))


@pytest.fixture
def network(monkeypatch, tmp_path):
    """Replace the network and the clock. The last item of `outcomes` is repeated."""
    network = SimpleNamespace(outcomes=[DONE], urls=[], certified_host=None, now=0.0)

    def post(client, batch, identity, route):
        network.urls.append(client._peer.url)
        network.certified_host = client._peer.certified_host
        outcome = network.outcomes.pop(0) if len(network.outcomes) > 1 else network.outcomes[0]
        if isinstance(outcome, Exception):
            raise outcome
        return outcome

    def sleep(seconds):
        network.now += seconds

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(PostClient, "post", post)
    monkeypatch.setattr(remote, "time", SimpleNamespace(monotonic=lambda: network.now, sleep=sleep))
    return network


def failure_of(node, call):
    with pytest.raises(CallFailed) as caught:
        node.call_blocking(call)
    return caught.value


class TestAddresses:
    @pytest.mark.parametrize("failure", [DOWN, CallFailed("http_404", "another program")])
    def test_the_settings_come_first_and_the_address_that_answers_is_kept(self, network, failure):
        network.outcomes = [failure, DONE]
        with caller().member("n2", MOVED) as n2:
            n2.call_blocking(Resync())
            n2.call_blocking(Resync())
        assert network.urls == [NODES["n2"], MOVED, MOVED]
        assert n2.identity == N2

    def test_a_member_that_has_joined_has_only_the_address_that_the_cluster_knows(self, network):
        with caller().member("n4", MOVED) as n4:
            n4.call_blocking(Resync())
        assert network.urls == [MOVED]
        with pytest.raises(CallFailed, match="address of the node is not known"):
            caller().member("n4")

    @pytest.mark.parametrize(
        ("settings", "url"),
        [
            ({"listen": "0.0.0.0:7100"}, "http://127.0.0.1:7100"),
            ({"listen": "[::]:7100"}, "http://[::1]:7100"),
            ({"listen": "127.0.0.2:7100"}, "http://127.0.0.2:7100"),
            (
                {"listen": ":7100", "nodes": {"n1": "https://n1.invalid"}, "cert_file": "n1.crt"},
                "https://127.0.0.1:7100",
            ),
        ],
    )
    def test_the_own_node_is_called_where_it_listens(self, network, settings, url):
        with caller(**settings).member("n1", MOVED) as n1:
            n1.call_blocking(Resync())
        assert (network.urls, network.certified_host) == ([url], "n1.invalid")

    def test_a_node_that_was_started_on_demand_is_called_at_its_port(self, network):
        with mock.patch.object(remote, "on_demand_port", return_value=7200):
            with caller().member("n1") as n1:
                n1.call_blocking(Resync())
        assert network.urls == ["http://127.0.0.1:7200"]


class TestRetries:
    def test_call_fails_quickly_if_node_has_never_answered(self, network):
        network.outcomes = [DOWN]
        with caller().member("n2", MOVED) as n2:
            assert failure_of(n2, Resync()).code == UNREACHABLE
        assert (len(network.urls), network.now, n2.identity) == (FIRST_ATTEMPTS, 0, None)

    def test_a_fault_is_reported_rather_than_a_silent_address(self, network):
        network.outcomes = [DOWN, CallFailed("http_401", "The node uses a different secret.")]
        with caller().member("n2", MOVED) as n2:
            failure = failure_of(n2, Resync())
        assert (failure.code, str(failure)) == ("http_401", "The node uses a different secret.")

    def test_call_is_retried_for_a_while_if_node_has_answered_before(self, network):
        network.outcomes = [DONE, *[DOWN] * 10, DONE, DOWN]
        with caller().member("n2") as n2:
            n2.call_blocking(Resync())
            n2.call_blocking(Resync())
            began = network.now
            assert failure_of(n2, Resync()).code == UNREACHABLE
        assert RETRY_TIMEOUT_S <= network.now - began <= RETRY_TIMEOUT_S + RETRY_DELAY_S

    def test_closing_ends_the_retries_of_a_thread_that_was_left_behind(self, network, monkeypatch):
        network.outcomes = [DONE, DOWN]
        n2 = caller().member("n2")
        n2.call_blocking(Resync())
        monkeypatch.setattr(remote.time, "sleep", lambda seconds: n2.__exit__())
        failure_of(n2, Resync())
        assert len(network.urls) == 1 + FIRST_ATTEMPTS

    @pytest.mark.parametrize(
        ("outcome", "code"),
        [
            (CallFailed("not_a_member", "no", N2), "not_a_member"),
            (InvalidSignature("bad_signature", "no"), "bad_signature"),
            (Reply(N2, Batch(call=CallEnvelope(error="no"))), "declined"),
        ],
    )
    def test_rejected_call_is_not_retried(self, network, outcome, code):
        network.outcomes = [outcome, DONE]
        with caller().member("n2", MOVED) as n2:
            failure = failure_of(n2, Resync())
        assert (failure.code, str(failure), len(network.urls)) == (code, "no", 1)


class TestWithARealServer:
    @staticmethod
    def to_n2(n2, peer, name="n1"):
        signer = Signer(GROUP, name, n2.settings.secret)
        asking = Caller(n2.settings, GROUP, signer, replace(peer.identity, node_id=name))
        return asking.at("n2", [nowhere(), n2.url], TIMEOUT_S)

    def test_a_member_gets_the_answer_and_a_stranger_only_the_open_calls(self):
        async def status(call, caller):
            return {"asked_by": caller.node_id}

        async def cluster_info(call, caller):
            return call.cluster

        def scenario(n2, n1):
            n2.group.handlers = {GetStatus: status, CompareClusters: cluster_info}
            n2.group.applied_index = 7
            with self.to_n2(n2, n1) as node:
                assert node.call_blocking(GetStatus()) == {"asked_by": "n1"}
                assert node.identity == n2.roster.identity
            with self.to_n2(n2, n1, "n9") as node:
                failure = failure_of(node, GetStatus())
                assert (failure.code, failure.applied_index) == ("not_a_member", 7)
                assert node.call_blocking(CompareClusters(ClusterInfo(id=b"c"))).id == b"c"

        with_node(scenario)

    def test_declined_join_is_signed_and_keeps_its_code(self):
        async def decline(call, caller):
            raise Declined("its name is taken", "not_let_in")

        def scenario(n2, n1):
            n2.group.handlers[JoinCluster] = decline
            with self.to_n2(n2, n1, "n9") as node:
                failure = failure_of(node, JoinCluster(Join()))
            assert (failure.code, str(failure)) == ("not_let_in", "its name is taken")
            assert failure.sender == n2.roster.identity

        with_node(scenario)

    def test_a_closed_database_and_a_replica_say_why_they_do_not_answer(self):
        def scenario(n2, n1):
            with self.to_n2(n2, n1) as node:
                n2.kind = "replica"
                assert "n2 is a replica" in str(failure_of(node, GetStatus()))
                n2.group.closed_reason = "its log is lost"
                assert "temporarily closed: its log is lost" in str(failure_of(node, GetStatus()))
                n2.group.closed_finding = "Page 7"
                assert failure_of(node, GetStatus()).finding == "Page 7"
                stop = SimpleNamespace(is_set=lambda: True)
                n2.group.context = SimpleNamespace(
                    snapshot_needed=None, process=SimpleNamespace(stop=stop)
                )
                assert str(failure_of(node, GetStatus())) == "The raftnode is stopping."

        with_node(scenario)
