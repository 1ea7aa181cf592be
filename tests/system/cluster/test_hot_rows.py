"""A short run of `python -m tests.system.cluster.hot_rows`."""

from __future__ import annotations

from pathlib import Path

from tests.support.harness import STEADY
from tests.system.cluster.hot_rows import run


def test_hot_rows_cause_no_errors_and_lose_no_increments(tmp_path: Path) -> None:
    report = run(tmp_path, seconds=8, clients=18, seed=7, **STEADY)
    assert not report.failures, f"{dict(report.failures)}\n{report}"
    assert not report.uncertain, f"{dict(report.uncertain)}\n{report}"
    assert not report.miscounted, f"{report.miscounted}\n{report}"
