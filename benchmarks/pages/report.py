"""Format the results as Markdown."""

from __future__ import annotations

from pathlib import Path
from statistics import median

from benchmarks.common.tables import figure, markdown, ratio
from benchmarks.pages.results import FIRST, OTHERS, Results, Run, mean_calls, rate, time_ms

ROOT = Path(__file__).resolve().parents[2]
RESULTS = ROOT / "artifacts/pages.json"
WAITING_RESULTS = ROOT / "artifacts/waiting.json"
OURS = "raftdjango"
COMPARED_PREFIX = "at "
"""The start of the name of a system that runs another release or checkout."""


def reference(results: Results) -> str:
    """Return the baseline for ratios: PostgreSQL if measured, or else the last other system."""
    others = [system for system in results.systems if system != OURS]
    return "postgresql" if "postgresql" in others or not others else others[-1]


def one_user(results: Results, machines: tuple[str, ...]) -> str:
    """Return the table of single-user page latencies on these machines."""
    rows = []
    for page, users in results.workloads:
        for delay in results.round_trips_ms if users == 1 else []:
            times = {
                system: time_ms(results.select(system, page, users, delay), machines)
                for system in results.systems
            }
            relative = ratio(times.get(OURS), times.get(reference(results)))
            rows.append([f"`{page}`", f"{delay:g}", *map(figure, times.values()), relative])
    location = "the leader's machine" if machines == FIRST else "another machine"
    head = [f"Latency on {location} (ms)", "Round trip (ms)", *results.systems]
    head.append(f"Ratio to {reference(results)}")
    return markdown(head, rows) if rows else ""


def differences(results: Results) -> str:
    """Return the table of how much longer a single user waits than with another release."""
    other = reference(results)
    if not other.startswith(COMPARED_PREFIX) or OURS not in results.systems:
        return ""
    rows = []
    for page, users in results.workloads:
        for delay in results.round_trips_ms if users == 1 else []:
            ours = results.select(OURS, page, users, delay)
            theirs = results.select(other, page, users, delay)
            cells = [_difference(ours, theirs, machines) for machines in (FIRST, OTHERS)]
            calls = f"{figure(mean_calls(ours))} ({figure(mean_calls(theirs))})"
            rows.append([f"`{page}`", f"{delay:g}", *cells, calls])
    head = [
        f"Latency in ms (more than {other})",
        "Round trip (ms)",
        "On the leader's machine",
        "On another machine",
        f"Calls to the raftnode ({other})",
    ]
    return markdown(head, rows) if rows else ""


def _difference(ours: list[Run], theirs: list[Run], machines: tuple[str, ...]) -> str:
    our_ms = time_ms(ours, machines)
    their_ms = time_ms(theirs, machines)
    if our_ms is None or their_ms is None:
        return ""
    return f"{figure(our_ms)} ({our_ms - their_ms:+.1f})"


def many_users(results: Results) -> str:
    """Return the throughput table, which also shows page latency on the other machines."""
    rows = []
    for workload, users in results.workloads:
        for delay in results.round_trips_ms if users > 1 else []:
            runs = {name: results.select(name, workload, users, delay) for name in results.systems}
            cells = [f"{figure(rate(r))} ({figure(time_ms(r, OTHERS))})" for r in runs.values()]
            ours = runs.get(OURS, [])
            theirs = runs.get(reference(results), [])
            ratios = [
                mine.pages_per_s / other.pages_per_s
                for mine, other in zip(ours, theirs, strict=False)
                if other.pages_per_s
            ]
            spread = f" ({min(ratios):.2f} to {max(ratios):.2f})" if ratios else ""
            relative = ratio(rate(ours), rate(theirs)) + spread
            rows.append([f"`{workload}`", str(users), f"{delay:g}", *cells, relative])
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
            unsharded = results.select(OURS, workload, users, delay)
            sharded = results.select(system, workload, users, delay)
            cells = [
                f"{figure(rate(runs))} ({median(run.busy for run in runs):.0%})"
                for runs in (unsharded, sharded)
            ]
            relative = ratio(rate(sharded), rate(unsharded))
            rows.append([f"`{workload}`", str(users), f"{delay:g}", *cells, relative])
    head = [
        "Pages per second (CPU utilization)",
        "Users",
        "Round trip (ms)",
        "One database",
        system,
    ]
    return markdown([*head, "Ratio"], rows) if rows else ""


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
    sentences = [
        f"These figures come from `{results.command}`, with {results.versions}.",
        f"The measured round trip was {pings} ms.",
    ]
    if results.load > 1:
        sentences.append(f"The load average before the run was {results.load:.1f}.")
    if results.background is not None:
        sentences.append(f"Without requests, the CPU utilization was {results.background:.0%}.")
    sentences.append(f"**Pages failed: {failed}.**" if failed else "No page failed.")
    return " ".join(sentences)


def tables(results: Results) -> dict[str, str]:
    """Return the sections of the report, keyed by their placeholder names in the manual."""
    parts = {
        "other-machine": one_user(results, OTHERS),
        "first-machine": one_user(results, FIRST),
        "differences": differences(results),
        "many-users": many_users(results),
        "shards": shards(results),
        "conditions": conditions(results),
    }
    return {name: text for name, text in parts.items() if text}
