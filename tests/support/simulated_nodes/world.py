"""A cluster with a random workload and random faults from one seed, and its invariants."""

from __future__ import annotations

import logging
import random
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass
from unittest import mock

from raftcore import RaftCore
from raftdjango.backends.node_client.local_database import connect_read_only
from raftdjango.exceptions import ClusterUnavailable, CommitUncertain
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    ApplyResultKind,
    BlindInsert,
    ChangeMember,
    MemberRole,
    Pins,
    Statement,
    WriteSet,
)
from raftdjango.node.applier import statements
from raftdjango.node.applier.digests import tables_digest
from raftdjango.node.applier.state_machine import StateMachine
from raftdjango.node.database import applier_runner, syncing
from raftdjango.node.database.uploads import UploadedFiles
from raftdjango.node.group import Group
from raftdjango.node.raft import compaction, log_writer
from raftdjango.node.write_lock.leader import SILENCE_TIMEOUT_S
from tests.support.simulated_nodes import (
    corruption,
    files,
    replacements,
    slow_entries,
    strays,
    stuck_entries,
)
from tests.support.simulated_nodes.clockwork import PROCESS, Event, Thread, Violation, sleep
from tests.support.simulated_nodes.cluster import RANDOM_RUN_HEARTBEAT_MS, Cluster
from tests.support.simulated_nodes.corruption import COMPARE_S
from tests.support.simulated_nodes.machine import Machine
from tests.support.simulated_nodes.transactions import COUNTERS
from tests.support.simulated_nodes.workers import Promises, Worker

FORMING_S = 60.0
NODES_MAX = 9
GENTLE = 0.1
"""The share of seeds whose only faults are membership changes."""
CALM_S = 120.0
"""The time that the cluster has to recover after the last fault."""
IDLE_S = 5.0
"""A pause that is long enough for the tickers to stop."""


@dataclass(frozen=True)
class Plan:
    """The parameters of one run."""

    nodes: int
    workers: int
    latency_s: float
    loss: float
    stall: float
    rate: float
    """Operations per second of each application process."""
    fault_s: float
    """The average time between faults."""
    duration_s: float
    wakes_s: float
    """The average delay before a thread starts, which models the scheduler and the disk."""
    by_threads: bool
    """Whether log writes and applies always run in threads, and never on the event loop."""

    @classmethod
    def draw(cls, rng: random.Random) -> Plan:
        return cls(
            nodes=rng.choice((1, 3, 3, 3, 5)),
            workers=rng.randint(1, 4),
            latency_s=rng.choice((0.0005, 0.002, 0.02)),
            loss=rng.choice((0.0, 0.0, 0.01, 0.05)),
            stall=rng.choice((0.0, 0.01, 0.1)),
            rate=rng.choice((5, 20, 100)),
            fault_s=rng.choice((0.5, 2.0, 5.0)),
            duration_s=rng.uniform(5, 20),
            wakes_s=rng.choice((0.0001, 0.001, 0.01)),
            by_threads=rng.random() < 0.5,
        )


class Failed(AssertionError):
    """A seed violated an invariant."""


