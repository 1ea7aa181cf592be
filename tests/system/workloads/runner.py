"""A run starts a cluster and clients, injects faults, and judges the histories and databases."""

from __future__ import annotations

import json
import re
import sqlite3
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from tests.support.harness import Cluster
from tests.system.oracle.previous_release import unpack_previous_release
from tests.system.workloads.cluster import WorkloadCluster
from tests.system.workloads.history import UNEXPECTED, Operation, Outcome, load, write
from tests.system.workloads.kinds import WORKLOADS, TwoDatabases
from tests.system.workloads.kinds.base import Findings
from tests.system.workloads.kinds.sets import uncertain
from tests.system.workloads.nemesis import Nemesis

HISTORY = "history.jsonl"
FINALS = "final.json"
SHOWN_MAX = 5
"""The maximum number of violations to show per workload. The history contains all of them."""


@dataclass(frozen=True)
class Plan:
    """The parameters of a run. Clients make the same choices whenever the plan is the same."""

    workloads: tuple[str, ...]
    faults: tuple[str, ...]
    seed: int
    seconds: float
    clients: int = 1
    """The number of clients per workload on each node."""
    replicas: bool = False
    """Whether there are three replicas with clients, too."""
    previous_release: str | None = None
    """An earlier release that two of the nodes and their clients run."""
    keep_lock: tuple[str, ...] = ()
    """The nodes whose clients have the setting `KEEP_LOCK`."""

    def line(self) -> str:
        """Return the command line that repeats this run."""
        release = f"--previous-release {self.previous_release} " if self.previous_release else ""
        keep_lock = f"--keep-lock {' '.join(self.keep_lock)} " if self.keep_lock else ""
        return (
            f'make workloads ARGS="--seed {self.seed} --seconds {self.seconds:g} '
            f"{'--replicas ' * self.replicas}"
            f"{release}{keep_lock}"
            f"--clients {self.clients} --workloads {' '.join(self.workloads)} "
            f'--faults {" ".join(self.faults) or "none"}"'
        )


@dataclass
class Report:
    """The results of a run."""

    plan: Plan
    operations: list[Operation]
    finals: dict[str, Any]
    faults: list[tuple[str, float, float, str]]
    directory: Path
    """The directory that contains the history."""
    found: dict[str, Findings] = field(default_factory=dict)

    def of(self, workload: str) -> list[Operation]:
        return [operation for operation in self.operations if operation.workload == workload]

    @property
    def wrong(self) -> bool:
        return any(found.violations or found.missing for found in self.found.values())

    def counts(self, workload: str) -> str:
        part = self.of(workload)
        return ", ".join(
            f"{sum(o.outcome == outcome for o in part)} {outcome}"
            for outcome in ("ok", "fail", "unknown")
        )

    def explain(self, workload: str) -> str:
        """Describe a workload's problems, or return an empty string if it has none."""
        found = self.found[workload]
        lines = [*found.violations[:SHOWN_MAX]]
        if len(found.violations) > SHOWN_MAX:
            lines.append(f"... and {len(found.violations) - SHOWN_MAX} more")
        lines += [f"did not happen: {missing}" for missing in found.missing]
        return "\n".join(lines)


