"""Take one measurement by running writers on one system for a fixed time."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import asdict, dataclass
from typing import TYPE_CHECKING, Any

from benchmarks.processes import cpu_s
from benchmarks.systems import System
from tests.support.harness import ROOT

if TYPE_CHECKING:
    from collections.abc import Sequence


@dataclass(frozen=True)
class Case:
    """The parameters of a measurement."""

    workload: str
    placement: str
    writers: int


@dataclass(frozen=True)
class Measurement:
    """The result of a measurement. Throughput is in rows, and latency is per call."""

    system: str
    case: Case
    rows_per_s: float
    p50_ms: float
    p99_ms: float
    writer_cpu_us: float
    """The CPU time of the writer processes per row."""
    server_cpu_us: dict[str, float]
    """The CPU time of each server process per row."""
    syncs_per_entry: float | None

    def as_dict(self) -> dict[str, Any]:
        """Return the measurement as a JSON-serializable dictionary."""
        return asdict(self)

    def line(self) -> str:
        """Return a one-line summary for progress output."""
        case = self.case
        return (
            f"{self.system:10} {case.workload:7} {case.placement or '-':9} {case.writers:3} writers"
            f" {self.rows_per_s:9.0f} rows/s  p50 {self.p50_ms:7.2f} ms  p99 {self.p99_ms:7.2f} ms"
        )


class Writers:
    """Processes that start writing simultaneously, each with a given workload and node."""

    def __init__(
        self, system: System, workloads: Sequence[tuple[str, str]], seconds: float
    ) -> None:
        self._processes = [
            subprocess.Popen(
                [sys.executable, "-m", "benchmarks.writer", workload, str(n), str(seconds)],
                env=system.environment(node),
                cwd=ROOT,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            for n, (workload, node) in enumerate(workloads)
        ]
        for process in self._processes:
            assert process.stdout is not None
            if process.stdout.readline() != "ready\n":
                self.stop()
                raise RuntimeError(f"A writer of {system.name} failed to start.")

    def run(self, *, beside: bool = False) -> list[dict[str, Any]]:
        """Start writing, and return the writers' reports.

        If `beside` is true, the other writers continue until the first writer has finished.
        """
        try:
            for process in self._processes:
                assert process.stdin is not None
                goes_on = beside and process is not self._processes[0]
                process.stdin.write("beside\n" if goes_on else "go\n")
                process.stdin.flush()
            return [json.loads(process.communicate()[0]) for process in self._processes]
        finally:
            self.stop()

    def stop(self) -> None:
        """Kill the writers, whether or not they have finished."""
        for process in self._processes:
            process.kill()
            process.wait()


def measure(system: System, case: Case, seconds: float) -> Measurement:
    """Run `case` on `system`, all writers starting at the same moment."""
    places = [(case.workload, system.node_of(case.placement, n)) for n in range(case.writers)]
    writers = Writers(system, places, seconds)
    cpu_before = {name: cpu_s(process.pid) for name, process in system.processes.items()}
    counters_before = system.counters()
    reports = writers.run()
    cpu_after = {name: cpu_s(process.pid) for name, process in system.processes.items()}
    counters = {k: v - counters_before[k] for k, v in system.counters().items()}
    rows = sum(report["rows"] for report in reports)
    latencies = sorted(latency for report in reports for latency in report["latencies_s"])
    return Measurement(
        system=system.name,
        case=case,
        rows_per_s=sum(report["rows"] / report["elapsed_s"] for report in reports),
        p50_ms=latencies[len(latencies) // 2] * 1000,
        p99_ms=latencies[len(latencies) * 99 // 100] * 1000,
        writer_cpu_us=sum(report["cpu_s"] for report in reports) / rows * 1e6,
        server_cpu_us={n: (cpu_after[n] - cpu_before[n]) / rows * 1e6 for n in cpu_after},
        syncs_per_entry=(
            counters["log_syncs"] / counters["commit_index"]
            if counters.get("commit_index")
            else None
        ),
    )
