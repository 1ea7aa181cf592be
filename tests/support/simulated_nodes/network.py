"""The simulated network, with delays, losses, and one-way or two-way partitions.

It replaces only the links. The real `Transport` of both nodes still validates the traffic.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable
from types import SimpleNamespace

import requests

from raftdjango.formats.wire.peer_pb2 import Batch
from raftdjango.node.link.batches import (
    BatchAssembler,
    decode_batch,
    encode_batch,
    encode_fragments,
)
from raftdjango.node.link.calls import Declined
from raftdjango.node.link.client import UNREACHABLE, CallFailed, Reply
from raftdjango.node.link.http.server import REQUEST_KEY
from raftdjango.node.link.lanes import is_control
from raftdjango.node.link.roster import PeerRejected
from raftdjango.ops.api.authentication import find_group
from raftdjango.ops.api.errors import RequestRejected
from tests.support.simulated_nodes.clockwork import PROCESS, Event, sleep, the_loop

LOST_S = 1.0
"""A peer is considered gone after this long without a response."""
LARGE_BYTES = 1000
"""Batches larger than this are sent through the fragmentation code."""
OTHER_CONNECTION = 0.05
"""The share of eligible requests that may overtake others."""


def _unchanged(sender: str, to: str, item: object) -> object:
    return item


class Network:
    """The machines by URL, and the conditions of the links between them."""

    def __init__(self, rng) -> None:
        self._rng = rng
        self.latency_s = 0.001
        """The maximum one-way latency of a request that does not stall."""
        self.loss = 0.0
        """The share of requests that are lost."""
        self.stall = 0.0
        """The share of requests that take up to twenty times as long."""
        self.machines: dict[str, object] = {}
        """The machine at each URL."""
        self.cut: set[tuple[str, str]] = set()
        """The (sender, receiver) pairs between which all traffic is dropped."""
        self.lossy = False
        """Whether requests are lost, stall, and overtake each other."""
        self.sent: Counter[str] = Counter()
        """The number of items that the nodes have sent, by type name."""
        self.carry: Callable[[str, str, object], object] = _unchanged
        """Returns an item as it will arrive, or None if it is lost."""
        self.carry_call: Callable[[str, str, object], object] = _unchanged
        """Returns the batch of a thread's call, such as a request to join, as it will arrive."""
        self.carry_answer: Callable[[str, str, object], object] = _unchanged
        """Returns the response to a thread's call, such as a snapshot chunk, as it will arrive."""

    def cut_between(self, one: str, other: str) -> None:
        self.cut |= {(one, other), (other, one)}

    def isolate(self, name: str) -> None:
        """Partition a machine from all others."""
        for machine in self.machines.values():
            self.cut_between(name, machine.name)

    def lose(self, is_lost: Callable[[str, str, object], bool]) -> None:
        """Silently drop each item for which `is_lost(sender, to, item)` is true."""
        self.carry = lambda sender, to, item: None if is_lost(sender, to, item) else item

    def send(self, sender: str, to: str, item: object) -> None:
        """Send an item between two machines, for example one that `carry` has held back."""
        machine = next(node for node in self.machines.values() if node.name == sender)
        transport = machine.group().state.transport
        machine.process.run(transport.send, transport.roster.members[to].node_id, item)

    def heal(self) -> None:
        """Heal all partitions, and reset the `carry` hooks."""
        self.cut.clear()
        self.carry = self.carry_call = self.carry_answer = _unchanged

    def delay_s(self) -> float:
        """Return a random one-way delay."""
        if self.lossy and self._rng.random() < self.stall:
            return self._rng.uniform(0, 20 * self.latency_s)
        return self._rng.uniform(0.2, 1.0) * self.latency_s

    def loses(self, sender: str, to: str) -> bool:
        return (sender, to) in self.cut or (self.lossy and self._rng.random() < self.loss)

    def group_at(self, url: str, group: str):
        """Return the machine at a URL and its open group. Either may be None."""
        machine = self.machines.get(url)
        if machine is None or not machine.is_up:
            return machine, None
        return machine, machine.group(group)


