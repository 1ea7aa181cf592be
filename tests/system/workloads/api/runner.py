"""Runs the flows on a site whose machines differ, injects faults, and judges the histories."""

from __future__ import annotations

import random
import sqlite3
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path

from tests.support.waiting import wait_while
from tests.system.workloads import history
from tests.system.workloads.api.client import (
    BACKGROUND_READERS,
    PROTOCOLS,
    STALE,
    UNCONFIRMED,
    Balancer,
    Client,
    Request,
)
from tests.system.workloads.api.flows import FLOWS
from tests.system.workloads.api.judge import Violations, judge
from tests.system.workloads.api.site import COMMIT_TIMEOUT_S, DIFFERENCES, Site
from tests.system.workloads.history import UNEXPECTED, Operation, Recorder
from tests.system.workloads.nemesis import PROCESS_FAULTS, reset_leader

INJECTORS = PROCESS_FAULTS | {"reset-leader": reset_leader}
FAULTS = tuple(name for name in INJECTORS if name != "kill-clients")
FAILOVERS = ("kill-leader", "stop-leader", "pause-leader", "isolate-leader", "reset-leader")
"""The faults that affect only the leader's machine."""
OUTAGE_COMMIT_TIMEOUT_S = 5
"""The timeout during the other faults, which are meant to make some waits and writes fail."""
CHECKED_READS = 5
"""The number of reads that each flow must complete before and after the faults, without excuse."""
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

    def line(self) -> str:
        """Return the command line that repeats this run."""
        consistency = f" --consistency {self.consistency}" if self.consistency else ""
        return (
            f'make workloads ARGS="api --seed {self.seed} --seconds {self.seconds:g} '
            f"--clients {self.clients} --protocols {' '.join(self.protocols)} "
            f"--differences {' '.join(self.differences) or 'none'} "
            f'--faults {" ".join(self.faults) or "none"}{consistency}"'
        )


@dataclass(frozen=True)
class Fault:
    """A fault that has happened, including the recovery from it."""

    name: str
    leader: str
    """The machine that led when the fault began."""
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
        """Return the requests that failed during a failover, on another machine than the leader."""
        return [
            operation
            for fault in self.faults
            if fault.name in FAILOVERS
            for operation in fault.failed_requests(self.operations)
            if operation.node != fault.leader and operation.error != UNCONFIRMED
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
        for flow in FLOWS:
            lines += self._describe(flow)
        return "\n".join([*lines, f"Run it again: {self.plan.line()}"])

    def _describe(self, flow: str) -> list[str]:
        part = _of_flow(self.operations, flow)
        found = self.violations[flow]
        summary = (
            f"{flow:<10} {'WRONG' if found.all() else 'good':<6} {len(part)} requests, "
            f"{sum(not o.ok for o in part)} failed, "
            f"{sum(o.error == STALE for o in part)} read after a failed wait, "
            f"{len(found.lost_updates)} lost updates"
        )
        return [summary, *(f"    {text}" for text in found.all()[:SHOWN_MAX])]


class Run:
    """One run of all flows on a site that has begun."""

    def __init__(self, site: Site, plan: Plan) -> None:
        self.site = site
        self.plan = plan
        self.history: Path = site.directory / f"history-{plan.seed}.jsonl"
        self._client_count = len(FLOWS) * plan.clients
        self._balancer = Balancer(site.processes, connections_max=self._client_count // 2)
        self._machines: dict[str, str] = {}
        self._faults: list[Fault] = []

    def complete(self) -> Report:
        """Run the clients before, during and after each of the plan's faults."""
        rng = random.Random(self.plan.seed)
        with self._running_clients():
            time.sleep(self.plan.seconds)
            self._await_checked_reads()
            # Failovers come first, so that none of their requests has the shorter timeout.
            for name in sorted(self.plan.faults, key=lambda name: name not in FAILOVERS):
                self._inject(name, rng)
        return self._final_report()

    @contextmanager
    def _running_clients(self) -> Iterator[None]:
        self._configure(COMMIT_TIMEOUT_S)
        token = sign_up(self.site, f"owner-{self.plan.seed}")
        stop = threading.Event()

        def repeat(flow: str, client: Client) -> None:
            while not stop.is_set():
                FLOWS[flow].run(client)

        with (
            self.site.differing(self.plan.differences) as self._machines,
            closing(Recorder(self.history)) as recorder,
            ThreadPoolExecutor(self._client_count) as pool,
        ):
            try:
                running = [
                    pool.submit(repeat, flow, self._client(flow, number, token, recorder))
                    for flow in FLOWS
                    for number in range(self.plan.clients)
                ]
                yield
            finally:
                stop.set()
            for future in running:
                future.result()

    def _configure(self, timeout_s: float) -> None:
        self.site.settings["COMMIT_TIMEOUT_S"] = timeout_s  # An outage lasts longer than this.
        overrides = {"DEFAULT_CONSISTENCY": self.plan.consistency} if self.plan.consistency else {}
        self.site.override_settings(COMMIT_TIMEOUT_S=timeout_s, **overrides)

    def _client(self, flow: str, number: int, token: str, recorder: Recorder) -> Client:
        return Client(
            f"{flow}-{self.plan.seed}-{number}",
            flow=flow,
            database=FLOWS[flow].database,
            readers=[*self.plan.protocols, *FLOWS[flow].other_readers],
            token=token,
            balancer=self._balancer,
            recorder=recorder,
            seed=self.plan.seed,
        )

    def _inject(self, name: str, rng: random.Random) -> None:
        if name not in FAILOVERS:
            self._configure(OUTAGE_COMMIT_TIMEOUT_S)
        leader = self.site.leader()
        began = time.monotonic()
        evidence = INJECTORS[name](self.site, rng)
        self.site.leader()
        self._await_checked_reads()
        self._faults.append(Fault(name, leader, began, time.monotonic(), evidence))

    def _await_checked_reads(self) -> None:
        """Wait for reads that must not be stale, from every flow, web server and reader.

        Otherwise, a site whose waits always failed would pass the check.
        """
        began = time.monotonic()
        expected = {f"{name}/{p}" for name in self.site.names for p in self.plan.protocols}
        expected.update(BACKGROUND_READERS)

        def missing() -> str:
            operations = history.read([self.history])
            if any(o.error.startswith(UNEXPECTED) for o in operations):
                return ""  # The run is certain to fail.
            reads = [o for o in operations if o.called > began and _is_checked_read(o)]
            counts = Counter(o.workload for o in reads)
            flows = [flow for flow in FLOWS if counts[flow] < CHECKED_READS]
            servers = {o.argument["server"] for o in reads}
            readers = {server.partition("/")[2] for server in servers}
            return ", ".join([*flows, *expected - servers - readers])

        wait_while(missing, "reads whose wait has succeeded", pause_s_min=POLL_S)

    def _final_report(self) -> Report:
        self.site.settings["COMMIT_TIMEOUT_S"] = COMMIT_TIMEOUT_S
        self.site.leader()
        self.site.assert_equal()
        self.site.assert_quiet_logs()
        operations = history.read([self.history])
        stored = stored_fields(self.site)
        violations = {flow: judge(_of_flow(operations, flow), stored) for flow in FLOWS}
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


def _is_checked_read(operation: Operation) -> bool:
    return operation.action == "read" and operation.ok and operation.error != STALE
