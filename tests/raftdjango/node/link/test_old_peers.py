"""Nodes state their release, and members that do not are judged by their reports."""

import pytest

from raftdjango import __version__
from raftdjango.node.link import signing
from raftdjango.node.link.old_peers import OldPeers
from raftdjango.node.link.signing import PeerIdentity, SignatureRefused, Signer
from raftdjango.wire import releases
from raftdjango.wire.peer_pb2 import MemberReport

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
    assert caplog.text.count("rejects peer n2") == 1
    peers.on_contact(PeerIdentity("n2"))
    assert not peers.may_be_old("n2")
    assert peers.faults == {}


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
def test_one_constant_moves_the_window(release, named, monkeypatch):
    monkeypatch.setattr(releases, "OLDEST_SUPPORTED", "0.6")
    with pytest.raises(SignatureRefused, match=f"'n2' runs raftdjango {named}, .* 0.6 or later"):
        request_from(signer_of(release))
