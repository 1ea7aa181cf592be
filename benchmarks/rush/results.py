"""The figures of a rush, how they follow from its visits, and the file that collects them."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from dataclasses import asdict, dataclass, field
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.rush.plan import Rush
from benchmarks.rush.visitors import INTERRUPTED, REFUSED, SERVED, UNANSWERED, Visit

NORMAL_FACTOR = 3
NORMAL_FOR_S = 5


@dataclass
class Summary:
    """The outcomes of one kind of request, and their latency.

    The latency includes the visitors who gave up, so that a site cannot improve it by never
    responding. It excludes refusals and errors, which may be very quick.
    """

    outcomes: dict[str, int]
    median_ms: float | None = None
    p95_ms: float | None = None

    @classmethod
    def of(cls, visits: list[Visit]) -> Summary:
        outcomes = dict(Counter(visit.outcome for visit in visits))
        times_ms = sorted(visit.ms for visit in visits if visit.outcome in (SERVED, UNANSWERED))
        if not times_ms:
            return cls(outcomes)
        return cls(outcomes, median(times_ms), times_ms[len(times_ms) * 95 // 100])

    def count_except(self, *outcomes: str) -> int:
        return sum(count for outcome, count in self.outcomes.items() if outcome not in outcomes)


@dataclass
class Calm:
    """The site's performance before any rush."""

    read_ms: float
    write_ms: float
    capacity: float
    users: int | None
    """The number of users who reached the capacity, or None if the capacity was given."""


@dataclass
class Usage:
    """The resources that all processes of one role used together."""

    initial_mib: float
    peak_mib: float
    peak_threads: int
    cores: float


@dataclass
class Result:
    rush: Rush
    calm: Calm
    offered_per_s: float
    served_per_s: float
    timeline: list[float]
    """The served rate in each tenth of the rush."""
    writes: Summary
    reads: Summary
    health_checks: Summary
    usage: dict[str, Usage]
    conditions: str
    normal_after_s: float | None = None
    elections: int | None = None
    held_ms: float | None = None
    wrong_data: list[str] = field(default_factory=list)

    def count(self, outcome: str) -> int:
        return self.writes.outcomes.get(outcome, 0) + self.reads.outcomes.get(outcome, 0)

    @classmethod
    def from_json(cls, data: dict[str, Any]) -> Result:
        parts = {name: Summary(**data[name]) for name in ("writes", "reads", "health_checks")}
        usage = {role: Usage(**figures) for role, figures in data["usage"].items()}
        parts |= {"rush": Rush(**data["rush"]), "calm": Calm(**data["calm"]), "usage": usage}
        return cls(**data | parts)


def served_rate(visits: list[Visit], from_s: float, seconds: float) -> float:
    ends_s = [visit.ended_s - from_s for visit in visits if visit.outcome == SERVED]
    return sum(0 <= end_s < seconds for end_s in ends_s) / seconds


def time_until_normal(writes: list[Visit], fault_s: float) -> float | None:
    """Return the seconds from the start of a fault until normal service, or None if it never came.

    A second is normal if all writes that arrive in it are served, with a median latency of at most
    `NORMAL_FACTOR` times the median before the fault. `NORMAL_FOR_S` such seconds must follow each
    other.
    """
    usual_ms = Summary.of([visit for visit in writes if visit.ended_s < fault_s]).median_ms or 0
    by_second = defaultdict(list)
    for visit in writes:
        by_second[int((visit.began_s - fault_s) // 1)].append(visit)
    normal_since = 0
    for second in range(max(by_second) + 1):
        summary = Summary.of(by_second[second])
        is_slow = (summary.median_ms or 0) > NORMAL_FACTOR * usual_ms
        if is_slow or summary.count_except(SERVED, INTERRUPTED):
            normal_since = second + 1
        elif second + 1 - normal_since >= NORMAL_FOR_S:
            return normal_since
    return None


def find_wrong_data(writes: list[Visit], written: list[int]) -> list[str]:
    """Compare the responses with the stored numbers. A failed request may have written once."""
    copies = Counter(written)
    numbers = defaultdict(set)
    for visit in writes:
        numbers[visit.outcome].add(visit.number)
    findings = {
        "Acknowledged writes are missing": numbers[SERVED] - copies.keys(),
        "Refused requests have written": numbers[REFUSED] & copies.keys(),
        "Writes are duplicated": {number for number, count in copies.items() if count > 1},
    }
    return [
        f"{finding}: {len(found)}, starting with visit {min(found)}."
        for finding, found in findings.items()
        if found
    ]


def load(path: Path) -> list[Result]:
    return list(map(Result.from_json, json.loads(path.read_text()))) if path.exists() else []


def save(path: Path, result: Result) -> None:
    """Add a result to the file, in place of any earlier result of the same rush."""
    results = {known.rush: asdict(known) for known in [*load(path), result]}
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(list(results.values()), indent=1) + "\n")
