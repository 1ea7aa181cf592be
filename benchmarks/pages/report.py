"""Format the results as Markdown."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median

from benchmarks.pages.results import FIRST, OTHERS, Results, rate, time_ms

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "artifacts/pages.json"
OURS = "raftdjango"


def reference(results: Results) -> str:
    """Return the baseline for ratios: PostgreSQL if measured, or else the last other system."""
    others = [system for system in results.systems if system != OURS]
    return "postgresql" if "postgresql" in others or not others else others[-1]


def figure(value: float | None) -> str:
    """Format a number with one decimal place, or with none if it rounds to 100 or more."""
    if value is None:
        return ""
    return f"{value:,.0f}" if value >= 99.95 else f"{value:.1f}"


def ratio(ours: float | None, theirs: float | None) -> str:
    return f"{ours / theirs:.2f}" if ours is not None and theirs else ""


def markdown(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(row)} |" for row in (head, *rows)]
    return "\n".join([lines[0], "|---" * len(head) + "|", *lines[1:]])


def one_user(results: Results, machines: tuple[str, ...]) -> str:
    """Return the table of single-user page latencies on these machines."""
    rows = []
    for page, users in results.workloads:
        for delay in results.round_trips_ms if users == 1 else []:
            times = {
                system: time_ms(results.select(system, page, users, delay), machines)
                for system in results.systems
            }
            part = ratio(times.get(OURS), times.get(reference(results)))
            rows.append([f"`{page}`", f"{delay:g}", *map(figure, times.values()), part])
    location = "the first machine" if machines == FIRST else "another machine"
    head = [f"Latency on {location} (ms)", "Round trip (ms)", *results.systems]
    head.append(f"Ratio to {reference(results)}")
    return markdown(head, rows) if rows else ""


def many_users(results: Results) -> str:
    """Return the throughput table, which also shows page latency on the other machines."""
    rows = []
    for workload, users in results.workloads:
        for delay in results.round_trips_ms if users > 1 else []:
            runs = {name: results.select(name, workload, users, delay) for name in results.systems}
            cells = [f"{figure(rate(r))} ({figure(time_ms(r, OTHERS))})" for r in runs.values()]
            ours = runs.get(OURS, [])
            theirs = runs.get(reference(results), [])
            parts = [
                mine.pages_per_s / other.pages_per_s
                for mine, other in zip(ours, theirs, strict=False)
                if other.pages_per_s
            ]
            spread = f" ({min(parts):.2f} to {max(parts):.2f})" if parts else ""
            part = ratio(rate(ours), rate(theirs)) + spread
            rows.append([f"`{workload}`", str(users), f"{delay:g}", *cells, part])
    head = [
        "Pages per second (latency in ms)",
        "Users",
        "Round trip (ms)",
        *results.systems,
        f"Ratio to {reference(results)}",
    ]
    return markdown(head, rows) if rows else ""


def shards(results: Results) -> str:
    """Return the table that compares shards with a single database."""
    system = next((name for name in results.systems if name.endswith(" shards")), "")
    rows = []
    for workload, users in results.workloads if system and OURS in results.systems else []:
        for delay in results.round_trips_ms if users > 1 else []:
            one, many = (results.select(name, workload, users, delay) for name in (OURS, system))
            cells = [f"{figure(rate(r))} ({median(x.busy for x in r):.0%})" for r in (one, many)]
            rows.append(
                [f"`{workload}`", str(users), f"{delay:g}", *cells, ratio(rate(many), rate(one))]
            )
    head = ["pages a second (processors busy)", "users", "round trip, ms", "one database", system]
    return markdown([*head, "times"], rows) if rows else ""


def conditions(results: Results) -> str:
    """Describe the conditions of the run, and how many requests failed."""
    pings = ", ".join(
        f"{median(ms for wanted, ms in results.pings_ms if wanted == delay):.2f}"
        for delay in results.round_trips_ms
    )
    errors = {
        system: sum(run.errors for run in results.runs if run.system == system)
        for system in results.systems
    }
    failed = ", ".join(f"{count} on {system}" for system, count in errors.items() if count)
    return (
        f"These figures come from `{results.command}`, with {results.versions}. "
        f"The measured round-trip times were {pings} ms. "
        + (f"The load average before the run was {results.load:.1f}. " if results.load > 1 else "")
        + (f"**Pages failed: {failed}.**" if failed else "No page failed.")
    )


def tables(results: Results) -> dict[str, str]:
    """Return the sections of the report, keyed by their placeholder names in the manual."""
    parts = {
        "other-machine": one_user(results, OTHERS),
        "first-machine": one_user(results, FIRST),
        "many-users": many_users(results),
        "shards": shards(results),
        "conditions": conditions(results),
    }
    return {name: text for name, text in parts.items() if text}