def run(plan: Plan, directory: Path) -> Report:
    """Run a plan on a new cluster. An exception indicates a problem in the cluster or its data."""
    cluster = WorkloadCluster(directory, with_replicas=plan.replicas, keep_lock=plan.keep_lock)
    if TwoDatabases.name in plan.workloads:
        cluster.django_settings = "tests.system.workloads.two_database_settings"
        cluster.files.append("other.sqlite3")
    if plan.previous_release:
        root = unpack_previous_release(plan.previous_release, directory)
        cluster.roots |= dict.fromkeys(["n1", "n2"], root)
    nemesis = Nemesis(cluster, plan.faults, plan.seed)
    try:
        cluster.begin(plan.workloads, plan.clients, plan.seed, plan.seconds)
        try:
            if not plan.faults:
                cluster.declare_calm()
            nemesis.run(plan.seconds)
            cluster.declare_calm()
            cluster.await_every_client()
        finally:
            write(directory / HISTORY, cluster.operations())
        operations = cluster.finish()
        write(directory / HISTORY, operations)
        cluster.leader()
        cluster.assert_equal(*cluster.machines)
        assert_whole(cluster)
        finals = cluster.processes[cluster.names[0]].call("final", plan.workloads)
        (directory / FINALS).write_text(json.dumps(finals))
        cluster.assert_equal(*cluster.machines)
        cluster.assert_quiet_logs()
    except BaseException as error:
        for text in (f"Client history: {directory / HISTORY}", *logged_errors(cluster)):
            error.add_note(text)
        error.add_note(f"Run it again: {plan.line()}")
        raise
    finally:
        cluster.close()
    return judged(Report(plan, operations, finals, nemesis.happened, directory))


def again(directory: Path) -> Report:
    """Check the saved history of an earlier run."""
    operations = load(directory / HISTORY)
    finals = json.loads((directory / FINALS).read_text())
    return judged(Report(Plan(tuple(finals), (), 0, 0), operations, finals, [], directory))


def judged(report: Report) -> Report:
    """Return the report with the findings of each workload added."""
    for name in report.plan.workloads:
        report.found[name] = judge(name, report)
    return report


def judge(name: str, report: Report) -> Findings:
    """Run a workload's own checks, and the checks that apply to every workload."""
    part = report.of(name)
    found = WORKLOADS[name].judge(part, report.finals[name])
    violations = [*found.violations]
    violations += [str(o) for o in part if o.error.startswith(UNEXPECTED)]
    missing = [*found.missing]
    if name == "set" and "no-majority" in report.plan.faults and not uncertain(part):
        missing.append("an outcome that was unknown at first")
    missing += [f"an operation on {node} after the last fault" for node in _silent(report)]
    return Findings(violations, missing)


def _silent(report: Report) -> list[str]:
    """Return the nodes that did not respond to any client after the last fault."""
    if not report.faults:
        return []
    end = max(until for _, _, until, _ in report.faults)
    answered = {
        o.node for o in report.operations if o.called > end and o.outcome is not Outcome.UNKNOWN
    }
    return sorted({o.node for o in report.operations} - answered)


def assert_whole(cluster: Cluster) -> None:
    """Assert that every database passes SQLite's own checks."""
    for name in cluster.machines:
        connection = sqlite3.connect(f"file:{cluster.database(name)}?mode=ro", uri=True)
        connection.create_function("reverse", 1, lambda text: text[::-1], deterministic=True)
        try:
            assert connection.execute("PRAGMA integrity_check").fetchall() == [("ok",)], name
            assert connection.execute("PRAGMA foreign_key_check").fetchall() == [], name
        finally:
            connection.close()


def logged_errors(cluster: Cluster) -> list[str]:
    """Return the lines in the nodes' logs that are more severe than a warning."""
    return [
        f"{name}: {line}"
        for name in cluster.machines
        for line in cluster.log_of(name).splitlines()
        if re.search(r" (ERROR|CRITICAL) |^Traceback|^\w+Error", line)
    ]


def narrate(report: Report) -> str:
    """Format the whole report as human-readable text."""
    begin = report.operations[0].called if report.operations else time.monotonic()
    lines = [
        f"{began - begin:6.1f} s to {until - begin:5.1f} s  {name}: {proof}"
        for name, began, until, proof in report.faults
    ]
    for name in report.plan.workloads:
        status = "WRONG" if report.explain(name) else "good"
        lines.append(f"{name:<20} {status:<6} {report.counts(name)}")
        lines += [re.sub(r"^", "    ", text, flags=re.MULTILINE) for text in _wrong(report, name)]
    return "\n".join(lines)


def _wrong(report: Report, name: str) -> Sequence[str]:
    text = report.explain(name)
    return [text] if text else []
