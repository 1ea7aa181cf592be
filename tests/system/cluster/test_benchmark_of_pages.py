"""The `pages` benchmark runs, detects incorrect data, and generates the manual's tables."""

from __future__ import annotations

import asyncio
import itertools
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import pytest

from benchmarks.pages import manual, measuring, report
from benchmarks.pages.results import Results, Run
from benchmarks.pages.sites import MACHINES, PlainSQLite, Setup
from benchmarks.pages.users import PAGES
from tests.support.harness import ROOT
from tests.support.needs import CURRENT_CADDY


@pytest.mark.slow
@pytest.mark.needs("caddy", CURRENT_CADDY)
def test_short_benchmark_run_has_no_failed_pages(tmp_path: Path) -> None:
    options = (
        "--systems postgresql-local raftdjango --workloads admin api-cache mix:3 "
        "--delays 1 --workers 1 --rounds 1 --seconds 0.2 --settings COMMIT_TIMEOUT_S=60"
    )
    command = ["-m", "benchmarks", "pages", *options.split(), f"--output={tmp_path}/results"]
    printed = subprocess.check_output([sys.executable, *command], cwd=ROOT, text=True)
    assert "No page failed." in printed
    runs = Results.read(tmp_path / "results").runs
    assert sum(run.system == "raftdjango" for run in runs) == 2 + 2 + 1
    assert all(run.pages_per_s > 0 for run in runs)
    assert all(
        any(run.calls) for run in runs if run.system == "raftdjango" and run.workload == "admin"
    )


@pytest.mark.slow
@pytest.mark.needs("caddy", CURRENT_CADDY)
def test_short_run_of_outages_has_no_read_without_a_proof() -> None:
    command = [sys.executable, "-m", "benchmarks", "outages", "--seconds=0.2"]
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert printed.count("| 0 of ") == 3


@pytest.mark.slow
@pytest.mark.needs("caddy", CURRENT_CADDY)
def test_short_run_of_waiting_transactions_has_no_errors(tmp_path: Path) -> None:
    options = (
        "--no-postgresql --workloads pay login short --variants default yield_lock deferred "
        "--users 2 --workers 1 --rounds 1 --seconds 0.2 --settings COMMIT_TIMEOUT_S=60"
    )
    command = [sys.executable, "-m", "benchmarks", "waiting", *options.split()]
    command.append(f"--output={tmp_path}/results")
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    rows = [line for line in printed.splitlines() if line.startswith("| `")]
    assert {row.split("`")[1] for row in rows} == {"pay", "login", "short"}
    assert all(row.endswith("| 0 |") for row in rows)


@pytest.mark.slow
@pytest.mark.needs("caddy")
def test_short_run_of_tasks_reports_each_measurement() -> None:
    options = "--concurrency 1 --rounds 1 --seconds 0.2"
    command = [sys.executable, "-m", "benchmarks", "background", *options.split()]
    printed = subprocess.check_output(command, cwd=ROOT, text=True)
    assert printed.count("| 1 | raftdjango |") == 2


@pytest.mark.slow
@pytest.mark.needs("initdb")
def test_short_run_of_a_script_reports_both_machines() -> None:
    command = [sys.executable, "-m", "benchmarks", "script", "--rounds=1", "--seconds=0.2"]
    assert subprocess.check_output(command, cwd=ROOT, text=True).count("| 1 |") == 2


@pytest.fixture
def plain_site() -> Iterator[PlainSQLite]:
    with TemporaryDirectory() as directory:  # The path of a socket must be short.
        site = PlainSQLite("sqlite", Setup(Path(directory), mock.Mock(), 1))
        with closing(site):
            site.start()
            site.serve("wsgi")
            yield site


@pytest.mark.needs("caddy", CURRENT_CADDY)
def test_failed_pages_and_a_lost_write_are_detected(
    plain_site: PlainSQLite, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measuring, "CATCH_UP_MAX_S", 0)
    customers = measuring.Customers(plain_site, 3)
    asyncio.run(customers.warm_up([PAGES["checkout"]]))
    asyncio.run(customers.check_data())
    path = plain_site.settings("n1")["DATABASES"]["default"]["NAME"]
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("UPDATE django_session SET expire_date = '2000-01-01'")
        run = asyncio.run(customers.run_single_user("checkout", "n1", 0))
        assert (run.errors, run.pages_per_s) == (1, 0)
        database.execute("UPDATE shop_product SET stock = stock + 3 WHERE id = 1")
    with pytest.raises(measuring.WrongData, match="`stock` is"):
        asyncio.run(customers.check_data())