class SimulatedLink:
    """Replaces `PeerLink`, and sends a peer's items over the simulated network."""

    def __init__(self, settings, peer, signer, owner, connection_limits) -> None:
        self.peer = peer
        self.admitted = None
        self.owner = owner
        self._queued: list = []
        self._runs = False
        self._arrival_s = 0.0

    def start(self, loop) -> None:
        self._runs = True

    def stop(self) -> None:
        self._runs = False

    def move(self, addresses) -> None:
        self.peer.move(addresses)

    def reaches_other_process(self, boot: bytes) -> bool:
        """Return whether an admitted peer with another boot id is reachable at the address."""
        network = the_loop().network
        me = PROCESS.get().name
        machine, group = network.group_at(self.peer.url, self.owner.group)
        if group is None or {(me, machine.name), (machine.name, me)} & network.cut:
            return False
        is_admitted = self.admitted and group.state.transport.identity == self.admitted[0]
        return bool(is_admitted) and group.state.transport.signer.boot != boot

    def fault(self) -> str:
        return self.peer.fault()

    def send(self, item) -> None:
        if not self._queued:
            the_loop().call_soon(self.flush)
        self._queued.append(item)

    def flush(self) -> None:
        items, self._queued = self._queued, []
        if items and self._runs:
            network = the_loop().network
            sender = PROCESS.get().name
            network.sent.update(type(item).__name__ for item in items)
            carried = (network.carry(sender, self.receiver, item) for item in items)
            if items := [item for item in carried if item is not None]:
                Request(self, items).leave()

    @property
    def receiver(self) -> str:
        """The name of the machine at the peer's address, or "" if there is none."""
        machine = the_loop().network.machines.get(self.peer.url)
        return "" if machine is None else machine.name

    def arrival_s(self, network: Network, items) -> float:
        """Return the arrival time. Without faults, only control items can overtake others."""
        loop = the_loop()
        due_s = loop.now_s + network.delay_s()
        may_overtake = network.lossy or all(map(is_control, items))
        if loop.rng.random() > OTHER_CONNECTION or not may_overtake:
            due_s = self._arrival_s = max(due_s, self._arrival_s)
        return due_s

    def on_answer(self, answer) -> None:
        """Handle the peer's response, as a real link does when it opens a stream."""
        if not self._runs:
            return
        if isinstance(answer, CallFailed):
            self.peer.record_failure(
                "stream",
                answer.code,
                answer.detail,
                is_rejection=True,
                is_expected=answer.is_expected,
            )
            if answer.sender.cluster:
                self.owner.on_rejected(answer.sender, answer)
        else:
            self.peer.record_response("stream")
            with contextlib.suppress(PeerRejected):
                self.owner.admit(answer)

    def on_disconnected(self) -> None:
        """Report that the stream broke and lost the items in flight."""
        if self._runs:
            self.owner.on_disconnected(self.peer.node_id)

    def on_undelivered(self, url: str, items) -> None:
        """Report that the peer could not be reached."""
        if self._runs:
            self.peer.try_next_address(url)
            self.peer.record_failure("stream", UNREACHABLE, "nothing is heard")
            self.owner.on_peer_down(self.peer.node_id)
            self.owner.on_undelivered(self.peer.node_id, items)


