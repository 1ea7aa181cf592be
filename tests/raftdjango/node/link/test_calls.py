"""Requests and responses keep the wire format of release 0.5."""

from __future__ import annotations

import asyncio

import pytest

from raftdjango.formats.wire.peer_pb2 import Batch, CallEnvelope, ClusterInfo, Join, StuckEntry
from raftdjango.node.link.batches import encode_batch
from raftdjango.node.link.calls import (
    CALLS,
    CompareClusters,
    Declined,
    GetActivity,
    GetChunk,
    GetDigests,
    GetSnapshot,
    GetStatus,
    JoinCluster,
    RejectEntry,
    Resync,
    Upload,
    decode_call,
    handle_call,
)
from raftdjango.node.link.client import CallFailed
from raftdjango.node.link.remote import NO_ANSWER, read_result
from raftdjango.node.link.signing import PeerIdentity
from tests.support.peers.callers import HEARTBEAT


def copy(**fields):
    return Batch(call=CallEnvelope(**fields))


def received(batch):
    """Return a batch as the receiver parses it, since encoding may drop an empty field."""
    return Batch.FromString(batch.SerializeToString())


def answered(call, handler):
    return received(asyncio.run(handle_call({type(call): handler}, call, PeerIdentity("n1"))))


def name_of(value):
    return type(value).__name__


STUCK = StuckEntry(index=9, lost=["n3"], restarted=["n2"])
JOIN = Join(url="http://n4:7001", format_version=8, versions={"raftdjango": "0.1.0"})
CLUSTER_INFO = ClusterInfo(id=b"c" * 16, names=["n1"])
FILE = {"until_ms": 77, "name": b"n1", "digest": b"sum", "size": 5}
HEAD = CallEnvelope(name=b"id", size=5, digest=b"sum", meta=b"meta")

REQUESTS_OF_0_5 = [
    ("copy", copy(index_min=7), GetSnapshot(7)),
    ("copy", copy(index_min=0), GetSnapshot(0)),
    ("copy", copy(name=b"id", offset=0), GetChunk(b"id", 0)),
    ("copy", copy(name=b"id", offset=3), GetChunk(b"id", 3)),
    ("copy", copy(**FILE, offset=0, data=b"abc"), Upload(77, b"n1", b"sum", 5, 0, b"abc")),
    ("copy", copy(**FILE, offset=3, data=b"de"), Upload(77, b"n1", b"sum", 5, 3, b"de")),
    ("copy", copy(compared=9), GetDigests(9)),
    ("copy", copy(resync=True), Resync()),
    ("copy", copy(reject=STUCK), RejectEntry(STUCK)),
    ("copy", copy(reject=StuckEntry()), RejectEntry(StuckEntry())),
    ("members", Batch(join=JOIN), JoinCluster(JOIN)),
    ("messages", Batch(cluster=CLUSTER_INFO), CompareClusters(CLUSTER_INFO)),
    ("messages", Batch(cluster=ClusterInfo()), CompareClusters(ClusterInfo())),
]
UNREAD_REQUESTS_OF_0_5 = [("overview", copy(), GetStatus()), ("activity", copy(), GetActivity())]
"""On these routes, release 0.3 ignores the contents of the batch."""
ANSWERS_OF_0_5 = [
    (GetSnapshot(7), HEAD, Batch(call=HEAD)),
    (GetSnapshot(7), CallEnvelope(), copy()),
    (GetChunk(b"id", 3), CallEnvelope(offset=3, data=b"de"), copy(offset=3, data=b"de")),
    (Upload(**FILE, offset=0, data=b"abc"), CallEnvelope(offset=3), copy(offset=3)),
    (Upload(**FILE, offset=3, data=b"de"), CallEnvelope(offset=0), copy()),
    (GetDigests(9), CallEnvelope(data=b'{"shop_item": "ab"}'), copy(data=b'{"shop_item": "ab"}')),
    (GetDigests(9), CallEnvelope(), copy()),
    (Resync(), None, copy()),
    (RejectEntry(STUCK), None, copy()),
    (GetStatus(), {"leader": None}, copy(data=b'{"leader": null}')),
    (GetActivity(), {"steps": [1]}, copy(data=b'{"steps": [1]}')),
    (JoinCluster(JOIN), Join(index=12), Batch(join=Join(index=12))),
    (CompareClusters(CLUSTER_INFO), CLUSTER_INFO, Batch(cluster=CLUSTER_INFO)),
    (CompareClusters(CLUSTER_INFO), ClusterInfo(), Batch(cluster=ClusterInfo())),
]


@pytest.mark.parametrize(
    ("route", "batch", "call"), REQUESTS_OF_0_5 + UNREAD_REQUESTS_OF_0_5, ids=name_of
)
def test_a_request_of_either_release_is_decoded_as_its_call(route, batch, call):
    assert call.route == route
    assert decode_call(route, received(batch)) == call
    assert decode_call(route, received(call.encode())) == call


@pytest.mark.parametrize(("route", "batch", "call"), REQUESTS_OF_0_5, ids=name_of)
def test_a_call_is_encoded_as_0_5_expects(route, batch, call):
    assert received(call.encode()) == batch


@pytest.mark.parametrize(("call", "answer", "batch"), ANSWERS_OF_0_5, ids=name_of)
def test_an_answer_is_encoded_and_decoded_as_0_5_does(call, answer, batch):
    async def handler(asked, caller):
        assert (asked, caller.node_id) == (call, "n1")
        return answer

    assert answered(call, handler) == batch
    assert read_result(call, received(batch)) == answer


@pytest.mark.parametrize("items", [[], [HEARTBEAT]])
def test_batch_of_messages_is_not_decoded_as_a_call(items):
    assert decode_call("messages", Batch.FromString(encode_batch(items))) is None


def test_only_two_calls_are_open_to_machines_that_are_no_members():
    assert {kind for kind in CALLS if not kind.is_for_members} == {JoinCluster, CompareClusters}


async def decline(call, caller):
    raise Declined("not now", "busy")


@pytest.mark.parametrize("call", [GetSnapshot(7), GetDigests(9), Resync()], ids=name_of)
def test_declined_call_uses_the_error_field_that_0_5_reads(call):
    assert answered(call, decline) == copy(error="not now", finding="")
    with pytest.raises(CallFailed, match=r"^not now$"):
        read_result(call, copy(error="not now"))


def test_declined_join_is_never_sent_as_a_successful_response():
    """Release 0.5 would treat any successful response as admission to the cluster."""
    with pytest.raises(Declined):
        answered(JoinCluster(JOIN), decline)


@pytest.mark.parametrize(
    "call", [Resync(), JoinCluster(JOIN), CompareClusters(CLUSTER_INFO)], ids=name_of
)
def test_empty_batch_fails_with_no_answer_code(call):
    with pytest.raises(CallFailed) as caught:
        read_result(call, Batch())
    assert caught.value.code == NO_ANSWER
