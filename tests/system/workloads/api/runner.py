"""Runs the flows on a site whose machines differ, injects faults, and judges the histories."""

from __future__ import annotations

import random
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial
from itertools import product
from pathlib import Path

from tests.support.waiting import wait_while
from tests.system.workloads import history
from tests.system.workloads.api import watchers
from tests.system.workloads.api.client import PROTOCOLS, Balancer, Client, Request
from tests.system.workloads.api.flows import FLOWS, Flow
from tests.system.workloads.api.judge import Violations, judge
from tests.system.workloads.api.site import COMMIT_TIMEOUT_S, DIFFERENCES, Site
from tests.system.workloads.history import UNEXPECTED, Operation, Recorder
from tests.system.workloads.nemesis import PROCESS_FAULTS, reset_leader

INJECTORS = PROCESS_FAULTS | {"reset-leader": reset_leader}
PARTITIONS = ("long-partition-of-follower", "long-partition-of-leader")
"""These faults last until the partitioned machine has given up waiting."""
FAULTS = (*(name for name in INJECTORS if name != "kill-clients"), *PARTITIONS)
FAILOVERS = ("kill-leader", "stop-leader", "pause-leader", "isolate-leader", "reset-leader")
"""The faults that affect only the leader's machine."""
OUTAGES = ("no-majority", "kill-all")
"""The faults that affect all machines. Any other fault must fail no request on two of them."""
OUTAGE_COMMIT_TIMEOUT_S = 2
"""The timeout of the machines whose waits and writes are meant to fail."""
CHECKED_READS = 5
"""The number of reads that each flow must complete before and after each fault."""
SHOWN_MAX = 3
POLL_S = 0.5


@dataclass(frozen=True)
class Plan:
    """The parameters of a run. Runs on the same site need different seeds."""

    seed: int
    protocols: Sequence[str] = PROTOCOLS
    differences: Sequence[str] = DIFFERENCES
    faults: Sequence[str] = ()
    seconds: float = 0
    """How long the clients run at least before the first fault."""
    clients: int = 2
    """The number of clients of each flow."""
    consistency: str | None = None
    """The value of `DEFAULT_CONSISTENCY`, or None for its default."""
    has_watchers: bool = True

    def line(self) -> str:
        """Return the command line that repeats this run."""
        consistency = f" --consistency {self.consistency}" if self.consistency else ""
        watching = "" if self.has_watchers else " --no-watchers"
        return (
            f'make workloads ARGS="api --seed {self.seed} --seconds {self.seconds:g} '
            f"--clients {self.clients} --protocols {' '.join(self.protocols)} "
            f"--differences {' '.join(self.differences) or 'none'} "
            f'--faults {" ".join(self.faults) or "none"}{consistency}{watching}"'
        )


@dataclass(frozen=True)
class Fault:
    """A fault that has happened, including the recovery from it."""

    name: str
    machine: str | None
    """The only machine that the fault has affected, or None after an outage."""
    began: float
    ended: float
    evidence: str

    def failed_requests(self, operations: Sequence[Operation]) -> list[Operation]:
        """Return the requests that failed during this fault."""
        return [o for o in operations if not o.ok and self.began < o.returned < self.ended]


@dataclass(frozen=True)
class Report:
    plan: Plan
    machines: dict[str, str]
    """The difference of each machine that has one."""
    operations: list[Operation]
    faults: list[Fault]
    violations: dict[str, Violations]

    def failures_on_survivors(self) -> list[Operation]:
        """Return the requests that failed although they did not involve the faulty machine."""
        return [
            operation
            for fault in self.faults
            if fault.machine
            for operation in fault.failed_requests(self.operations)
            if fault.machine not in (operation.node, operation.argument.get("callee"))
        ]

    @property
    def wrong(self) -> bool:
        has_violations = any(found.all() for found in self.violations.values())
        return has_violations or bool(self.failures_on_survivors())

    def __str__(self) -> str:
        lines = [f"{name} has a {difference}" for name, difference in self.machines.items()]
        for fault in self.faults:
            counts = Counter(o.node for o in fault.failed_requests(self.operations))
            lines.append(f"{fault.name}: {fault.evidence}. Failed requests: {dict(counts) or 0}")
        lines += [f"    {operation}" for operation in self.failures_on_survivors()[:SHOWN_MAX]]
        for flow in self.violations:
            lines += self._describe(flow)
        return "\n".join([*lines, f"Run it again: {self.plan.line()}"])

    def _describe(self, flow: str) -> list[str]:
        part = _of_flow(self.operations, flow)
        found = self.violations[flow]
        summary = (
            f"{flow:<12} {'WRONG' if found.all() else 'good':<6} {len(part)} requests, "
            f"{sum(not o.ok for o in part)} failed, "
            f"{len(found.lost_updates)} lost updates"
        )
        return [summary, *(f"    {text}" for text in found.all()[:SHOWN_MAX])]


