"""The results of the benchmark, and the file that holds them."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import mean, median
from typing import Self

FIRST = ("n1",)
OTHERS = ("n2", "n3")


@dataclass
class Run:
    """One workload on one system in one round."""

    system: str
    workload: str
    users: int
    pages_per_s: float
    times_ms: dict[str, list[float]]
    """The latency of each request, keyed by the user's machine."""
    errors: int
    round_trip_ms: float | None = None
    """None for a system without a network, whose results are shown for every delay."""
    busy: float = 0.0
    """The share of the machine's processor time that was used."""
    bystander_ms: list[float] = field(default_factory=list)
    """The durations of the unrelated writes that the `waiting` benchmark makes."""
    calls: list[int] = field(default_factory=list)
    """The number of calls that each request made to the raftnode."""


@dataclass
class Results:
    """All runs, and the conditions under which they were measured."""

    command: str
    versions: str
    load: float
    """The machine's load average before the run."""
    runs: list[Run] = field(default_factory=list)
    pings_ms: list[tuple[float, float]] = field(default_factory=list)
    """Pairs of configured and measured round-trip times."""
    background: float | None = None
    """The CPU utilization while all sites were running without requests."""

    @classmethod
    def read(cls, path: Path) -> Self:
        stored = json.loads(path.read_text())
        return cls(**stored | {"runs": [Run(**run) for run in stored["runs"]]})

    def write(self, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(asdict(self)))

    @property
    def systems(self) -> list[str]:
        return list(dict.fromkeys(run.system for run in self.runs))

    @property
    def round_trips_ms(self) -> list[float]:
        return sorted({wanted for wanted, _ in self.pings_ms})

    @property
    def workloads(self) -> list[tuple[str, int]]:
        """Each workload with its number of users."""
        return list(dict.fromkeys((run.workload, run.users) for run in self.runs))

    def select(self, system: str, workload: str, users: int, round_trip_ms: float) -> list[Run]:
        return [
            run
            for run in self.runs
            if (run.system, run.workload, run.users) == (system, workload, users)
            and run.round_trip_ms in (round_trip_ms, None)
        ]


def rate(runs: list[Run]) -> float | None:
    """Return the median throughput in pages per second."""
    return median(run.pages_per_s for run in runs) if runs else None


def bystander_ms(runs: list[Run]) -> float | None:
    """Return the median duration of the unrelated writes."""
    times_ms = [ms for run in runs for ms in run.bystander_ms]
    return median(times_ms) if times_ms else None


def mean_calls(runs: list[Run]) -> float | None:
    """Return the mean number of calls to the raftnode per request."""
    calls = [count for run in runs for count in run.calls]
    return mean(calls) if calls else None


def time_ms(runs: list[Run], machines: tuple[str, ...]) -> float | None:
    """Return the median of the runs' median page latencies on these machines."""
    times = ([ms for name in machines for ms in run.times_ms.get(name, [])] for run in runs)
    medians = [median(run_times) for run_times in times if run_times]
    return median(medians) if medians else None
