"""The alerting rules and the dashboard that raftdjango ships, and the manual's page about them."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from raftdjango.conf import get_settings
from raftdjango.node.link.http.tls import EXPIRY_WARNING_PERIOD
from raftdjango.node.status.activity.meter import LOCK_EVENT_NAMES
from raftdjango.ops.api.metrics import CERTIFICATE, METRICS, QUEUES, SITE
from raftdjango.ops.health.backup_age import BACKUP_AGE_MAX_S
from tests.support.harness import ROOT
from tests.support.harness.prometheus import MONITORING, alerts, dashboard_queries, promtool

CASES = Path(__file__).with_name("alert_cases.yml")
MANUAL = ROOT / "docs/ref/monitoring.md"


@pytest.mark.needs("promtool")
def test_the_rules_fire_when_they_should() -> None:
    assert promtool("test", "rules", CASES) == ""


def test_every_alert_has_a_case_and_a_line_in_the_manual() -> None:
    names = sorted(rule["alert"] for rule in alerts())
    assert sorted(set(re.findall(r'alertname="(\w+)"', CASES.read_text()))) == names
    assert sorted(re.findall(r"^\| `(Raftdjango\w+)`", MANUAL.read_text(), re.MULTILINE)) == names


@pytest.mark.needs("promtool")
def test_the_dashboards_queries_are_valid(tmp_path: Path) -> None:
    rules = [{"record": f"q{n}", "expr": query} for n, query in enumerate(dashboard_queries())]
    file = tmp_path / "rules.yml"
    file.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    assert promtool("check", "rules", file) == ""


def test_the_thresholds_are_those_of_the_status_and_the_emails() -> None:
    rules = {rule["alert"]: rule for rule in alerts()}
    assert f"> {BACKUP_AGE_MAX_S / 3600:g} * 3600" in rules["RaftdjangoBackupOld"]["expr"]
    assert f'"value": {BACKUP_AGE_MAX_S},' in (MONITORING / "dashboard.json").read_text()
    days = EXPIRY_WARNING_PERIOD.days
    assert f"< {days} * 86400" in rules["RaftdjangoCertificateExpires"]["expr"]
    assert rules["RaftdjangoSiteProblem"]["for"] == f"{get_settings().alert_after_s / 60:g}m"


def test_the_manual_names_every_metric_and_no_other() -> None:
    text = MANUAL.read_text()
    named = set(re.findall(r"`raftdjango_(\w+)", text))
    assert named == {metric.name for metric in (*METRICS, *QUEUES, *SITE, CERTIFICATE)}
    causes = {event.partition("_")[2] for event in LOCK_EVENT_NAMES.values() if event != "gave_up"}
    assert [cause for cause in causes if f"`{cause}`" not in text] == []
