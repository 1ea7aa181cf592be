"""Run each label on stock SQLite and on one live cluster, and compare the outcomes."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.harness import NotEqual
from tests.system.django_suite.live.cluster import LiveCluster
from tests.system.django_suite.live.outcomes import (
    FAILED,
    OUTCOMES_VARIABLE,
    PASSED,
    SKIPPED,
    Outcomes,
    differences,
)

STOCK, LIVE = "stock", "live"
"""The two ways to run: on Django's own SQLite backend, or as a node's application process."""

LABEL_S_MAX = 1800.0
"""A label that takes longer than this is assumed to be hung."""


@dataclass(frozen=True)
class Process:
    """A process that runs one label on one backend, and records each test's outcome."""

    command: Sequence[str]
    directory: Path
    environment: Mapping[str, str]


Suite = Callable[[str, str], Process]
"""A function that returns the process for a label and for `STOCK` or `LIVE`."""


@dataclass
class Result:
    """The results of one label on stock SQLite and on the cluster."""

    label: str
    stock: Outcomes
    live: Outcomes
    seconds: float
    moved: int
    """The total number of entries added to both logs."""
    problems: list[str] = field(default_factory=list)

    def lines(self) -> Iterator[str]:
        """Yield the lines of this label's report."""
        live = self.live
        entries = Counter(self.live.entries)
        status = "failed" if self.problems else "equal"
        passed = len(live.of(PASSED))
        before = len(self.stock.of(PASSED))
        yield (
            f"{self.label:20} {status}: {passed} passed (stock {before}); "
            f"{entries['tests']} entries, {entries['blind']} of them blind, {entries['rejected']} "
            f"rejected; {entries['flushes']} of flushes; nodes compared {entries['comparisons']} times; "
            f"{self.seconds:.1f} s, {live.seconds.get('flushing', 0):.1f} of them flushing, "
            f"{live.seconds.get('comparing', 0):.1f} comparing"
        )
        for name in live.of(FAILED):
            if name in self.stock.of(FAILED):
                yield f"  fails on both: {name}"
        for name in live.of(SKIPPED):
            if name in self.stock.of(PASSED):
                yield f"  omitted: {name}: {live.reasons[name]}"
        for problem in self.problems:
            yield f"  {problem}"


def run(title: str, suite: Suite, labels: Sequence[str]) -> int:
    """Run the labels on stock SQLite and on the cluster, and return the exit code."""
    os.environ.setdefault("DJANGO_SETTINGS_MODULE", "tests.system.django_suite.live.settings")
    home = Path(tempfile.mkdtemp(prefix="django-suite-live-"))
    results = []
    with LiveCluster(home) as cluster:
        cluster.start()
        # A follower forwards writes to the leader, and receives them back through the log.
        node = cluster.followers()[0]
        for label in labels:
            result = run_label(cluster, node, suite, label)
            results.append(result)
            print(*result.lines(), sep="\n", flush=True)
        cluster.assert_quiet_logs()
    failed = [result.label for result in results if result.problems]
    entries = sum(result.live.entries.get("tests", 0) for result in results)
    passed = sum(len(result.live.of(PASSED)) for result in results)
    print(
        f"{title} on three nodes: {len(results)} labels, {passed} tests passed, "
        f"{entries} entries went through the log, not counting flushes."
    )
    if failed:
        print(f"Different from stock SQLite: {', '.join(failed)}. The nodes' directories: {home}")
        return 1
    shutil.rmtree(home)
    print("All as stock SQLite, and the nodes equal, row for row.")
    return 0


def run_label(cluster: LiveCluster, node: str, suite: Suite, label: str) -> Result:
    """Run one label on stock SQLite and on the cluster."""
    began = time.monotonic()
    index = cluster.index()
    stock, output = _run(suite(label, STOCK), cluster.directory / f"{label}-stock", {})
    if not stock.tests:
        return Result(label, stock, Outcomes(), 0, 0, [f"Stock runs none of its tests:\n{output}"])
    live, output = _run(
        suite(label, LIVE), cluster.directory / f"{label}-live", cluster.environment(node)
    )
    result = Result(label, stock, live, time.monotonic() - began, cluster.index() - index)
    result.problems.extend(judge(stock, live, result.moved) if live.tests else [output])
    try:
        cluster.assert_equal()
    except NotEqual as unequal:
        result.problems.append(str(unequal))
    return result


def judge(stock: Outcomes, live: Outcomes, moved: int) -> Iterator[str]:
    """Yield the problems in a label's results."""
    yield from differences(stock, live)
    own = sum(live.entries.get(kind, 0) for kind in ("setup", "tests", "flushes"))
    if not live.entries.get("tests"):
        yield "Nothing that the tests wrote went through the log."
    elif moved < own:
        yield f"The tests counted {own} entries, and the logs of the nodes have grown by {moved}."


def _run(process: Process, report: Path, own: Mapping[str, str]) -> tuple[Outcomes, str]:
    """Run a process, and return its test outcomes and its output."""
    outcomes = report.with_name(f"{report.name}.json")
    done = subprocess.run(
        process.command,
        cwd=process.directory,
        # The process's variables take priority, because its settings differ from the nodes'.
        env={**os.environ, **own, **process.environment, OUTCOMES_VARIABLE: str(outcomes)},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
        timeout=LABEL_S_MAX,
    )
    report.with_name(f"{report.name}.log").write_text(done.stdout)
    if not outcomes.exists():
        return Outcomes(), done.stdout
    return Outcomes.read(outcomes), done.stdout
