"""A node accepts valid frames from a fake peer, and closes the stream on invalid frames."""

from __future__ import annotations

import asyncio
import socket
import ssl
from dataclasses import replace
from hashlib import blake2b
from typing import TYPE_CHECKING, Any

import h11
import pytest
import uvloop

from raftcore.messages import AppendEntries, Heartbeat, HeartbeatResponse
from raftcore.types import Entry, EntryKind
from raftdjango.formats.wire.peer_pb2 import Batch, Fragment, NodeIdentity
from raftdjango.node.link import lanes as links
from raftdjango.node.link import stream
from raftdjango.node.link.batches import encode_batch, encode_fragments
from raftdjango.node.link.client import PROTOCOL
from raftdjango.node.link.http.wire import HttpReply, exchange
from raftdjango.node.link.interface import Forward
from raftdjango.node.link.signing import frame_keys
from raftdjango.node.link.sockets import wrap_in_streams
from raftdjango.node.link.stream import HEADER
from tests.raftdjango.node.link.http.certificates import issue
from tests.support.peers.callers import HEARTBEAT, PATH, PROTOBUF, Caller
from tests.support.peers.nodes import Node, make_node, nowhere, running
from tests.support.waiting import TIMEOUT_S, await_until

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable

LARGE = AppendEntries(
    1, "n1", 0, 0, (Entry(1, 1, EntryKind.COMMAND, 0, bytes(range(256)) * 10_000),), 0, 1
)
ANSWER = HeartbeatResponse(1, "n1", 1)


def _mac(key: bytes, counter: int, batch: bytes) -> bytes:
    """Compute a frame's MAC independently of the product's code."""
    covered = len(batch).to_bytes(4) + counter.to_bytes(8) + batch
    return blake2b(covered, key=key, digest_size=16).digest()


