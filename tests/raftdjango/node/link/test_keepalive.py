"""Spare streams are almost silent, and yet no failure of a lane is noticed later.

Two real lanes run on virtual time, over connections that a test can break without closing them.
"""

from __future__ import annotations

import random
from types import SimpleNamespace

import pytest

from raftdjango.conf import Settings
from raftdjango.node.link import lanes
from raftdjango.node.link.client import Peer
from raftdjango.node.link.keepalive import IDLE_PROBE_INTERVAL_S
from raftdjango.node.link.signing import PeerIdentity
from raftdjango.node.link.stream import HEADER, SignedStream
from tests.support.peers.callers import HEARTBEAT
from tests.support.simulated_nodes.clockwork import sleep, the_loop

LATENCY_S = 0.01
INTERVAL_S = 0.25
TIMEOUT_S = 5 * INTERVAL_S + 2 * LATENCY_S
"""An end that always watches closes a broken stream within this time."""
KEYS = (b"key", b"key")


class End:
    """One end of a connection, which is its own `StreamWriter` and `Transport`."""

    def __init__(self) -> None:
        self.transport = self
        self.other: End
        self.is_broken = False
        """Whether everything that this end sends is lost."""
        self.is_closed = False
        self.frame_count = 0
        self.batch_count = 0

    def get_extra_info(self, name: str) -> None:
        return None

    def set_write_buffer_limits(self, high: int) -> None:
        pass

    def set_protocol(self, protocol: SignedStream) -> None:
        self.stream = protocol

    def is_closing(self) -> bool:
        return self.is_closed

    def write(self, data: bytes) -> None:
        self.frame_count += 1
        self.batch_count += len(data) > HEADER.size + 3
        self._send(lambda: self.other.stream.data_received(data))

    def abort(self) -> None:
        self.is_closed = True
        self._send(lambda: self.other.stream.connection_lost(None))

    def _send(self, arrive) -> None:
        if not self.is_broken:
            the_loop().call_later(LATENCY_S, arrive)


class UnannouncedStream(SignedStream):
    """Like a replica's stream, this end announces nothing, answers nothing and always watches."""

    def __init__(self, lane: lanes.Lane) -> None:
        super().__init__(KEYS, keepalive_s=INTERVAL_S)
        self._lane = lane

    def _on_frame(self, data: bytes) -> None:
        pass

    def _on_end(self, code: str, reason: str) -> None:
        self._lane.on_end(self, code, "")


class Node:
    """The owner of one lane."""

    def __init__(self, name: str, peer: str, urls: dict[str, str], *, is_unannounced: bool) -> None:
        self.identity = PeerIdentity(name)
        self.items: list[object] = []
        self._is_unannounced = is_unannounced
        settings = Settings(node_id=name, nodes=urls, secret="secret")
        self.lane = lanes.Lane(
            "entries", 10**6, 10**6, settings, Peer(peer, [urls[peer]], "/"), None, self, None
        )
        self.lane._loop = the_loop()
        self.lane._url = urls[peer]

    def new_stream(self, sender: PeerIdentity, keys: object = None):
        if self._is_unannounced:
            return UnannouncedStream(self.lane)
        return lanes.Lane._new_stream(self.lane, sender, KEYS)

    def send(self) -> None:
        self.lane.send(HEARTBEAT)
        self.lane.flush()

    def deliver(self, sender: PeerIdentity, items) -> None:
        self.items += items

    def on_disconnected(self, name: str) -> None:
        pass


class Link:
    """Two nodes with both streams of a lane. `main` and `spare` hold the ends of `a` and `b`."""

    def __init__(self, unannounced: str = "", schemes: tuple[str, str] = ("http", "http")) -> None:
        urls = {name: f"{scheme}://{name}" for name, scheme in zip("ab", schemes, strict=True)}
        self.a = Node("a", "b", urls, is_unannounced=unannounced == "a")
        self.b = Node("b", "a", urls, is_unannounced=unannounced == "b")
        self.main = _connect(self.a, self.b)
        self.spare = _connect(self.b, self.a)[::-1]
        self.ends = *self.main, *self.spare

    def idle(self, seconds: float) -> None:
        """Let the streams settle, and then count their frames for the given time."""
        sleep(3)
        for end in self.ends:
            end.frame_count = end.batch_count = 0
        sleep(seconds)


