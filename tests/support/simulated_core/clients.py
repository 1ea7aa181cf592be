"""Clients of the replicated map. Their history is checked when the run ends.

A client runs one operation at a time. It retries an operation that was rejected or whose entry was
overwritten, since that operation certainly had no effect. After a timeout it retries on another
node with the same serial number, so that the operation runs only once. An operation still in
progress at the client's deadline has an unknown outcome.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from raftcore import NotLeader, ProposalRefused, Role
from tests.support.linearizability.checker import Undecided, find_counterexample
from tests.support.linearizability.history import Action, Cas, Get, Operation, Put
from tests.support.simulated_core.kv import NO_CLIENT, encode
from tests.support.simulated_core.plan import MS
from tests.support.simulated_core.violation import Violation
from tests.support.simulated_core.waiting import Told

if TYPE_CHECKING:
    from tests.support.simulated_core.machine import Machine
    from tests.support.simulated_core.world import World


class Client:
    """One client of the replicated map."""

    def __init__(self, clients: Clients, number: int) -> None:
        self.clients = clients
        self.world = clients.world
        self.name = f"c{number}"
        self.serial = 0
        """The current operation's number. Responses to earlier operations are ignored."""
        self.action: Action | None = None
        self.called_us = 0
        self.attempts = 0
        self.under_way: set[int] = set()
        """The attempts whose outcome is not known yet."""
        self.seen: dict[str, int] = {}
        """The index of the newest write that this client has seen, by key."""
        self.token = 0
        """The lowest applied index at which this client's reads are monotonic."""
        self.world.after(self._pause_us(), self._begin, None)

    def _pause_us(self) -> int:
        return 1 + self.world.rng.randrange(2 * self.world.plan.think_us)

    def _begin(self, _: None) -> None:
        world = self.world
        self.serial += 1
        if not world.clients_active:
            return
        self.action = self.clients.draw_action()
        self.called_us = world.now_us
        self.under_way.clear()
        self._read_own_session()
        deadline_us = world.rng.choice((100, 400, 1500)) * MS
        world.after(deadline_us, self._on_deadline, self.serial)
        self._attempt(self.serial)

    def _attempt(self, serial: int) -> None:
        if serial != self.serial:
            return
        action = self.action
        assert action is not None
        by_read_index = isinstance(action, Get) and self.clients.by_read_index()
        machine = self.clients.pick(anybody=by_read_index and self.world.rng.random() < 0.5)
        if machine is None:
            self._again(serial)
            return
        self.attempts += 1
        attempt = self.attempts
        self.under_way.add(attempt)

        def told(done: bool | None, result: object) -> None:
            self._on_answer(serial, attempt, done, result)

        if by_read_index:
            machine.input(lambda now_ms: machine.waiting.for_read(str(action.key), now_ms, told))
        else:
            command = (self.name, serial, action)
            machine.input(lambda now_ms: self.clients.propose(machine, command, now_ms, told))
        if serial == self.serial and attempt in self.under_way:
            timeout_us = self.world.rng.choice((50, 200, 800)) * MS
            self.world.after(timeout_us, self._on_attempt_timeout, (serial, attempt))

    def _again(self, serial: int) -> None:
        self.world.after(1 + self.world.rng.randrange(20 * MS), self._attempt, serial)

    def _on_attempt_timeout(self, which: tuple[int, int]) -> None:
        serial, attempt = which
        if serial == self.serial and attempt == self.attempts and attempt in self.under_way:
            self.world.coverage["command sent again in doubt"] += 1
            self._attempt(serial)

    def _on_answer(self, serial: int, attempt: int, done: bool | None, result: object) -> None:
        if serial != self.serial:
            return
        if done:
            self._remember(self.world.now_us, result)
            self.world.coverage["client served"] += 1
            self.serial += 1
            self.world.after(self._pause_us(), self._begin, None)
            return
        if done is False:
            self.under_way.discard(attempt)
        if attempt == self.attempts:
            self._again(serial)

    def _on_deadline(self, serial: int) -> None:
        if serial != self.serial:
            return
        if self.under_way:
            self.world.coverage["outcome unknown"] += 1
            self._remember(None, None)
        self.serial += 1
        self.world.after(self._pause_us(), self._begin, None)

    def _remember(self, returned_us: int | None, result: object) -> None:
        assert self.action is not None
        operation = Operation(self.name, self.action, self.called_us, returned_us, result)
        self.clients.history.append(operation)
        if returned_us is not None and isinstance(self.action, Get):
            self.clients.last_seen[str(self.action.key)] = result  # type: ignore[assignment]

    def close(self) -> None:
        """Record the operation in progress, if any, as having an unknown outcome."""
        if self.under_way:
            self._remember(None, None)
        self.serial += 1

    def _read_own_session(self) -> None:
        """Check that reads are monotonic on any node that has reached this client's token."""
        world = self.world
        machines = [m for m in world.machines.values() if m.up and not m.paused and not m.witness]
        if not machines:
            return
        machine = world.rng.choice(machines)
        if machine.state.index < self.token:
            return
        self.token = machine.state.index
        key = world.rng.choice(self.clients.keys)
        _, index = machine.state.kv.values.get(key, (None, 0))
        if index < self.seen.get(key, 0):
            raise Violation(f"{self.name} sees {key} as of {index} after {self.seen[key]}")
        self.seen[key] = index
        world.coverage["read of one's own session"] += 1