class Peer:
    """Peer `n1`, which has opened a stream to `n2` and writes whatever it is told."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.caller = Caller(node)
        self.counter = 0

    async def open(self, lane: str = "control", **headers: str) -> HttpReply:
        self.reader, self.writer = await asyncio.open_connection(*self.node.server.address)
        path = f"{PATH}/{lane}"
        body = encode_batch([])
        given = {
            "Host": "x",
            "Connection": "Upgrade",
            "Upgrade": PROTOCOL,
            "Content-Type": PROTOBUF,
            "Content-Length": str(len(body)),
            "Authorization": self.caller.sign(body, path),
            **headers,
        }
        head = h11.Request(method="POST", target=path, headers=list(given.items()))
        answer = await exchange(self.reader, self.writer, head, body)
        self.keys = frame_keys(self.caller.sent)
        return answer

    def frame(self, batch: bytes) -> bytes:
        self.counter += 1
        mac = _mac(self.keys[0], self.counter, batch)
        return HEADER.pack(len(batch), self.counter, mac) + batch

    def write(self, *batches: bytes) -> None:
        self.writer.write(b"".join(map(self.frame, batches)))

    async def ended(self) -> None:
        """Check that the node has closed this connection, and still serves a new connection."""
        async with asyncio.timeout(TIMEOUT_S):
            try:
                while await self.reader.read(1000):
                    pass
            except ConnectionError:
                pass
        self.writer.transport.abort()
        self.node.group.arrived.clear()
        again = Peer(self.node)
        assert (await again.open()).status == 101
        again.write(encode_batch([ANSWER]))
        await await_until(lambda: self.node.group.items == [ANSWER], "the items")
        again.writer.transport.abort()


def on_stream(scenario: Callable[[Node, Peer], Awaitable[None]], **settings: Any) -> None:
    # The fake peer sends no keepalives, so make sure that the stream does not time out.
    settings.setdefault("election_timeout_ms", 3_600_000)

    async def main() -> None:
        n2 = make_node("n2", **settings)
        await n2.listen()
        await n2.join({"n1": nowhere(), "n2": n2.url})
        peer = Peer(n2)
        try:
            assert (await peer.open()).status == 101
            await scenario(n2, peer)
        finally:
            peer.writer.transport.abort()
            await n2.stop()

    asyncio.run(main())


def test_frames_are_parsed_across_packet_boundaries() -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        batches = [encode_batch([replace(HEARTBEAT, sequence=n)]) for n in range(5)]
        for byte in b"".join(map(peer.frame, batches[:2])):
            peer.writer.write(bytes([byte]))
            await asyncio.sleep(0)
        peer.write(*batches[2:])
        await await_until(lambda: len(node.group.items) == 5, "the items")
        assert [item.sequence for item in node.group.items] == list(range(5))

    on_stream(scenario)


def test_fragmented_batch_and_following_batch_arrive_in_order() -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        peer.write(*encode_fragments([LARGE]), encode_batch([HEARTBEAT]))
        await await_until(lambda: len(node.group.items) == 2, "the items")
        assert node.group.items == [LARGE, HEARTBEAT]

    on_stream(scenario)


def replayed(peer: Peer) -> bytes:
    return peer.frame(encode_batch([HEARTBEAT])) * 2


def skipped_frame(peer: Peer) -> bytes:
    peer.frame(b"")
    return peer.frame(encode_batch([HEARTBEAT]))


def restarted_numbering(peer: Peer) -> bytes:
    """Repeat a frame with a higher counter, as a sender without the key would."""
    frame = peer.frame(encode_batch([HEARTBEAT]))
    size, counter, mac = HEADER.unpack_from(frame)
    return frame + HEADER.pack(size, counter + 1, mac) + frame[HEADER.size :]


def changed(peer: Peer) -> bytes:
    frame = bytearray(peer.frame(encode_batch([HEARTBEAT])))
    frame[-1] ^= 1
    return bytes(frame)


def sent_back(peer: Peer) -> bytes:
    """Return a frame that is signed with the key of the other direction."""
    batch = encode_batch([HEARTBEAT])
    return HEADER.pack(len(batch), 1, _mac(peer.keys[1], 1, batch)) + batch


def too_long(peer: Peer) -> bytes:
    return HEADER.pack(stream.FRAME_BYTES_MAX + 1, 1, bytes(16))


def of_another_cluster(peer: Peer) -> bytes:
    peer.node.roster.set_cluster(b"X" * 16, dict(peer.node.roster.nodes))
    digest = peer.caller.identity.nodes_digest
    told = NodeIdentity(cluster=b"Y" * 16, nodes_digest=digest)
    return peer.frame(encode_batch([HEARTBEAT]) + Batch(identity=told).SerializeToString())


@pytest.mark.parametrize(
    ("wrong", "reason", "taken"),
    [
        (replayed, "Expected frame 2, but received frame 1", 1),
        (skipped_frame, "Expected frame 1, but received frame 2", 0),
        (restarted_numbering, "invalid signature", 1),
        (changed, "invalid signature", 0),
        (sent_back, "invalid signature", 0),
        (too_long, "Received a frame of 524289 bytes", 0),
        (of_another_cluster, "Nodes from different clusters", 0),
        (lambda peer: peer.frame(b"\xff"), "is not a valid batch", 0),
        (
            lambda peer: peer.frame(Batch(raft=[b"\xff"]).SerializeToString()),
            "is not a valid batch",
            0,
        ),
        (
            lambda peer: peer.frame(Batch(fragment=Fragment(size=1 << 40)).SerializeToString()),
            "is not a valid batch",
            0,
        ),
    ],
)
def test_a_wrong_frame_ends_the_stream_and_harms_nothing(
    wrong: Callable[[Peer], bytes], reason: str, taken: int, caplog: pytest.LogCaptureFixture
) -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        peer.writer.write(wrong(peer))
        await await_until(lambda: reason in caplog.text, "the log message")
        assert node.group.items == [HEARTBEAT] * taken
        await peer.ended()

    on_stream(scenario)


def test_error_in_local_handler_ends_the_stream(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        def broken(sender: str, item: object) -> None:
            node.group.on_arrival = None
            raise RuntimeError("no such thing")

        node.group.on_arrival = broken
        peer.write(encode_batch([HEARTBEAT]))
        await peer.ended()

    on_stream(scenario)
    assert "no such thing" in caplog.text


def test_stream_of_silent_peer_times_out(caplog: pytest.LogCaptureFixture) -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        for _ in range(20):
            peer.write(b"")
            await asyncio.sleep(0.02)
        assert "no data was received" not in caplog.text
        await await_until(lambda: "no data was received" in caplog.text, "the log message")

    on_stream(scenario, election_timeout_ms=400)


def test_stream_requires_upgrade_header_signature_and_membership() -> None:
    async def scenario(node: Node, peer: Peer) -> None:
        other = Peer(node)
        assert (await other.open(Upgrade="h2c")).status == 426
        other.writer.transport.abort()
        assert (await other.open(Authorization="Raft 1")).status == 401
        other.writer.transport.abort()
        other.caller.identity = replace(other.caller.identity, node_id="n9")
        assert (await other.open()).status == 403
        other.writer.transport.abort()

    on_stream(scenario)


def test_changed_cluster_id_is_sent_on_open_stream() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            n1.transport.send("n2", HEARTBEAT)
            await await_until(lambda: n2.group.items, "the items")
            n1.roster.set_cluster(b"X" * 16, dict(n1.roster.nodes))
            n1.transport.send("n2", HEARTBEAT)
            await await_until(
                lambda: n2.roster._reported_cluster == b"X" * 16, "news of the cluster"
            )
            await await_until(lambda: len(n2.group.items) == 2, "the second heartbeat")
            assert not n1.group.disconnected

    asyncio.run(main())


def test_a_peer_that_cannot_be_called_is_served_by_the_stream_that_it_has_opened() -> None:
    async def main() -> None:
        n1, n2 = make_node("n1"), make_node("n2")
        await n1.listen()
        await n2.listen()
        urls = {"n1": n1.url, "n2": nowhere()}
        await n1.join(urls)
        await n2.join(urls)
        try:
            link = n1.transport._link_by_name["n2"]
            await await_until(
                lambda: link.control.incoming and link.entries.incoming, "the streams"
            )
            n1.transport.send("n2", LARGE)
            n1.transport.send("n2", HEARTBEAT)
            await await_until(lambda: len(n2.group.items) == 2, "the items")
            assert not n1.group.lost
        finally:
            await n1.stop()
            await n2.stop()

    asyncio.run(main())


def test_large_entries_delay_no_heartbeat() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, n2):
            lanes = n1.transport._link_by_name["n2"].lanes.values()
            await await_until(lambda: all(lane.outgoing for lane in lanes), "the streams")
            huge = Forward(b"id", bytes(20_000_000))
            n1.transport.send("n2", huge)
            n1.transport.flush()
            n1.transport.send("n2", HEARTBEAT)
            await await_until(lambda: len(n2.group.items) == 2, "the items")
            assert n2.group.items == [HEARTBEAT, huge]

    asyncio.run(main())


def test_full_queue_reports_further_items_as_undelivered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(links, "CONTROL_BYTES_MAX", 640)

    async def main() -> None:
        n1 = make_node("n1")
        await n1.listen()
        await n1.join({"n1": n1.url, "n2": nowhere()})
        try:
            beats = [Heartbeat(1, "n1", 0, n) for n in range(12)]
            for beat in beats:
                n1.transport.send("n2", beat)
            assert n1.group.lost == [("n2", beat) for beat in beats[10:]]
            await await_until(lambda: len(n1.group.lost) == 12, "undelivered items")
        finally:
            await n1.stop()

    asyncio.run(main())


def test_lane_stopped_just_after_opening_does_not_reconnect() -> None:
    async def main() -> None:
        async with running(make_node("n1"), make_node("n2")) as (n1, _):
            lane = n1.transport._link_by_name["n2"].entries
            await await_until(lambda: lane.outgoing, "the streams")
            lane.outgoing.end()
            lane.stop()
            await await_until(lane._task.done, "the lane's end")

    asyncio.run(main())


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_stream_on_a_closed_tls_connection_ends_quietly(run, tmp_path, caplog) -> None:
    """A slow node answers a request for a stream after the caller has given up."""
    files = issue(tmp_path)
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(files["cert_file"], files["key_file"])
    client = ssl.create_default_context(cafile=files["ca_file"])
    ends = []

    class Stream(stream.SignedStream):
        def _on_end(self, code: str, reason: str) -> None:
            ends.append(code)

    async def main() -> None:
        here, there = socket.socketpair()
        (_, writer), (_, caller) = await asyncio.gather(
            wrap_in_streams(here, ssl=server),
            asyncio.open_connection(sock=there, ssl=client, server_hostname="127.0.0.1"),
        )
        caller.transport.abort()
        await await_until(writer.transport.is_closing, "the end of the connection")
        late = Stream((b"out", b"in"), keepalive_s=3600)
        late.begin(writer)
        for _ in range(10):
            late.write(b"")
        assert "SSL connection is closed" not in caplog.text
        await await_until(lambda: ends == [""], "the end of the stream")

    run(main())