class World(Cluster):
    """A cluster whose workload and faults are generated from a seed."""

    def __init__(self, seed: int) -> None:
        super().__init__(
            0,
            seed=seed,
            heartbeat_ms=RANDOM_RUN_HEARTBEAT_MS,
            verify_hours=COMPARE_S / 3600,
            auto_resync=True,
        )
        self.plan = plan = Plan.draw(self.rng_of("plan"))
        self.loop.wakes_s = plan.wakes_s
        self.network.latency_s = plan.latency_s
        self.network.lossy = True
        self.network.loss = plan.loss
        self.network.stall = plan.stall
        self.rng = self.rng_of("faults")
        # Enabling only a few kinds of fault per seed exercises each kind more deeply.
        self.faults = self.rng.sample(FAULTS, self.rng.randint(1, len(FAULTS)))
        self.is_gentle = self.rng.random() < GENTLE
        """Whether machines only join and leave, so that no write may fail."""
        if self.is_gentle:
            self.faults = [World._add_a_machine, World._remove_a_machine]
            self.network.lossy = False
        self.is_undisturbed = self.is_gentle
        """While true, no write may fail, and no lock holder may lose the lock or conflict."""
        self.has_slow_entries = seed % 8 == 3 and not self.is_gentle
        self.has_stuck_entries = seed % 7 in {0, 5} and not (
            self.is_gentle or self.has_slow_entries
        )
        self.has_corruption = seed % 3 == 1 and not self.is_gentle
        self.has_strays = (
            seed % 5 == 4 and self.plan.nodes > 1 and not (self.is_gentle or self.has_stuck_entries)
        )
        if self.has_strays:
            # Don't remove members, because any machine may take a removed member's name.
            kept = [fault for fault in self.faults if fault is not World._remove_a_machine]
            self.faults = [*kept, World._kill]
        if seed % 11 in {2, 6} and not (self.is_gentle or self.has_strays):
            # This fault needs a settled cluster, and the cluster rarely settles while other faults
            # are enabled.
            self.faults += [replacements.interrupt_a_replacement] * len(self.faults)
        self.is_corrupt = False
        """Whether a machine has yet to recover from corruption or data loss."""
        self.promises = None
        self.is_quiet = False
        self.applied: dict[int, tuple] = {}
        """The first proposal id and apply result seen for each index."""

    # -- a run

    def run(self) -> None:
        """Run the simulation, and raise `Failed` if an invariant is violated."""
        watched = {
            (compaction, "LOG_COMPACT_BYTES"): 100_000,
            (compaction, "LOG_LAG_WARNING_BYTES"): 200_000,
            (compaction, "LOG_RETAINED_BYTES_MAX"): 400_000,
            (compaction, "ABSENCE_TIMEOUT_MS"): 2000,
            # Durability must not depend on the background sync, so most runs do without it.
            (syncing, "SYNC_DELAY_S"): 86_400 if self.seed % 4 else syncing.SYNC_DELAY_S,
            (UploadedFiles, "find"): files.found,
            (RaftCore, "change_membership"): replacements.checked_change_membership,
            (Group, "on_applied"): _watching(self.on_applied, "on_applied"),
            (Group, "on_leader"): _watching(self.on_leader, "on_leader"),
        }
        if self.has_slow_entries:
            watched[StateMachine, "apply"] = slow_entries.apply_slowly
        if self.has_stuck_entries:
            watched[statements, "execute_pinned"] = stuck_entries.execute
        if self.plan.by_threads:
            watched[log_writer, "LOG_INLINE_ENTRIES_MAX"] = 0
            watched[applier_runner, "APPLY_INLINE_ENTRIES_MAX"] = 0
        self.leaders: dict[int, str] = {}
        try:
            with ExitStack() as stack:
                for (where, name), what in watched.items():
                    stack.enter_context(mock.patch.object(where, name, what))
                with self:
                    self._run()
        except Exception as error:
            raise Failed(f"seed {self.seed}, {self.loop.now_s - 1000:.3f} s: {error!r}") from error

    def _run(self) -> None:
        plan = self.plan
        self.promises = Promises()
        nodes = {f"n{number + 1}": f"http://n{number + 1}" for number in range(plan.nodes)}
        self.machines = [self.add(name, nodes=nodes) for name in nodes]
        self.next_number = plan.nodes + 1
        self.leaving: set[str] = set()
        """Machines whose removal has been proposed, but which have not exited yet."""
        self.ended = 0
        self._in_a_thread(self._form, FORMING_S)
        threads = [Thread(target=self._work, args=(number,)) for number in range(plan.workers)]
        if self.has_slow_entries:
            threads.append(Thread(target=self._propose_slow_entry))
        if self.has_stuck_entries:
            threads.append(Thread(target=self._propose_stuck_entries))
        if self.has_corruption:
            threads.append(Thread(target=self._corrupt_files))
        if self.has_strays:
            threads.append(Thread(target=self._start_strays))
        self._started = threads
        self._in_a_thread(self._disturb, plan.duration_s + 60)
        self._in_a_thread(self._calm_down, 2 * CALM_S)
        self._in_a_thread(self._contend_for_lock, CALM_S)
        if self.seed % 2 == 0:
            self._in_a_thread(self._interrupt_idleness, 2 * CALM_S)
        self._check()

    def _in_a_thread(self, work, timeout_s: float) -> None:
        done = Event()

        def run() -> None:
            work()
            done.set()

        self.loop.in_the_world(0, lambda: Thread(target=run).start())
        if not self.loop.run(done.is_set, timeout_s):
            raise Violation(f"{work.__name__} takes more than {timeout_s:.0f} s: {self._states()}")

    def _states(self) -> str:
        return "; ".join(f"{m.name} {m.state()}" for m in self.machines)

    def _form(self) -> None:
        for machine in self.machines:
            machine.start()
        # The worker waits for its raftnode, like any application process.
        worker = Worker(self, self.machines[0], 0)
        pins = Pins(b"\0" * 16, "2026-01-01 00:00:00.000")
        for sql in (
            "CREATE TABLE note (id INTEGER PRIMARY KEY AUTOINCREMENT, text TEXT)",
            "CREATE TABLE counter (id INTEGER PRIMARY KEY AUTOINCREMENT, value INTEGER)",
            "CREATE TABLE ticket (id INTEGER PRIMARY KEY, number INTEGER)",
        ):
            self._propose(worker, WriteSet(0, (Statement(sql, (), pins),)))
        first = BlindInsert(COUNTERS, (0, 1), (1, 0))
        self._propose(worker, WriteSet(self.promises.version, (first,)))
        worker.client.close()

    def _propose(self, worker: Worker, write_set: WriteSet) -> None:
        while True:
            try:
                outcome = worker.propose(write_set, timeout_s=20)
            except ClusterUnavailable:
                sleep(0.1)
                continue
            if outcome.apply_result.kind is not ApplyResultKind.APPLIED:
                raise Violation(f"{outcome.apply_result}")
            if isinstance(write_set.operations[0], Statement):
                self.promises.version = outcome.log_index
            return

    def _work(self, number: int) -> None:
        machine = self.machines[number % len(self.machines)]
        Worker(self, machine, number + 1).run()
        self.ended += 1

    def _propose_slow_entry(self) -> None:
        slow_entries.amid_faults(self)
        self.ended += 1

    def _propose_stuck_entries(self) -> None:
        stuck_entries.amid_faults(self)
        self.ended += 1

    def _corrupt_files(self) -> None:
        corruption.amid_faults(self)
        self.ended += 1

    def _start_strays(self) -> None:
        strays.amid_faults(self)
        self.ended += 1

    # -- faults

    def _disturb(self) -> None:
        for thread in self._started:
            thread.start()
        end_s = self.loop.now_s + self.plan.duration_s
        while (left := end_s - self.loop.now_s) > 0:
            sleep(min(left, self.rng.expovariate(1 / self.plan.fault_s)))
            fault = self.rng.choice(self.faults)
            self.coverage[fault.__name__.strip("_").replace("_", " ")] += 1
            fault(self, self.rng.choice(self.machines))

    def _kill(self, machine: Machine) -> None:
        machine.kill()
        self._later(machine.start)

    def _cut_the_power(self, machine: Machine) -> None:
        if machine.is_up:
            machine.lose_power()
        self._later(machine.start)

    def _cut_the_power_of_all(self, machine: Machine) -> None:
        for victim in self.machines:
            self._cut_the_power(victim)

    def _cut_the_power_during_a_write(self, machine: Machine) -> None:
        machine.disk.operations = self.rng.randint(0, 20)

    def _restart(self, machine: Machine) -> None:
        machine.stop()

    def _pause(self, machine: Machine) -> None:
        if machine.is_up:
            process = machine.process
            process.paused = True
            self._later(process.resume)

    def _isolate(self, machine: Machine) -> None:
        self._cut(
            {(a.name, b.name) for a in self.machines for b in self.machines if machine in (a, b)}
        )

    def _cut_one_way(self, machine: Machine) -> None:
        self._cut({(machine.name, self.rng.choice(self.machines).name)})

    def _lose_the_disk(self, machine: Machine) -> None:
        """Wipe the disk, so that the raftnode joins again under the same name."""
        if len(self.machines) > 2 and self.are_settled():
            self.coverage["a machine lost its disk"] += 1
            machine.kill()
            machine.wipe()
            machine.joins = True
            self._later(machine.start)

    def _add_a_machine(self, away: Machine) -> None:
        if len(self.machines) < NODES_MAX and self.are_settled():
            self.coverage["a machine joined"] += 1
            if len(self.machines) > 2 and not self.is_gentle and self.rng.random() < 0.5:
                self.coverage["a member was away at a join"] += 1
                away.kill()
                self.loop.in_the_world(self.rng.uniform(3, 12), away.start)
            name = f"n{self.next_number}"
            self.next_number += 1
            nodes = {m.name: m.settings.url for m in self.machines} | {name: f"http://{name}"}
            self.machines.append(self.add(name, nodes=nodes, joins=True))
            self.machines[-1].start()

    def _remove_a_machine(self, machine: Machine) -> None:
        # If two nodes have diverged, only an operator can decide which is correct.
        fewest = 3 if self.coverage[files.BY_HAND] else 1
        if len(self.machines) <= fewest or not self.are_settled():
            return
        member = next(
            row["member"] for row in machine.status()["members"] if row["id"] == machine.name
        )
        worker = Worker(self, next(m for m in self.machines if m is not machine), 0)
        self.leaving.add(machine.name)
        with suppress(CommitUncertain, ClusterUnavailable):
            worker.propose(ChangeMember(member, role=MemberRole.LEAVING))
            self.coverage["a machine was removed"] += 1
        worker.client.close()

    def are_settled(self) -> bool:
        """Return whether all machines are healthy voters in sync, so another change can start."""
        if not self._is_in_sync() or self.leaving or self.is_corrupt:
            return False
        status = self.machines[0].status()
        names = sorted(row["id"] for row in status["members"])
        wanted = {(row["voter"], row["wanted"]) for row in status["members"]}
        return (
            status["level"] == FORMAT_VERSION
            and names == sorted(machine.name for machine in self.machines)
            and wanted == {(True, "voter")}
        )

    def _cut(self, pairs: set[tuple[str, str]]) -> None:
        self.network.cut |= pairs
        self._later(lambda: self.network.cut.difference_update(pairs))

    def _later(self, what) -> None:
        self.loop.in_the_world(self.rng.choice((0.01, 0.3, 1.0, 4.0)) * self.rng.random(), what)

    def on_end(self, machine: Machine) -> None:
        """Check why a raftnode has exited, and restart it unless it was removed."""
        reason = machine.failure
        if machine.is_stray:
            self.loop.error = Violation(f"the raftnode of {machine.name} ends: {reason}")
            return
        if machine not in self.machines and "was removed" in reason:
            return  # An earlier fault has restarted the removed machine.
        if machine.name in self.leaving and "was removed" in reason:
            self._is_gone(machine)
            return
        if reason:
            self.loop.error = Violation(f"the raftnode of {machine.name} ends: {reason}")
        self._later(machine.start)

    def _is_gone(self, machine: Machine) -> None:
        self.machines.remove(machine)
        self.leaving.discard(machine.name)

    # -- invariants

    def on_applied(self, group, batch) -> None:
        """Check that every node gets the same apply result for every entry."""
        self.promises.version = max(self.promises.version, batch.schema_version)
        for other in (machine.group().state for machine in self.machines if machine.serves):
            if other.node_id == group.state.leader and other.commit_index < batch.last_index:
                self.coverage["a follower applied what its leader had not committed"] += 1
        for entry in batch.applied:
            made = entry.proposal_id, entry.result
            if entry.result and entry.result.message.startswith("Nothing was written"):
                self.coverage[f"a node rejected an entry: {entry.result.message[19:42]}"] += 1
            if self.applied.setdefault(entry.index, made) != made:
                raise Violation(
                    f"{group.state.node_id} makes {made} of entry {entry.index}, another node "
                    f"{self.applied[entry.index]}"
                )

    def on_leader(self, group) -> None:
        """Check that each term has at most one leader."""
        leader = group.state.leader
        term = group.state.term
        if leader and self.leaders.setdefault(term, leader) != leader:
            raise Violation(f"{leader} leads in term {term}, and {self.leaders}")

    def on_failed_write(self, machine: Machine, error: Exception) -> None:
        """Allow a write to fail only during faults, or on a machine that is being removed."""
        if self.must_serve(machine):
            raise Violation(f"a write failed on {machine.name}: {error}")

    def must_serve(self, machine: Machine) -> bool:
        return self.is_undisturbed and machine in self.machines and machine.name not in self.leaving

    def _calm_down(self) -> None:
        self.is_quiet = True
        self.network.lossy = False
        sleep(5)  # Wait for the scheduled repairs.
        self.network.cut.clear()
        for machine in self.machines:
            machine.disk.operations = 1 << 60
            machine.start()
        while self.ended < len(self._started) or self.leaving:
            sleep(0.1)
        for text, doubt in self.promises.doubtful.items():
            made = doubt.resolve(timeout_s=30)
            if made is not None:
                (self.promises.written if made else self.promises.rejected).add(text)
        if self.coverage[files.BY_HAND]:
            # If the node stopped before detecting the write, the next comparison detects it.
            sleep(COMPARE_S)
        while not self._is_in_sync():
            sleep(0.1)

    def _contend_for_lock(self) -> None:
        """Check that after the faults, every machine gets the write lock under contention."""

        def work(worker: Worker) -> None:
            for _ in range(3):
                worker.transact()
                worker.work()
            worker.client.close()

        sleep(SILENCE_TIMEOUT_S + 1)  # Let the locks of dead processes expire.
        self.is_undisturbed = True
        workers = [Worker(self, machine, 100 + at) for at, machine in enumerate(self.machines)]
        threads = [Thread(target=work, args=(worker,)) for worker in workers]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        if self.has_slow_entries:
            slow_entries.without_faults(self)
        while not self._is_in_sync() or any(m.status()["turns"]["waiting"] for m in self.machines):
            sleep(0.1)

    def _interrupt_idleness(self) -> None:
        """Surprise an idle cluster with requests and faults (see `idleness.py` for the checks)."""
        self.is_undisturbed = False
        for number in range(3):
            sleep(IDLE_S + self.rng.random())
            worker = Worker(self, self.rng.choice(self.machines), 200 + number)
            if self.rng.random() < 0.5:
                self.rng.choice(BRIEF_FAULTS)(self, self.rng.choice(self.machines))
                sleep(self.rng.choice((0, 1, IDLE_S)) * self.rng.random())
            worker.work()
            worker.client.close()
        sleep(5)  # Wait for the scheduled repairs.
        while not self._is_in_sync():
            sleep(0.1)

    def _is_in_sync(self) -> bool:
        statuses = [machine.status() for machine in self.machines if machine.serves]
        indexes = {s["applied_index"] for s in statuses} | {s["last_index"] for s in statuses}
        ready = all(status["ready"] and not status["suspect"] for status in statuses)
        return len(statuses) == len(self.machines) and ready and len(indexes) == 1

    def _check(self) -> None:
        promises = self.promises
        digests = {}
        for machine in self.machines:
            with closing(connect_read_only(machine.database)) as connection:
                if (found := connection.execute("PRAGMA integrity_check").fetchone()) != ("ok",):
                    raise Violation(f"the database of {machine.name} is corrupt: {found}")
                names = [
                    name
                    for (name,) in connection.execute(
                        "SELECT name FROM sqlite_master WHERE type = 'table'"
                    )
                ]
                for name in names:
                    digests.setdefault(name, set()).add(tables_digest(connection, [name]))
                notes = [text for (text,) in connection.execute("SELECT text FROM note")]
                value = connection.execute("SELECT value FROM counter").fetchone()[0]
                tickets = [number for (number,) in connection.execute("SELECT number FROM ticket")]
            if sorted(tickets) != list(range(len(tickets))):
                raise Violation(f"{machine.name} has tickets with the same number")
            if lost := promises.written - set(notes):
                raise Violation(f"{machine.name} has lost {sorted(lost)[0][:20]}, of {len(lost)}")
            if wrong := promises.rejected & set(notes):
                raise Violation(f"{machine.name} has {sorted(wrong)[0][:20]}, which was rejected")
            if not promises.counted <= value <= promises.counted + promises.may_count:
                raise Violation(
                    f"{machine.name} counts {value}; {promises.counted} were acknowledged, "
                    f"{promises.may_count} are uncertain"
                )
        if differ := [name for name, found in digests.items() if len(found) > 1]:
            raise Violation(f"the databases differ in {', '.join(differ)}")
        self.coverage["events"] += self.loop.events
        self.coverage["writes acknowledged"] += len(promises.written) + promises.counted


FAULTS = (
    World._kill,
    World._cut_the_power,
    World._cut_the_power_of_all,
    World._cut_the_power_during_a_write,
    World._restart,
    World._pause,
    World._isolate,
    World._cut_one_way,
    World._lose_the_disk,
    World._add_a_machine,
    World._remove_a_machine,
    files.restore,
    files.write_by_hand,
)
BRIEF_FAULTS = (World._kill, World._restart, World._pause, World._isolate, World._cut_one_way)


def _watching(watch, name: str):
    """Wrap a `Group` method so that it calls `watch` first."""
    method = getattr(Group, name)

    def called(self, *arguments) -> None:
        if not PROCESS.get().machine.is_stray:
            watch(self, *arguments)
        method(self, *arguments)

    return called


def quiet() -> None:
    """Silence the nodes' logging, which is verbose during faults."""
    logging.getLogger("raftdjango").setLevel(logging.CRITICAL + 1)
