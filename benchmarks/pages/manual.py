"""Copy the results of the `pages` and `waiting` benchmarks into the manual and the README."""

from __future__ import annotations

import argparse
import re

from benchmarks.common.tables import figure, markdown
from benchmarks.pages import waiting
from benchmarks.pages.report import (
    OURS,
    RESULTS,
    ROOT,
    WAITING_RESULTS,
    conditions,
    many_users,
    tables,
)
from benchmarks.pages.results import FIRST, OTHERS, Results, Run, rate, time_ms

PAGES = ("README.md", "docs/ref/benchmarks.md")
SYSTEMS = {
    OURS: "raftdjango",
    "postgresql": "PostgreSQL",
    "postgresql-local": "PostgreSQL, reading from local standbys",
}
DISTANT_RESULTS = ROOT / "artifacts/distant.json"
HEADLINE_ROUND_TRIP_MS = 1
HEADLINE_PAGES = {"list": "a page with 11 queries", "checkout": "a checkout"}
HEADLINE_MACHINES = {FIRST: "the leader's machine", OTHERS: "another machine"}
HEADLINE_WORKLOAD = ("mix", 6)
WORKLOAD_DESCRIPTIONS = {
    "checkouts": "checkouts of different products",
    "hot": "checkouts of the same product",
    "creates": "one `create()` per page",
    "mix": "90% reads and 10% checkouts",
}


def headline_runs(results: Results, workload: str, users: int) -> list[list[Run]]:
    """Return each system's runs of a workload, at the round-trip time that the README shows."""
    return [results.select(system, workload, users, HEADLINE_ROUND_TRIP_MS) for system in SYSTEMS]


def latency_row(results: Results, page: str, machines: tuple[str, ...]) -> list[str]:
    label = f"Latency of {HEADLINE_PAGES[page]}, on {HEADLINE_MACHINES[machines]}"
    times = [time_ms(runs, machines) for runs in headline_runs(results, page, 1)]
    return [label, *(f"{figure(time)} ms" for time in times)]


def throughput_row(results: Results, workload: str, users: int) -> list[str]:
    label = f"Throughput with {WORKLOAD_DESCRIPTIONS[workload]}, {users} users"
    rates = [rate(runs) for runs in headline_runs(results, workload, users)]
    return [label, *(f"{figure(value)} pages/s" for value in rates)]


def worst_workload(results: Results) -> tuple[str, int]:
    """Return the further workload in which raftdjango is slowest relative to PostgreSQL."""

    def relative_throughput(workload: tuple[str, int]) -> float:
        ours, *theirs = (rate(runs) or 0 for runs in headline_runs(results, *workload))
        return ours / max(theirs)

    concurrent = [(name, users) for name, users in results.workloads if users > 1]
    others = [workload for workload in concurrent if workload != HEADLINE_WORKLOAD]
    return min(others or concurrent, key=relative_throughput)


def headline(results: Results) -> str:
    """Return the README's table, which ends with the run's worst workload for raftdjango."""
    rows = [
        latency_row(results, page, machines)
        for page in HEADLINE_PAGES
        for machines in HEADLINE_MACHINES
    ]
    rows.append(throughput_row(results, *HEADLINE_WORKLOAD))
    rows.append(throughput_row(results, *worst_workload(results)))
    return markdown(["Measurement", *SYSTEMS.values()], rows)


def fill_in(text: str, parts: dict[str, str]) -> str:
    """Replace the text between `<!-- pages: NAME -->` and `<!-- end -->` with `parts[NAME]`."""
    return re.sub(
        r"(<!-- pages: ([\w-]+) -->\n).*?(<!-- end -->)",
        lambda found: f"{found[1]}\n{parts[found[2]]}\n\n{found[3]}",
        text,
        flags=re.DOTALL,
    )


def files(results: Results, distant: Results, payments: Results) -> dict[str, str]:
    """Return the new text of each file, by its path in the repository."""
    parts = tables(results) | {
        "headline": headline(results),
        "distant": f"{many_users(distant)}\n\n{conditions(distant)}",
        "waiting": f"{waiting.table(payments)}\n\n{conditions(payments)}",
    }
    return {page: fill_in((ROOT / page).read_text(), parts) for page in PAGES}


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.pages.manual", description=__doc__)
    parser.parse_args()
    advice = 'Run the commands under "Update the tables" in docs/ref/benchmarks.md.'
    try:
        results, distant, payments = map(Results.read, (RESULTS, DISTANT_RESULTS, WAITING_RESULTS))
    except FileNotFoundError as error:
        parser.error(f"{error.filename} does not exist. {advice}")
    if not (
        set(SYSTEMS) <= set(results.systems)
        and HEADLINE_ROUND_TRIP_MS in results.round_trips_ms
        and {("list", 1), ("checkout", 1), ("mix", 6)} <= set(results.workloads)
    ):
        parser.error(f"The results are incomplete. {advice}")
    for path, text in files(results, distant, payments).items():
        (ROOT / path).write_text(text)
        print(f"wrote {path}")


if __name__ == "__main__":
    main()