def test_the_manual_gets_every_table() -> None:
    results = Results("the command", "the versions", 0, pings_ms=[(1, 1), (20, 20)])
    workloads = [("list", 1), ("checkout", 1), ("mix", 6)]
    for system, (name, users), delay in itertools.product(manual.SYSTEMS, workloads, (1, 20)):
        rate = 7 if (system, users, delay) == ("raftdjango", 6, 20) else 100
        times = {machine: [5.0] for machine in MACHINES}
        results.runs.append(Run(system, name, users, rate, times, 0, delay))
    distant = Results("distant", "the versions", 0, pings_ms=[(80, 80)])
    distant.runs.append(Run("raftdjango", "checkouts", 24, 9, times, 0, 80))
    payments = Results("waiting", "the versions", 0, pings_ms=[(1, 1)])
    for n, system in enumerate(["raftdjango", "raftdjango, `yield_lock`", "postgresql"], 1):
        payments.runs.append(Run(system, "pay", 12, n, {}, 0, 1, bystander_ms=[10 * n]))
    files = manual.files(results, distant, payments)
    assert "`yield_lock` | 2.0 | 0.67 | 20.0 |" in files["docs/ref/benchmarks.md"]
    assert "| `checkouts` | 24 | 80 | 9.0 (5.0) |" in files["docs/ref/benchmarks.md"]
    assert manual.headline(results) in files["README.md"]
    assert files["docs/ref/benchmarks.md"].count("| `list` | 20 | 5.0 | 5.0 | 5.0 | 1.00 |") == 2
    assert "| `mix` | 6 | 20 | 7.0 (5.0) | 100 (5.0) |" in files["docs/ref/benchmarks.md"]
    assert "`the command`" in files["docs/ref/benchmarks.md"]


def test_a_comparison_shows_the_differences_and_the_calls() -> None:
    results = Results("the command", "the versions", 0, pings_ms=[(1, 1)])
    results.runs = [
        Run("raftdjango", "api", 1, 0, {"n1": [4.0], "n3": [7.5]}, 0, 1, calls=[1, 2]),
        Run("at 0.7", "api", 1, 0, {"n1": [4.5], "n3": [5.0]}, 0, 1, calls=[0, 0]),
    ]
    table = report.tables(results)["differences"]
    assert table.endswith("| `api` | 1 | 4.0 (-0.5) | 7.5 (+2.5) | 1.5 (0.0) |")


def test_the_headline_shows_both_kinds_of_machine_and_the_worst_throughput_at_1_ms() -> None:
    results = Results("the command", "the versions", 0, pings_ms=[(1, 1), (20, 20)])
    workloads = [("list", 1), ("checkout", 1), ("mix", 6), ("checkouts", 6), ("hot", 6)]
    slow_rates = {("raftdjango", "checkouts", 1): 70, ("raftdjango", "hot", 20): 7}
    for system, (name, users), delay in itertools.product(manual.SYSTEMS, workloads, (1, 20)):
        rate = slow_rates.get((system, name, delay), 100)
        times = {"n1": [2.0 * delay], "n2": [5.0 * delay], "n3": [5.0 * delay]}
        results.runs.append(Run(system, name, users, rate, times, 0, delay))

    table = manual.headline(results)

    assert table.count("on the leader's machine | 2.0 ms | 2.0 ms | 2.0 ms |") == 2
    assert table.count("on another machine | 5.0 ms | 5.0 ms | 5.0 ms |") == 2
    assert "10% checkouts, 6 users | 100 pages/s |" in table
    last_row = table.splitlines()[-1]
    assert "different products, 6 users |" in last_row
    assert last_row.endswith("| 70.0 pages/s | 100 pages/s | 100 pages/s |")