class Clients:
    """All clients, and a generator of background load."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.history: list[Operation] = []
        self.keys = [f"k{number}" for number in range(world.plan.keys)]
        self.last_seen: dict[str, int | None] = {}
        self.know_only: Machine | None = None
        self.proposed = 0
        self.values = 0
        self.acknowledged: list[tuple[int, int]] = []
        """The index and term of every command that was acknowledged to a client."""
        self.all = [Client(self, number) for number in range(world.plan.clients)]
        world.after(0, self._make_work, None)

    def draw_action(self) -> Action:
        rng = self.world.rng
        key = rng.choice(self.keys)
        kind = rng.random()
        if kind < 0.5:
            return Get(key)
        # Values are unique, so that a read's result identifies the write that it observed.
        self.values += 1
        if kind < 0.9:
            return Put(key, self.values)
        return Cas(key, self.last_seen.get(key), self.values)

    def by_read_index(self) -> bool:
        plan = self.world.plan
        return plan.reads and self.world.rng.random() < 0.8

    def pick(self, *, anybody: bool = False) -> Machine | None:
        """Guess the leader as a client would, or with `anybody`, pick any node."""
        rng = self.world.rng
        machines = self.world.machines.values()
        up = [m for m in machines if m.up and not m.paused and not m.witness]
        if not up:
            return None
        machine = rng.choice(up)
        choice = rng.random()
        if anybody:
            return machine
        leader = self.world.machines.get(machine.core.leader or "")
        if leader in up and choice < 0.7:
            machine = leader
        elif choice < 0.9:
            # Pick a node that considers itself the leader, even if it is partitioned and its term
            # is old.
            machine = rng.choice([m for m in up if m.core.role is Role.LEADER] or up)
        return self.know_only or machine

    def _make_work(self, _: None) -> None:
        plan = self.world.plan
        rng = self.world.rng
        self.world.after(1 + rng.randrange(2 * plan.propose_every_us), self._make_work, None)
        machine = self.pick()
        if machine is None or not self.world.clients_active:
            return
        background: tuple[str, int, None] = (NO_CLIENT, 0, None)
        for _ in range(rng.randint(1, plan.burst_max)):
            machine.input(
                lambda now_ms: self.propose(machine, background, now_ms, lambda _d, _r: None)
            )
        if plan.reads:
            self._read_anywhere()

    def _read_anywhere(self) -> None:
        """Begin a read that no client waits for. `Waiting.on_read` still checks its index."""
        machine = self.pick(anybody=True)
        if machine is not None:
            machine.input(
                lambda now_ms: machine.waiting.for_read(self.keys[0], now_ms, lambda _d, _r: None)
            )

    def propose(
        self,
        machine: Machine,
        command: tuple[str, int, Action | None],
        now_ms: int,
        told: Told,
    ) -> None:
        world = self.world
        padding = world.rng.randrange(world.plan.data_bytes_max)
        data = encode(self.proposed + 1, *command, padding)
        if world.rng.random() < world.plan.forwarded:
            machine.core.hurry(world.rng.choice(list(world.machines)), now_ms)
        try:
            place = machine.core.propose(data, now_ms)
        except NotLeader:
            world.coverage["proposal rejected: not the leader"] += 1
            told(False, None)
        except ProposalRefused as rejection:
            world.coverage[f"proposal rejected: {rejection.reason}"] += 1
            told(False, None)
        else:
            self.proposed += 1
            world.oracle.proposed[data] = place
            world.note(f"{machine.id} takes a proposal", (place, command))
            machine.waiting.for_command(place, told)

    def judge(self) -> None:
        """Check that no acknowledged entry was lost and that the history is linearizable."""
        for client in self.all:
            client.close()
        committed = self.world.oracle.committed
        for index, term in self.acknowledged:
            if index > len(committed) or committed[index - 1].term != term:
                raise Violation(f"the acknowledged entry {index} of term {term} is lost")
        try:
            found = find_counterexample(self.history)
        except Undecided:
            self.world.coverage["history undecided"] += 1
            return
        if found is not None:
            raise Violation(f"Linearizability: {found}")
