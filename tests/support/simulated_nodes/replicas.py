"""Lightweight replicas that use the real `SourceSelector` but have no database.

A replica's only data is its applied index. On each response it adopts its source's index, or starts
a simulated snapshot download if the source no longer has the entries that it needs. Use these
replicas for large trees. `Cluster.add_replica` adds a complete replica.
"""

from __future__ import annotations

import math
from collections import Counter

from raftdjango.formats.wire.tree_pb2 import ReportResponse
from raftdjango.node.replica.tree.slots import RESPONSE_TIMEOUT_S
from raftdjango.node.replica.tree.source_selector import ReplicaInfo, SourceSelector
from tests.support.simulated_nodes.clockwork import Violation
from tests.support.simulated_nodes.machine import Machine

ENTRIES_KEPT = 300
COPY_S = (0.5, 3.0)
LATENCY_S = (0.001, 0.04)


class Member:
    """A cluster member, as seen by the replicas."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine
        self.name = machine.name
        self.asked_as_leader = 0

    @property
    def is_up(self) -> bool:
        return self._machine.serves

    @property
    def hangs(self) -> bool:
        return self._machine.process.paused

    @property
    def applied_index(self) -> int:
        return self._machine.group().state.applied_index

    def answer(self, data: bytes) -> bytes:
        group = self._machine.group()
        self.asked_as_leader += group.state.leader == group.state.node_id
        return self._machine.process.run(group.replicas.tree.handle_report, data)


class Fleet:
    """The replicas, and the network that connects them to each other and to the members."""

    def __init__(self, cluster) -> None:
        self.loop = cluster.loop
        self.rng = cluster.rng_of("replicas")
        self.members = [Member(cluster[name]) for name in cluster.names]
        self.nodes: dict[str, Node] = {f"http://{member.name}": member for member in self.members}
        """The node at each URL."""
        self.replicas: list[Replica] = []
        self.partitioned: set[str] = set()
        """The names of nodes that reach only each other."""
        self.broken_feeds: set[str] = set()
        """The names of nodes that respond to reports but send no entries."""
        self.counts: Counter[str] = Counter()

    def add(self, name: str, *follow: str, feeds: bool = True) -> Replica:
        """Start a replica that is told to follow the nodes with these names."""
        replica = Replica(self, name, [f"http://{source}" for source in follow], feeds=feeds)
        self.replicas.append(replica)
        if feeds:
            self.nodes[replica.url] = replica
        replica.start()
        return replica

    @property
    def running(self) -> list[Replica]:
        return [replica for replica in self.replicas if replica.is_up]

    @property
    def asked_leader(self) -> int:
        """The number of reports and queries that members have received while they were leader."""
        return sum(member.asked_as_leader for member in self.members)

    def reaches(self, one: Node, other: Node) -> bool:
        return (one.name in self.partitioned) == (other.name in self.partitioned)

    def followers(self) -> Counter[str]:
        """Return how many replicas follow each node, by its name."""
        return Counter(replica.source.name for replica in self.running if replica.source)


class Replica:
    """A replica machine, whose applied index survives a restart."""

    def __init__(self, fleet: Fleet, name: str, follow: list[str], *, feeds: bool) -> None:
        self._fleet = fleet
        self.name = name
        self.follow = follow
        self.url = f"http://{name}" if feeds else ""
        self.applied_index = self._first_index = 0
        self.is_up = self.hangs = self.is_stuck = False
        self._members: dict[str, str] = {}

    def start(self) -> None:
        if not self.is_up:
            rng = self._fleet.rng
            self.is_up = True
            self.hangs = False
            self._clock = rng.uniform(0, 1e6), rng.uniform(0.98, 1.02)
            self.choice = SourceSelector(self.name, self.url, self.follow, self._info, rng)
            self._first_index = self.applied_index + 1
            self._copied_at = self._wakes_at = math.inf
            self._followed: SourceSelector | None = None
            """The selector of the source's process, if the source is a replica."""
            self._step(self.choice)

    def kill(self) -> None:
        self.is_up = False

    def lose_feed(self) -> None:
        """Simulate the loss of the replica's entry stream."""
        self.choice.on_failed(self.choice.source, self.now)
        self._step(self.choice)

    @property
    def now(self) -> float:
        offset_s, rate = self._clock
        return offset_s + rate * self._fleet.loop.now_s

    @property
    def source(self) -> Node | None:
        return self._fleet.nodes.get(self.choice.source)

    def way_up(self) -> list[Node]:
        """Return the upstream nodes, nearest first. Raise `Violation` if they form a cycle."""
        way: list[Node] = []
        node: Node | None = self
        while isinstance(node, Replica) and node.is_up and (source := node.source):
            if isinstance(source, Replica) and source.choice is not node._followed:
                break  # The source has restarted, which this replica has yet to notice.
            if source is self or source in way:
                raise Violation(f"a cycle: {[hop.name for hop in (self, *way, source)]}")
            way.append(node := source)
        return way

    def answer(self, data: bytes) -> bytes:
        return self.choice.handle_report(data, self.now)

    def _info(self) -> ReplicaInfo:
        is_copying = not self.applied_index or self._copied_at < math.inf
        first_index = max(self._first_index, self.applied_index - ENTRIES_KEPT)
        return ReplicaInfo(
            self.applied_index, first_index, "fetches a copy" * is_copying, self._members
        )

    def _runs(self, choice: SourceSelector, function, *arguments) -> bool:
        """Return whether the process of `choice` can act now. Defer the call if it is hung."""
        if not self.is_up or choice is not self.choice:
            return False
        if self.hangs:
            self._fleet.loop.in_the_world(1.0, function, choice, *arguments)
        return not self.hangs

    def _wake(self, choice: SourceSelector, wake_at: float) -> None:
        if wake_at == self._wakes_at and self._runs(choice, self._wake, wake_at):
            self._wakes_at = math.inf
            self._step(choice)

    def _step(self, choice: SourceSelector) -> None:
        fleet = self._fleet
        source = choice.source
        now = self.now
        for url, report in choice.step(now):
            fleet.counts["reports" if url == choice.source else "questions"] += 1
            fleet.loop.in_the_world(
                fleet.rng.uniform(*LATENCY_S), self._arrive, choice, url, report
            )
        self._check_move(source)
        if choice.wake_at < self._wakes_at:
            self._wakes_at = choice.wake_at
            delay_s = (choice.wake_at - now) / self._clock[1] + 0.001
            fleet.loop.in_the_world(delay_s, self._wake, choice, choice.wake_at)

    def _arrive(self, choice: SourceSelector, url: str, report: bytes) -> None:
        fleet = self._fleet
        node = fleet.nodes.get(url)
        data = None
        delay_s = fleet.rng.uniform(*LATENCY_S)
        if node is None or not fleet.reaches(self, node) or (node.is_up and node.hangs):
            delay_s = RESPONSE_TIMEOUT_S
        elif node.is_up:
            data = node.answer(report)
            if fleet.rng.random() < 0.002:  # Delay the response, so that it is outdated on arrival.
                delay_s = fleet.rng.uniform(0, RESPONSE_TIMEOUT_S)
        answerer = getattr(node, "choice", None)
        fleet.loop.in_the_world(delay_s, self._hear, choice, url, data, answerer)

    def _hear(
        self, choice: SourceSelector, url: str, data: bytes | None, answerer: SourceSelector | None
    ) -> None:
        if not self._runs(choice, self._hear, url, data, answerer):
            return
        source = choice.source
        if data is None:
            choice.on_no_response(url, self.now)
        else:
            answer = ReportResponse.FromString(data)
            if url == source:
                self._take_entries(answer)
            choice.on_response(url, answer, self.now)
            if url == choice.source:
                self._followed = answerer
                self.way_up()
        self._check_move(source)
        self._step(choice)

    def _check_move(self, former: str | None) -> None:
        if self.choice.source != former:
            self._fleet.counts["moves"] += self.choice.source is not None
            self._followed = getattr(self.source, "choice", None)
            self._copied_at = math.inf
            self.way_up()

    def _take_entries(self, answer: ReportResponse) -> None:
        fleet = self._fleet
        source = self.source
        if source.name in fleet.broken_feeds:
            self.choice.on_failed(self.choice.source, self.now)
        elif self.is_stuck or not source.is_up:
            pass
        elif self.applied_index and self.applied_index + 1 >= answer.first_index:
            self.applied_index = max(self.applied_index, source.applied_index)
            self._copied_at = math.inf
        elif self._copied_at == math.inf:
            fleet.counts["copies"] += 1
            self._copied_at = self.now + fleet.rng.uniform(*COPY_S)
        elif self.now >= self._copied_at:
            self.applied_index = source.applied_index
            self._copied_at = math.inf
            self._first_index = self.applied_index + 1
            self._members = dict(answer.members)


Node = Member | Replica
