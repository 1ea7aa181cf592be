"""Nodes state their release, and reject peers whose release is too old."""

import pytest

from raftdjango import __version__
from raftdjango.formats.wire import releases
from raftdjango.node.link import signing
from raftdjango.node.link.signing import InvalidSignature, PeerIdentity, Signer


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


@pytest.mark.parametrize("release", [f"{releases.OLDEST_SUPPORTED}.1", "0.11.0", "7.0.0rc1"])
def test_supported_and_newer_releases_are_accepted(release):
    assert request_from(signer_of(release)).sender.release == release


@pytest.mark.parametrize(("release", "named"), [("", "0.4 or older"), ("0.8.2", "0.8.2")])
def test_releases_before_oldest_supported_are_rejected(release, named):
    with pytest.raises(InvalidSignature, match=f"'n2' runs raftdjango {named}, .* 0.9 or later"):
        request_from(signer_of(release))
