"""Run Django's own tests: `python -m tests.system.django_suite [labels and options of runtests.py]`.

Without labels it runs the labels whose tests write. `quick` and `rest` are the two parts of
those, and `all` runs Django's whole suite in one database. The tests are only in Django's source
distribution, which pip fetches into a cache outside the repository.

By default every write goes through the applier, and its result is compared with SQLite's own. With
`--unverified` a `TestCase` keeps its rows as SQLite writes them, as in a project's tests. With
`--live` the tests run on a cluster of three nodes.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from dataclasses import dataclass
from pathlib import Path

import django

from tests.support.harness import ROOT
from tests.support.sources import sources

LABELS = [
    "async",
    "backends",
    "basic",
    "bulk_create",
    "cache",
    "composite_pk",
    "constraints",
    "contenttypes_tests",
    "custom_pk",
    "delete",
    "delete_regress",
    "expressions",
    "fixtures",
    "fixtures_model_package",
    "fixtures_regress",
    "force_insert_update",
    "generic_relations",
    "get_or_create",
    "m2m_intermediary",
    "m2m_multiple",
    "m2m_recursive",
    "m2m_regress",
    "m2m_signals",
    "m2m_through",
    "m2m_through_regress",
    "m2o_recursive",
    "many_to_many",
    "many_to_one",
    "migrations",
    "model_inheritance",
    "prefetch_related",
    "raw_query",
    "schema",
    "select_for_update",
    "serializers",
    "servers",
    "sessions_tests",
    "test_utils",
    "transaction_hooks",
    "transactions",
    "update",
    "update_only_fields",
]

QUICK = ["basic", "bulk_create", "delete_regress", "transaction_hooks", "update"]
"""The labels that `make test` runs."""
GROUPS = {"quick": QUICK, "rest": [label for label in LABELS if label not in QUICK]}
LONGEST = ["cache", "migrations", "serializers", "servers", "schema", "delete"]
FLUSHING = ["backends", "fixtures", "test_utils", "transaction_hooks", "transactions"]
"""Labels that often flush the database, which is much slower with the tables of other labels."""
BATCH_SIZE = 6
"""The other labels share processes, because most take less time than starting one."""
PROCESSES = {"cache": 6}
"""The number of processes for labels whose tests mostly wait, for example for a cache timeout."""


def fetch() -> Path:
    """Return the directory of the tests for the installed version of Django."""
    return sources("Django", f"=={django.get_version()}") / "tests"


@dataclass(frozen=True)
class Run:
    """The result of running some labels in one process."""

    labels: list[str]
    code: int
    output: str
    seconds: float

    @property
    def tests(self) -> int:
        """The number of tests that ran."""
        return sum(map(int, re.findall(r"^Ran (\d+) tests?", self.output, re.MULTILINE)))

    @property
    def skipped(self) -> int:
        """The number of tests that Django or `skips.py` skipped."""
        return sum(
            map(int, re.findall(r"^(?:OK|FAILED) .*skipped=(\d+)", self.output, re.MULTILINE))
        )


def command(labels: list[str], options: list[str]) -> list[str]:
    """Return the command line for `runtests.py`."""
    own = [sys.executable, "runtests.py", "--settings=tests.system.django_suite.settings"]
    return [*own, *options, *labels]


def environment() -> dict[str, str]:
    """Return an environment in which Django's tests can import this repository."""
    path = os.pathsep.join([str(ROOT), os.environ.get("PYTHONPATH", "")])
    return {**os.environ, "PYTHONPATH": path}


def batches(labels: list[str]) -> list[list[str]]:
    """Divide the labels among processes, slowest first."""
    alone = [label for label in LONGEST + FLUSHING if label in labels]
    short = [label for label in labels if label not in alone]
    starts = range(0, len(short), BATCH_SIZE)
    return [[label] for label in alone] + [short[start : start + BATCH_SIZE] for start in starts]


def run_batch(directory: Path, labels: list[str], options: list[str]) -> Run:
    options = [f"--parallel={PROCESSES.get(labels[0], 1)}", *options]
    began = time.monotonic()
    done = subprocess.run(
        command(labels, options),
        cwd=directory,
        env=environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    return Run(labels, done.returncode, done.stdout, time.monotonic() - began)


def run_labels(directory: Path, labels: list[str], options: list[str]) -> int:
    """Run the labels in parallel, and return the exit code."""
    # Use one more thread than there are processors, because some tests mostly wait.
    with ThreadPoolExecutor((os.cpu_count() or 1) + 1) as pool:
        runs = []
        for future in as_completed(
            pool.submit(run_batch, directory, batch, options) for batch in batches(labels)
        ):
            run = future.result()
            runs.append(run)
            status = "failed" if run.code else "passed"
            line = f"{' '.join(run.labels):24} {status}: {run.tests} tests, {run.skipped} skipped"
            print(f"{line}, {run.seconds:.1f} s", flush=True)
            if run.code:
                print(run.output, flush=True)
    failed = [" ".join(run.labels) for run in runs if run.code or not run.tests]
    tests = sum(run.tests for run in runs)
    skipped = sum(run.skipped for run in runs)
    print(f"Django's own suite: {len(labels)} labels, {tests} tests, {skipped} skipped.")
    print(f"Failed: {', '.join(failed)}." if failed else "All passed.")
    return 1 if failed else 0


def main(arguments: list[str]) -> int:
    """Run the suite, and return the exit code."""
    labels = [argument for argument in arguments if not argument.startswith("-")]
    options = [argument for argument in arguments if argument.startswith("-")]
    if "--unverified" in options:
        options.remove("--unverified")
        os.environ["UNVERIFIED"] = "1"
    if "--live" in options:
        from tests.system.django_suite.live.labels import asked, suite
        from tests.system.django_suite.live.run import run

        options.remove("--live")
        return run("Django's own suite", suite(fetch(), options), asked(labels))
    if labels != ["all"]:
        chosen = [member for label in labels for member in GROUPS.get(label, [label])]
        return run_labels(fetch(), chosen or LABELS, options)
    if not any(option.startswith("--parallel") for option in options):
        options.append(f"--parallel={os.cpu_count() or 1}")
    return subprocess.run(
        command([], options), cwd=fetch(), env=environment(), check=False
    ).returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