class Request:
    """A batch of items in flight to a peer, and the peer's response."""

    def __init__(self, link: SimulatedLink, items) -> None:
        self._link = link
        self._items = items
        self._network = the_loop().network
        self._sender = PROCESS.get()
        self._url = link.peer.url
        self._group = link.owner.group
        self._identity = link.owner.identity
        self._boot = link.owner.signer.boot
        self._batch = encode_batch(items) + link.owner.introduction()

    def leave(self) -> None:
        loop = the_loop()
        link = self._link
        if (self._sender.name, link.receiver) in self._network.cut:
            self._is_lost()
        elif self._network.loses(self._sender.name, link.receiver):
            self._sender.after(self._network.delay_s(), link.on_disconnected)
        else:
            due_s = link.arrival_s(self._network, self._items)
            loop.in_the_world(due_s - loop.now_s, self._arrive)

    def _arrive(self) -> None:
        receiver, served = self._network.group_at(self._url, self._group)
        if served is None:
            self._is_lost(self._network.delay_s())
        else:
            receiver.process.after(0, self._take_in, receiver, served)

    def _take_in(self, receiver, served) -> None:
        """Admit and deliver the batch, as the receiving server does."""
        transport = served.state.transport
        content = Batch.FromString(self._batch)
        answer = transport.identity
        try:
            transport.admit_stream(self._identity, content, self._boot)
            items = decode_batch(content)
            if len(self._batch) > LARGE_BYTES:
                assembly = BatchAssembler(2 * len(self._batch))
                *_, items = (
                    assembly.add(Batch.FromString(encoded).fragment)
                    for encoded in encode_fragments(items)
                )
            transport.deliver(self._identity, items)
        except PeerRejected as error:
            index = served.state.applied_index
            terms = served.state.history.SerializeToString()
            answer = CallFailed(error.code, error.detail, answer, index, terms)
            answer.is_expected = error.is_expected
        if not self._network.loses(receiver.name, self._sender.name):
            self._sender.after(self._network.delay_s(), self._link.on_answer, answer)

    def _is_lost(self, after_s: float = LOST_S) -> None:
        self._sender.after(after_s, self._link.on_undelivered, self._url, self._items)


class BlockingCalls:
    """Replaces `PostClient`, with which a thread makes a blocking call to another machine."""

    def __init__(self, timeout_s: float, peer, signer) -> None:
        self._timeout_s = timeout_s
        self._peer = peer

    def stop(self) -> None:
        pass

    def post(self, body: bytes, identity, route: str) -> Reply:
        loop = the_loop()
        me = PROCESS.get().machine
        network = loop.network
        peer = self._peer
        name = self._peer.path.split("/")[-1]
        sleep(network.delay_s())
        # A command calls its own machine's raftnode at the listening address.
        is_local = peer.node_id == me.settings.node_id and peer.url not in network.machines
        machine, group = network.group_at(me.settings.url if is_local else peer.url, name)
        if (
            machine
            and machine.is_up
            and machine.has_started
            and not network.loses(me.name, machine.name)
        ):
            _reject_unless_served(machine.node, name)
        else:
            sleep(self._timeout_s if group is not None else 0.001)
            raise requests.ConnectionError
        state = group.state
        ended = Event()
        call = network.carry_call(me.name, machine.name, Batch.FromString(body))

        async def serve():
            """Handle the call as the real view does."""
            try:
                return await state.transport.handle_request(
                    state.handlers, route[1:], identity, call
                )
            except (PeerRejected, Declined) as error:
                index = state.applied_index
                return CallFailed(error.code, str(error), state.transport.identity, index)
            finally:
                ended.set()

        served = machine.process.run(loop.create_task, serve())
        if not ended.wait(self._timeout_s):
            raise requests.ConnectionError
        if network.loses(machine.name, me.name):
            sleep(self._timeout_s)
            raise requests.ConnectionError
        sleep(network.delay_s())
        answer = network.carry_answer(machine.name, me.name, served.result())
        if isinstance(answer, CallFailed):
            raise answer
        return Reply(state.transport.identity, answer)


def probe_address(url: str, process: str, settings: object) -> str | None:
    """Replaces a request to `health/live`."""
    network = the_loop().network
    me = PROCESS.get().machine
    sleep(network.delay_s())
    machine = network.machines.get(url)
    if machine is None or not machine.is_up or network.loses(me.name, machine.name):
        return "not reachable"
    is_there = machine.node is not None and machine.node.id == process
    sleep(network.delay_s())
    return None if is_there else "A different process is listening at the node's address."


def _reject_unless_served(node, name: str) -> None:
    try:
        find_group(SimpleNamespace(META={REQUEST_KEY: SimpleNamespace(node=node)}), name)
    except RequestRejected as error:
        failure = CallFailed(error.detail.code, str(error.detail))
        failure.finding = getattr(error, "finding", "")
        raise failure from error
