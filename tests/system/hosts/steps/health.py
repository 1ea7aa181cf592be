"""The status, its JSON, the admin, the metrics and the emails agree about faults of real units."""

from __future__ import annotations

import html
import json
import re

import requests

from tests.system.hosts import faults
from tests.system.hosts.clients import TIMEOUT_S, URL, new_session
from tests.system.hosts.deployment import authority_file, environment
from tests.system.hosts.host import Host
from tests.system.hosts.quiet_shop import FAILING_JOB_HOOK, QuietShop
from tests.system.hosts.waiting import wait_until

DETECTION_TIMEOUT_S = 360
"""The job runs every two minutes, and a fault must persist before it is reported."""
TEXT_BY_CODE = {
    "web_server": "--service web",
    "stopped_unit": "mysite-celery.service",
    "untaken_tasks": "No worker takes the tasks",
    "dead_letters": "has dead-lettered 1 task",
    "failed_job": "exited with status 1",
}
SEND_OVERDUE_TASK = """
from datetime import UTC, datetime, timedelta
task_id = tasks.heartbeat.delay("overdue").id
QueuedTask.objects.filter(task_id=task_id).update(due_at=datetime.now(UTC) - timedelta(hours=1))
"""
DELETE_DEAD_LETTERS = "QueuedTask.objects.filter(state=QueuedTask.State.ASIDE).delete()"
LOG_IN = """
from django.test import Client
user, _ = User.objects.get_or_create(email="alice@mysite.test", is_staff=True, is_superuser=True)
client = Client()
client.force_login(user)
print(client.cookies.output(attrs=[], header=""))
"""


def codes_in_metrics(host: Host) -> set[str]:
    token = environment(host)["MONITORING_TOKEN"]
    response = requests.get(
        f"https://{host.address}:7001/raft/v1/metrics",
        headers={"Authorization": f"Bearer {token}"},
        verify=authority_file(host),
        timeout=TIMEOUT_S,
    )
    response.raise_for_status()
    return set(re.findall(r'raftdjango_site_problems\{.*code="(\w+)"', response.text))


def admin_page(site: QuietShop, host: Host) -> str:
    url = f"{URL}/{site.variables['DJANGO_ADMIN_URL']}raftdjango/cluster/"
    with new_session(host.address) as session:
        response = session.get(url, headers={"Cookie": site.python(LOG_IN)}, timeout=TIMEOUT_S)
    return html.unescape(response.text)


def codes_in(text: str) -> set[str]:
    unwrapped = " ".join(text.split())
    return {code for code, expected in TEXT_BY_CODE.items() if expected in unwrapped}


def test_faults_appear_in_every_report_until_they_are_repaired(site: QuietShop) -> None:
    observer, _, broken = site.hosts
    codes = set(TEXT_BY_CODE)
    # An earlier restore may have held a periodic task, which counts as a dead letter.
    site.python(DELETE_DEAD_LETTERS)
    wait_until(lambda: not codes_in_metrics(observer), "a healthy site", DETECTION_TIMEOUT_S)
    earlier_count = len(site.lab.mail_server.alerts())

    def emails() -> str:
        alerts = site.lab.mail_server.alerts()[earlier_count:]
        return "\n".join(alert.get_body(["plain"]).get_content() for alert in alerts)

    with faults.failing(FAILING_JOB_HOOK):
        site.python("tasks.heartbeat.app.send_task('unknown')")
        wait_until(lambda: "dead_letters" in codes_in_metrics(observer), "the dead letter")
        broken.run("systemctl stop mysite-web.socket mysite-web.service")
        for host in site.hosts:
            host.run("systemctl stop mysite-celery")
        site.python(SEND_OVERDUE_TASK)

        wait_until(lambda: codes_in(emails()) == codes, "the emails", DETECTION_TIMEOUT_S)
        wait_until(lambda: codes_in_metrics(observer) == codes, "the metrics")
        assert codes_in(site.type(None, "raftdjango status", status=1)) == codes
        status = json.loads(site.checkout.run("raftdjango status --json || true"))
        assert {problem["code"] for problem in status["problems"]} == codes
        assert codes_in(admin_page(site, observer)) == codes

    broken.run("systemctl restart mysite-web")
    for host in site.hosts:
        host.run("systemctl restart mysite-celery")
    site.python(DELETE_DEAD_LETTERS)

    wait_until(lambda: not codes_in_metrics(observer), "the recovery", DETECTION_TIMEOUT_S)
    assert "Healthy" in site.type(None, "raftdjango status")
