"""Nodes state their release, and members that do not are judged by their reports."""

import asyncio

import pytest

from raftcore.messages import HeartbeatResponse
from raftdjango import __version__
from raftdjango.node.link import signing
from raftdjango.node.link.old_peers import OldPeers
from raftdjango.node.link.signing import InvalidSignature, PeerIdentity, Signer
from raftdjango.wire import releases
from raftdjango.wire.peer_pb2 import MemberReport
from tests.support.peers.nodes import make_node, running
from tests.support.waiting import await_until

URL = "http://n2:7001"


def report(version, **fields):
    return MemberReport(versions={"raftdjango": version}, **fields)


def test_a_peer_that_states_no_release_is_confirmed_for_one_process_only():
    peers, first = OldPeers("default"), PeerIdentity("n2", release="", run=b"1")
    peers.on_contact(first)
    assert peers.may_be_old("n2")
    peers.on_report(first, URL, report("0.4.0", history={}))
    peers.on_contact(first)
    assert not peers.may_be_old("n2")
    peers.on_contact(PeerIdentity("n2", release="", run=b"2"))
    assert peers.may_be_old("n2")


@pytest.mark.parametrize("version", ["0.1.0", "", "0.4.0"])
def test_an_old_peer_is_logged_once_and_rejected_until_it_is_upgraded(version, caplog):
    peers, old = OldPeers("default"), PeerIdentity("n2", release="")
    for _ in range(2):
        peers.on_contact(old)
        peers.on_report(old, URL, report(version))
    assert peers.may_be_old("n2")
    assert "runs raftdjango 0.3 or older" in peers.faults["n2"]
    assert caplog.text.count("rejected peer n2") == 1
    peers.on_contact(PeerIdentity("n2"))
    assert not peers.may_be_old("n2")
    assert peers.faults == {}


def test_only_reports_pass_until_a_peer_has_shown_that_it_runs_0_4():
    async def main():
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            # No connection has been opened yet, because this task has not been suspended.
            n2.transport.signer.boot = n2.transport.signer.boot[: signing.RANDOM_BYTES]
            n2.transport.send("n1", HeartbeatResponse(1, "n2", 1))
            n2.transport.send("n1", report("0.1.0"))
            await await_until(lambda: n1.transport.old_peers.faults, "the rejection")
            assert "runs raftdjango 0.3 or older" in n1.transport.faults()["n2"]
            assert n1.group.items == []

            n1.transport.send("n2", HeartbeatResponse(1, "n1", 2))
            n1.transport.send("n2", own_report := report(__version__, history={}))
            await await_until(lambda: own_report in n2.group.items, "n1's report")
            assert n2.group.items == [own_report]

            # The report also admits the items that travel in the same batch.
            n2.transport.send("n1", response := HeartbeatResponse(1, "n2", 3))
            n2.transport.send("n1", report("0.4.0", history={}))
            await await_until(lambda: n1.group.items, "n2's items")
            assert response in n1.group.items
            assert n1.transport.is_admitted("n2")

    asyncio.run(main())


def request_from(sender):
    """Return the envelope that a node of this release reads from a request of `sender`."""
    receiver = Signer("default", "n1", "secret")
    header, _ = sender.sign_request(
        "POST", "/", b"", sender=PeerIdentity("n2"), receiver="n1", boot=receiver.boot
    )
    return receiver.verify_request("POST", "/", header, b"")


def signer_of(release):
    signer = Signer("default", "n2", "secret")
    signer.boot = signer.boot[: signing.RANDOM_BYTES] + release.encode()
    return signer


def test_a_node_states_its_release():
    assert request_from(Signer("default", "n2", "secret")).sender.release == __version__


@pytest.mark.parametrize("release", ["", "0.4.1", "0.10.0", "7.0.0rc1"])
def test_supported_and_newer_releases_are_accepted(release):
    assert request_from(signer_of(release)).sender.release == release


@pytest.mark.parametrize(("release", "named"), [("", "0.4 or older"), ("0.5.2", "0.5.2")])
def test_releases_before_oldest_supported_are_rejected(release, named, monkeypatch):
    monkeypatch.setattr(releases, "OLDEST_SUPPORTED", "0.6")
    with pytest.raises(InvalidSignature, match=f"'n2' runs raftdjango {named}, .* 0.6 or later"):
        request_from(signer_of(release))