class Run:
    """One run of all flows on a site that has begun."""

    def __init__(self, site: Site, plan: Plan) -> None:
        self.site = site
        self.plan = plan
        self.history: Path = site.directory / f"history-{plan.seed}.jsonl"
        self._balancer = Balancer(site.processes, len(FLOWS) * plan.clients // 2)
        self._flows = FLOWS if plan.clients else {}
        self._has_writers = plan.has_watchers or not {*PARTITIONS}.isdisjoint(plan.faults)
        """A long partition ends only after the watchers' writers have made progress."""
        self._watchers = [
            kind
            for kind, reader in watchers.READERS.items()
            if plan.has_watchers and self._uses(reader)
        ]
        self._machines: dict[str, str] = {}
        self._faults: list[Fault] = []

    def complete(self) -> Report:
        """Run the clients before, during and after each of the plan's faults."""
        rng = random.Random(self.plan.seed)
        with self._running_clients():
            time.sleep(self.plan.seconds)
            self._await_checked_reads()
            for name in self.plan.faults:
                self._inject(name, rng)
        return self._final_report()

    def _uses(self, reader: str) -> bool:
        protocol = reader.partition("-")[0]
        return protocol in self.plan.protocols or protocol not in PROTOCOLS

    @contextmanager
    def _running_clients(self) -> Iterator[None]:
        site = self.site
        self._configure(COMMIT_TIMEOUT_S, *site.names)
        token = sign_up(site, f"owner-{self.plan.seed}")
        row = watchers.create_row(site, f"watched-{self.plan.seed}")
        stop = threading.Event()

        def repeat(flow: Flow, client: Client, pause_s: float) -> None:
            while not stop.wait(pause_s):
                flow.run(client)

        with (
            site.differing(self.plan.differences) as self._machines,
            closing(Recorder(self.history)) as self._recorder,
            watchers.looping(site, row, self.history) if self._watchers else nullcontext(),
        ):
            clients = [*self._clients(token, row)]
            with ThreadPoolExecutor(len(clients)) as pool:
                try:
                    running = [pool.submit(repeat, *client) for client in clients]
                    yield
                finally:
                    stop.set()
            for future in running:
                future.result()

    def _clients(self, token: str, row: str) -> Iterator[tuple[Flow, Client, float]]:
        """Yield each client with its flow, and the pause between the flow's repetitions."""
        seed = self.plan.seed

        def client(name: str, suffix: object, flow: Flow, balancer: Balancer) -> Client:
            return Client(
                f"{name}-{seed}-{suffix}",
                flow=name,
                readers=[*filter(self._uses, flow.readers)],
                token=token,
                balancer=balancer,
                recorder=self._recorder,
                seed=seed,
            )

        for (name, flow), number in product(self._flows.items(), range(self.plan.clients)):
            yield flow, client(name, number, flow, self._balancer), 0
        for machine in self.site.names if self._has_writers else ():
            flows = watchers.flows(self.site, machine, row, self._watchers)
            balancer = Balancer({machine: self.site.processes[machine]}, len(flows))
            for name, flow in flows.items():
                yield flow, client(name, machine, flow, balancer), watchers.PAUSE_S

    def _configure(self, timeout_s: float, *machines: str) -> None:
        self.site.settings["COMMIT_TIMEOUT_S"] = timeout_s  # An outage lasts longer than this.
        overrides = {"DEFAULT_CONSISTENCY": self.plan.consistency} if self.plan.consistency else {}
        for name in machines:
            self.site.processes[name].configure({"COMMIT_TIMEOUT_S": timeout_s, **overrides})

    def _inject(self, name: str, rng: random.Random) -> None:
        site = self.site
        if name in OUTAGES:
            self._configure(OUTAGE_COMMIT_TIMEOUT_S, *site.names)
        began = time.monotonic()
        evidence = self._partition(name) if name in PARTITIONS else INJECTORS[name](site, rng)
        site.leader()
        # The evidence of a fault on one machine begins with that machine's name.
        machine = None if name in OUTAGES else evidence.split()[0]
        for affected in [machine] if machine else site.names:
            self._configure(COMMIT_TIMEOUT_S, affected)
            site.processes[affected].await_every_database()
        self._await_checked_reads()
        self._faults.append(Fault(name, machine, began, time.monotonic(), evidence))

    def _partition(self, fault: str) -> str:
        """Partition a machine until each watcher has tried to read a write that it cannot have."""
        is_leader = fault.endswith("leader")
        machine = self.site.unite_leadership() if is_leader else self.site.followers()[0]
        others = [name for name in self.site.names if name != machine]
        self._configure(OUTAGE_COMMIT_TIMEOUT_S, machine)
        expected = {*product([*self._watchers, watchers.WRITER], self.site.names)}
        self._await(partial(_missing, expected))  # Now no request has the longer timeout.
        processes = self.site.processes[machine]
        pauses = processes.worker_pauses()

        def missing(operations: list[Operation]) -> list[str]:
            paused = {("task", machine)} if processes.worker_pauses() > pauses else set()
            return _missing(expected - paused, operations)

        self.site.links.cut((machine, other) for other in others)
        try:
            cut_at = time.monotonic()
            writers = {(watchers.WRITER, name) for name in others}
            self._await(lambda done: _missing(writers, (o for o in done if o.ok)))
            self._await(missing)
        finally:
            self.site.links.heal()
        return f"{machine} was partitioned for {time.monotonic() - cut_at:.0f} s"

    def _await_checked_reads(self) -> None:
        """Wait for answers to every flow, kind of reader and watcher.

        Otherwise, a site whose reads always failed would pass the check.
        """

        def missing(operations: list[Operation]) -> list[str]:
            reads = [o for o in operations if o.action == "read" and o.ok]
            counts = Counter(o.workload for o in reads)
            readers = {o.argument["server"].partition("/")[2] for o in reads}
            expected = {reader for flow in self._flows.values() for reader in flow.readers}
            return [
                *(flow for flow in self._flows if counts[flow] < CHECKED_READS),
                *filter(self._uses, expected - readers),
                *_missing({*product(self._watchers, self.site.names)}, reads),
            ]

        self._await(missing)

    def _await(self, missing: Callable[[list[Operation]], list[str]]) -> None:
        """Wait until nothing is missing from the operations that begin from now on and end."""
        began = time.monotonic()
        offset = self._recorder.size()

        def describe() -> str:
            operations = self._operations(offset)
            if any(o.error.startswith(UNEXPECTED) for o in operations):
                return ""  # The run is certain to fail.
            return ", ".join(missing([o for o in operations if o.called > began and o.returned]))

        wait_while(describe, "the clients' operations", pause_s_min=POLL_S)

    def _operations(self, offset: int = 0) -> list[Operation]:
        return [*history.read([self.history], offset), *watchers.reads_of_loops(self.history)]

    def _final_report(self) -> Report:
        self.site.leader()
        self.site.assert_equal()
        self.site.assert_quiet_logs()
        operations = self._operations()
        stored = stored_fields(self.site)
        violations = {flow: judge(_of_flow(operations, flow), stored) for flow in self._flows}
        writes = _of_flow(operations, watchers.WRITER)
        for kind in self._watchers:
            violations[kind] = judge([*writes, *_of_flow(operations, kind)], stored)
        return Report(self.plan, self._machines, operations, self._faults, violations)


def sign_up(site: Site, username: str) -> str:
    """Return a new token, once every machine has it."""
    processes = site.processes[site.names[0]]
    response = processes.send("wsgi", Request("POST", "/signup", {"username": username}))
    assert response.status == 201, f"{response}\n{processes.web['wsgi'].log.read_text()[-3000:]}"
    site.assert_equal()
    return response.data["token"]


def stored_fields(site: Site) -> dict[str, str]:
    """Read the value of each field's key directly from one machine's files."""
    stored = {}
    for alias, table in (("default", "documents"), ("orders", "orders")):
        path = site.directory / site.names[0] / site.databases[alias]
        with closing(sqlite3.connect(f"file:{path}?mode=ro", uri=True)) as connection:
            connection.row_factory = sqlite3.Row
            for row in connection.execute(f"SELECT * FROM {table}"):
                stored |= {f"{table}/{row['name']}/{k}": v for k, v in dict(row).items()}
    return stored


def _of_flow(operations: Sequence[Operation], flow: str) -> list[Operation]:
    return [operation for operation in operations if operation.workload == flow]


def _missing(expected: set[tuple[str, str]], operations: Iterable[Operation]) -> list[str]:
    """Describe the expected pairs of a flow and a machine that have none of the operations."""
    found = {(operation.workload, operation.node) for operation in operations}
    return [f"{flow} on {machine}" for flow, machine in sorted(expected - found)]
