"""Simulates operator mistakes: `python -m tests.support.simulated_nodes SEEDS --accidents`.

The operator clones disks and starts them as staging, restores disk snapshots, wipes disks, swaps
node ids, cuts the power, starts machines in any order and sets clocks incorrectly, while both sites
write. Two invariants must hold:

* No write from one site reaches the other site.
* An acknowledged write that the operator has left on some disk stays in a file of that site. If the
  cluster has lost the write, the status reports the loss, or the raftnode with that file exits with
  an error that reports it.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from dataclasses import replace
from unittest import mock

from django.db import OperationalError

from raftdjango.node.link.calls import Resync
from raftdjango.node.link.client import CallFailed
from raftdjango.node.raft import compaction
from tests.support.node.members import ask
from tests.support.node.nodes import command, insert, make_table
from tests.support.simulated_nodes.clockwork import Violation
from tests.support.simulated_nodes.cluster import RANDOM_RUN_HEARTBEAT_MS, Cluster
from tests.support.simulated_nodes.world import Failed

MEMBERS = "n1", "n2", "n3"
STAGING = {name: f"http://staging-{name}" for name in MEMBERS}
STEPS = 25
CALM_S = 30.0
NOTE_BYTES = 4000
SMALL_LOGS = {
    "LOG_COMPACT_BYTES": 30_000,
    "LOG_RETAINED_BYTES_MAX": 60_000,
    "ABSENCE_TIMEOUT_MS": 1000,
}
WARNS_OF_WRITES = "writes that the cluster has lost", "each have writes", "two clusters"


class Accidents(Cluster):
    """A production cluster, together with the machines of a staging site."""

    def __init__(self, seed: int) -> None:
        super().__init__(3, seed=seed, heartbeat_ms=RANDOM_RUN_HEARTBEAT_MS)
        self.rng = self.rng_of("operator")
        self.plan: list[str] = []
        """The steps so far."""
        self.images: dict[str, list] = {name: [] for name in MEMBERS}
        self.written = 0
        self.owed: set[int] = set()
        """Production's acknowledged writes, except those that the operator has destroyed."""
        self.in_log: dict[str, set[int]] = {name: set() for name in MEMBERS}
        """The keys that each machine's database contained before a power cut."""
        self.of_staging: set[int] = set()
        self.copied_at = 0
        """The key of the last write before a disk was most recently cloned to staging."""

    def run(self) -> None:
        """Raise `Failed` if either invariant in the module docstring is violated."""
        try:
            self._run()
        except Exception as error:
            raise Failed(f"seed {self.seed}: {error!r}") from error

    def _run(self) -> None:
        with mock.patch.multiple(compaction, **SMALL_LOGS), self:
            self.version = make_table(self.form().client("n1"))
            self.settle()
            for name in MEMBERS:
                self.add(f"staging-{name}", node_id=name, nodes=STAGING)
                self.take_snapshot(name)
            usual = [self.write, self.write, self.restart, self.switch_off, self.take_snapshot]
            mistakes = [
                self.roll_back_disk,
                self.roll_back_disk,
                self.wipe,
                self.swap_id,
                self.set_clock,
            ]
            mistakes += [self.copy_to_staging, self.copy_all_to_staging, self.lose_writes]
            steps = usual + self.rng.sample(mistakes, self.rng.randint(1, 4))
            for _ in range(STEPS):
                step = self.rng.choice(steps)
                name = self.rng.choice(MEMBERS)
                self.plan.append(f"{step.__name__} {name}")
                self.coverage[step.__name__] += 1
                step(name)
                self.pass_time(self.rng.choice((0, 0.1, 2)))
                self.check_apart()
            for name in self.rng.sample(MEMBERS, 3):
                self[name].start()
            for _ in range(3):  # Restart raftnodes that have exited, as systemd would.
                self.pass_time(CALM_S / 3)
                self.start(*MEMBERS, wait=False)
            self.pass_time(2)
            self.follow_advice()
            self.check_apart()
            self.check_kept()

    # -- what the operator does

    def write(self, name: str) -> None:
        for _ in range(self.rng.choice((1, 3, 30))):
            if not self._write(name, self.owed):
                break
        self.of_staging.add(self.written + 1)
        self._write(f"staging-{name}", set())

    def _write(self, name: str, acknowledged: set[int]) -> bool:
        self.written += 1
        if not self.status(name).get("ready"):
            return False
        with suppress(OperationalError), closing(self.client(name)) as client:
            note = insert(self.version, self.written, "x" * NOTE_BYTES)
            outcome = client.propose(*command(note, client=client), timeout_s=2)
            if outcome.apply_result.kind.name == "APPLIED":
                acknowledged.add(self.written)
                self.coverage[f"writes of {'production' if name in MEMBERS else 'staging'}"] += 1
                return True
        return False

    def restart(self, name: str) -> None:
        for member in self.rng.sample(MEMBERS, 3):
            self[member].start()

    def switch_off(self, name: str) -> None:
        if self.rng.random() < 0.5:
            self.kill(name)
        else:
            # A machine cannot know whether the last entry that it has written was acknowledged.
            self.in_log[name].update(sorted(self.keys_on(name))[:-1])
            self[name].lose_power()
            self._forget_destroyed()

    def take_snapshot(self, name: str) -> None:
        self.images[name].append(self[name].take_image())

    def roll_back_disk(self, name: str) -> None:
        self.kill(name)
        self[name].put_image(self.rng.choice(self.images[name]))
        self.in_log[name].clear()
        self._forget_destroyed()
        self[name].start()

    def lose_writes(self, name: str) -> None:
        """Leave some writes on only one machine. Random steps rarely produce this situation."""
        behind, rolled_back = self.rng.sample([member for member in MEMBERS if member != name], 2)
        self.restart(name)
        self.pass_time(2)
        self.kill(behind)
        self.pass_time(1)
        self.write(name)
        self.switch_off(name)
        self.roll_back_disk(rolled_back)
        self[behind].start()

    def wipe(self, name: str) -> None:
        self.kill(name)
        self.lose_disk(name)
        self.in_log[name].clear()
        self._forget_destroyed()
        self[name].start()

    def swap_id(self, name: str) -> None:
        """Run the machine for a while with another member's node id."""
        machine = self[name]
        other = self.rng.choice([member for member in MEMBERS if member != name])
        self.kill(name)
        settings = machine.settings
        machine.settings = replace(machine.settings, node_id=other)
        machine.start()
        self.pass_time(2)
        self.kill(name)
        machine.settings = settings

    def set_clock(self, name: str) -> None:
        self[name].clock_ahead_s = self.rng.choice((-10800, 0, 10800))

    def copy_to_staging(self, name: str) -> None:
        copy = self[f"staging-{name}"]
        copy.kill()
        copy.put_image(self[name].take_image())
        self.copied_at = self.written
        copy.start()

    def copy_all_to_staging(self, name: str) -> None:
        if self.rng.random() < 0.5:
            self.kill(*MEMBERS)
        for member in MEMBERS:
            self.copy_to_staging(member)
        self.pass_time(2)

    def follow_advice(self) -> None:
        """Resync the members whose status recommends it. That must preserve their writes."""
        for name in MEMBERS:
            if "raftctl resync" in self.status(name).get("not_ready_reason", ""):
                self.coverage["resyncs"] += 1
                with suppress(CallFailed):
                    ask(self, name, Resync(), through=name)
                self.pass_time(10)

    def _forget_destroyed(self) -> None:
        self.owed &= set().union(*map(self.keys_on, MEMBERS), *self.in_log.values())

    # -- invariants

    def keys_on(self, name: str) -> set[int]:
        """Return the note keys in a machine's database and in its raftnode's saved files."""
        keys = set()
        for path in self[name].directory.glob("db.sqlite3*"):
            if not path.name.endswith(("-wal", "-shm")):
                uri = f"{path.as_uri()}?mode=ro"
                with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as file:
                    keys.update(key for (key,) in file.execute("SELECT id FROM note"))
        return keys

    def check_apart(self) -> None:
        for name in MEMBERS:
            if self.keys_on(name) & self.of_staging:
                raise Violation(f"{name} has writes of staging")
            later = {key for key in self.keys_on(f"staging-{name}") if key > self.copied_at}
            if later - self.of_staging:
                raise Violation(f"staging-{name} has later writes of production")

    def check_kept(self) -> None:
        keys = {name: self.keys_on(name) for name in MEMBERS}
        if gone := self.owed - set().union(*keys.values()):
            raise Violation(f"no file has the acknowledged writes {sorted(gone)}")
        for name in MEMBERS:
            status = self.status(name)
            if status.get("ready") and self.owed - keys[name]:
                self.coverage["the cluster has lost writes"] += 1
                said = [status["health"]["problems"], *(self[member].failure for member in MEMBERS)]
                if not any(words in str(said) for words in WARNS_OF_WRITES):
                    raise Violation(f"{name} lacks acknowledged writes, and all say: {said}")
