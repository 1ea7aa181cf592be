"""Reads every report of a site's health on n1, and the emails of a machine's alert service."""

import json
import re
from types import SimpleNamespace

import requests

from raftdjango.cli.commands.status import ask
from tests.support.waiting import TIMEOUT_S, wait_until, wait_while

TOKEN = "the-token-with-which-prometheus-logs-in"
DEPLOY = {
    "NAME": "health-test",
    "DOMAINS": ["shop.test"],
    "JOBS": {"bill": {"schedule": "0 4 * * *", "command": "manage.py check"}},
}


class Site:
    def __init__(self, cluster, machine="n2"):
        self.cluster = cluster
        self.reader = cluster.worker("n1")
        self.machine = cluster.worker(machine)
        self.machine.call("start_services")

    def await_email(self, text):
        wait_until(
            lambda: text in "".join(self.machine.call("emails_after_five_minutes")),
            f"an email with {text!r}",
        )

    def get(self, path):
        url = f"{self.cluster.urls['n1']}/raft/v1/{path}"
        return requests.get(url, headers={"Authorization": f"Bearer {TOKEN}"}, timeout=TIMEOUT_S)

    def read_reports(self, code, text):
        """Yield each report's name, the state that it shows, and whether it lists the problem."""
        metrics = self.get("metrics").text
        state = "".join(re.findall(r'raftdjango_site_health\{state="(.*)"\} 1', metrics))
        # The raftnodes report a database's problems, and the alert service those of the site.
        sample = rf'raftdjango_(site_)?problems{{[^}}]*code="{code}"'
        yield "metrics", state, bool(re.search(sample, metrics))

        printed = json.loads(self.reader.call("raftctl", "status", "--json"))
        for name, status in {"JSON": printed, "URL": self.get("default/status").json()}.items():
            codes = [problem["code"] for problem in status["site"]["problems"]]
            yield name, status["site"]["state"], code in codes

        answer = ask(
            SimpleNamespace(
                node="n1", call=lambda _, words, variables: self.reader.call("manage", words)
            )
        )
        yield "remote status", answer.summary["state"], text in str(answer.summary["problems"])

        output = self.reader.call("raftctl", "status")
        assert output.count(text) <= 1
        yield "status", output.partition(":")[0].lower(), text in output

        # The rest of the page has the audit trail, which lists past problems too.
        summary = self.reader.call("admin_page").partition('class="raft-site"')[0]
        yield "admin", re.search(r"raft-health raft-([\w-]+)", summary)[1], text in summary

    def await_reports(self, code, text, *, is_present):
        expected = ("degraded" if is_present else "healthy", is_present)

        def disagreement():
            reports = self.read_reports(code, text)
            return next((str(report) for report in reports if report[1:] != expected), "")

        wait_while(disagreement, f"every report to show {expected}", pause_s_min=0.2)
