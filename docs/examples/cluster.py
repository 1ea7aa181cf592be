"""Runs several nodes in one process, without threads or sleeps, so that a seed determines
the run."""

import random
from collections import deque
from pathlib import Path
from typing import Any

from raftcore import Config, Membership, Role

from machine import KeyValues
from node import Node

FOUNDERS = Membership(frozenset({"n1", "n2", "n3"}))


class Cluster:
    """Nodes in one process, with a queue of packets and a clock that jumps to the next timer."""

    def __init__(
        self, folder: Path, founders: Membership = FOUNDERS, *, seed: int = 1, loss: float = 0.0
    ) -> None:
        self.folder, self.founders, self.now_ms = folder, founders, 0
        self.rng, self.loss = random.Random(seed), loss
        self.nodes: dict[str, Node] = {}
        self.packets: deque[tuple[str, bytes]] = deque()

    def start(self, name: str, **settings: Any) -> Node:
        self.nodes[name] = Node(
            Config(name, snapshots=True, **settings),
            self.folder / name,
            self.founders,
            KeyValues(),
            self.send,
            self.now_ms,
            seed=self.rng.getrandbits(32),
        )
        return self.nodes[name]

    def crash(self, name: str) -> None:
        self.nodes.pop(name).stop()

    def send(self, to: str, packet: bytes) -> bool:
        self.packets.append((to, packet))
        return True

    def step(self) -> None:
        """Deliver a packet; without packets, let time pass until the next timer is due."""
        if self.packets:
            to, packet = self.packets.popleft()
            if to in self.nodes and self.rng.random() >= self.loss:
                self.nodes[to].receive(packet, self.now_ms)
            return
        timers = [(node.core.next_timer(), name) for name, node in self.nodes.items()]
        due_ms, name = min((at, name) for at, name in timers if at is not None)
        self.now_ms = max(self.now_ms, due_ms)
        self.nodes[name].timer(self.now_ms)

    def until(self, condition: Any, steps: int = 20_000) -> None:
        while not condition():
            steps -= 1
            assert steps, "the condition is never true"
            self.step()

    def result(self, outcome: Any) -> Any:
        self.until(outcome.done)
        return outcome.result()

    def set(self, key: str, value: Any) -> Any:
        """Set a key at the leader; returns the previous value."""
        return self.result(self.leader().propose(f"{key}={value}".encode(), self.now_ms))

    def get(self, node: Node, key: str) -> Any:
        return self.result(node.read(key, self.now_ms))

    def leader(self) -> Node:
        def leading() -> list[Node]:
            return [node for node in self.nodes.values() if node.core.role is Role.LEADER]

        self.until(leading)
        return max(leading(), key=lambda node: node.core.current_term)
