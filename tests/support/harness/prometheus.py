"""Runs Prometheus' `promtool`, and reads the files that raftdjango ships for monitoring."""

from __future__ import annotations

import json
import re
import subprocess
from typing import Any

import yaml

from tests.support.harness.forked import ROOT
from tests.support.needs import find

MONITORING = ROOT / "raftdjango/monitoring"


def promtool(*arguments: object, stdin: str = "") -> str:
    """Return promtool's errors, or "" on success. Skip the test if it is not installed."""
    program = find("promtool")
    done = subprocess.run(
        [program, *map(str, arguments)], input=stdin, capture_output=True, text=True, check=False
    )
    return done.stdout + done.stderr + "failed" if done.returncode else ""


def alerts() -> list[dict[str, Any]]:
    groups = yaml.safe_load((MONITORING / "alerts.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def dashboard_queries() -> list[str]:
    """Return the queries of all panels, with values in place of Grafana's variables."""
    panels = json.loads((MONITORING / "dashboard.json").read_text())["panels"]
    values = {"job": "raftdjango", "group": "default", "__rate_interval": "1m"}
    return [
        re.sub(r"\$(\w+)", lambda found: values[found[1]], target["expr"])
        for panel in panels
        for target in panel["targets"]
    ]


def samples(page: str) -> dict[str, float]:
    """Return the values on a page of metrics, by series."""
    lines = [line.rpartition(" ") for line in page.splitlines() if not line.startswith("#")]
    return {series: float(value) for series, _, value in lines}