def _connect(caller: Node, callee: Node) -> tuple[End, End]:
    here, there = End(), End()
    here.other, there.other = there, here
    caller.lane.outgoing = caller.new_stream(callee.identity)
    caller.lane.outgoing.begin(here)
    callee.lane._new_stream = callee.new_stream
    callee.lane.accept_stream(SimpleNamespace(sender=caller.identity, boot=b""), there)
    return here, there


@pytest.fixture(autouse=True)
def _virtual_time(loop, monkeypatch):
    monkeypatch.setattr(lanes, "frame_keys", lambda request: KEYS)


def break_silently(*ends: End) -> None:
    for end in ends:
        end.is_broken = True


def after_random_traffic(seed: int) -> Link:
    """Return a link at a random point of its timers, which has not lost an item or a stream."""
    rng = random.Random(seed)
    link = Link()
    sleep(2)
    count = rng.randrange(8)
    for _ in range(count):
        rng.choice((link.a, link.b)).send()
        sleep(rng.choice((0.1, 1.0, 20.0)) * rng.random())
    sleep(rng.uniform(LATENCY_S, 2 * IDLE_PROBE_INTERVAL_S))
    assert len(link.a.items + link.b.items) == count
    assert not any(end.is_closed for end in link.ends)
    return link


def test_a_spare_stream_stays_open_with_few_frames():
    link = Link()
    link.idle(60)
    assert not any(end.is_closed for end in link.ends)
    # If both ends probe at the same moment, each sends a probe and an answer.
    assert all(0 < end.frame_count <= 2 * 60 / IDLE_PROBE_INTERVAL_S for end in link.spare)


def test_both_nodes_send_on_the_same_stream():
    link = Link()
    link.idle(10)
    link.a.send()
    link.b.send()
    assert [end.batch_count for end in link.ends] == [1, 1, 0, 0]


def test_a_node_does_not_give_up_tls_to_share_a_stream():
    link = Link(schemes=("https", "http"))
    link.idle(10)
    link.b.send()
    assert [end.batch_count for end in link.ends] == [0, 0, 0, 1]
    link.idle(60)
    assert not any(end.is_closed for end in link.ends)


@pytest.mark.parametrize("unannounced", ["a", "b"])
def test_a_peer_that_does_not_answer_gets_an_empty_frame_in_every_interval(unannounced):
    link = Link(unannounced)
    link.idle(60)
    assert not any(end.is_closed or end.batch_count for end in link.ends)
    assert all(end.frame_count >= 60 / INTERVAL_S - 1 for end in link.ends)


@pytest.mark.parametrize("seed", range(20))
def test_all_streams_to_an_unreachable_machine_time_out_together(seed):
    link = after_random_traffic(seed)
    break_silently(*link.ends)
    sleep(TIMEOUT_S)
    assert all(end.is_closed for end in link.ends)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.parametrize("direction", [0, 1])
def test_the_spare_replaces_a_half_open_stream_and_is_watched_in_turn(seed, direction):
    link = after_random_traffic(seed)
    break_silently(link.main[direction])
    sleep(TIMEOUT_S)
    assert all(end.is_closed for end in link.main)
    link.idle(seed)
    assert not any(end.is_closed for end in link.spare)
    break_silently(*link.spare)
    sleep(TIMEOUT_S)
    assert all(end.is_closed for end in link.spare)


@pytest.mark.parametrize("seed", range(5))
def test_a_broken_spare_is_closed_without_disturbing_the_other_stream(seed):
    link = after_random_traffic(seed)
    break_silently(*link.spare)
    sleep(IDLE_PROBE_INTERVAL_S + INTERVAL_S + TIMEOUT_S)
    assert [end.is_closed for end in link.ends] == [False, False, True, True]
