"""`python -m benchmarks.testing` times a project's tests on raftdjango and on stock SQLite.

Each round runs the same tests on both backends back to back, and the table shows the medians. The
benchmark counts CPU time, since test databases are in memory and wall time would include other
programs.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
import tempfile
from pathlib import Path
from statistics import median

from benchmarks.systems import RaftDjango, StockSQLite, System
from tests.support.harness import ROOT

CASES = {
    "WritesRolledBack": "`TestCase`, 9 writes",
    "UpdateRolledBack": "`TestCase`, `update()` of 500 rows",
    "WritesCommitted": "`TransactionTestCase`, 9 writes",
    "UpdateCommitted": "`TransactionTestCase`, `bulk_create()` and `update()` of 500 rows",
}
START = "start of the command, making the test database"


def run(system: System, case: str) -> tuple[float, float]:
    """Return the CPU milliseconds per test, and for the command's startup before the first test."""
    done = subprocess.run(
        [sys.executable, "-m", "django", "test", "--failfast", f"benchmarks.project.tests.{case}"],
        # Tests need no nodes. Cache bytecode, as an installed package would.
        env=System.environment(system, "n1") | {"PYTHONDONTWRITEBYTECODE": ""},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    used = re.search(r"CPU seconds: (\S+) (\S+)", done.stdout)
    ran = re.search(r"Ran (\d+) tests in .*\n\nOK", done.stderr)
    if used is None or ran is None:
        raise RuntimeError(done.stderr)
    return float(used[2]) / int(ran[1]) * 1000, float(used[1]) * 1000


def row(name: str, rounds: list[tuple[float, float]]) -> str:
    """Return a Markdown row. The ratio is taken within each round to cancel background load."""
    stock, own = (median(column) for column in zip(*rounds, strict=True))
    ratio = median(own / stock for stock, own in rounds)
    return f"| {name} | {stock:.1f} | {own:.1f} | {ratio:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.testing", description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    starts = []
    print("| CPU ms per test | sqlite | raftdjango | x sqlite |\n|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory(prefix="raftdjango-bench-") as directory:
        stock = StockSQLite(Path(directory))
        own = RaftDjango(Path(directory))
        for case, name in CASES.items():
            tests = []
            for _ in range(options.rounds):
                stock_ms, stock_start = run(stock, case)
                own_ms, own_start = run(own, case)
                tests.append((stock_ms, own_ms))
                starts.append((stock_start, own_start))
            print(row(name, tests), flush=True)
    print(row(START, starts))


if __name__ == "__main__":
    main()
