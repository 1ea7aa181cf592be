"""Health checks report tasks that no worker consumes, but not tasks waiting for a busy worker."""

import fcntl
import io
import json
from datetime import timedelta
from pathlib import Path

import pytest
from django.core.management import CommandError, call_command
from django.db.models import F
from django.utils import timezone

from raftdjango.celery.broker.queues import send_again
from raftdjango.celery.models import QueuedTask, WorkerLease
from raftdjango.celery.unit_status import FINISHING_PREFIX
from raftdjango.cli.command import Origin
from raftdjango.cli.commands import status as health
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.hosting.deploy.remote.site import ownership_line
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.health import proxies, services
from raftdjango.ops.health.overview import Overview
from raftdjango.ops.health.site_view import build_site_view
from raftdjango.ops.restore.tasks import HELD_REASON

pytestmark = pytest.mark.django_db(transaction=True)

State = QueuedTask.State
HEALTHY = {"state": "healthy", "survives": 1, "summary": "Healthy.", "problems": []}
OVERVIEW = Overview("default", {"members": [], "health": HEALTHY, "ready": True}, source="n1")


@pytest.fixture(autouse=True)
def units(monkeypatch, settings, tmp_path):
    def polling(seconds):
        WorkerLease.objects.filter(pk="alive").update(renewals=F("renewals") + 1)
        yield

    units = {}
    settings.CELERY_BROKER_URL = "raftdjango://"
    monkeypatch.setenv("RAFTDJANGO_SERVICE", "shop-raftnode")
    monkeypatch.setattr(SitePaths, "state_root", tmp_path)
    monkeypatch.setattr(services, "model_aliases", lambda: ["default"])
    monkeypatch.setattr(services, "_show_unit", lambda service: units.get(service, {}))
    monkeypatch.setattr(services, "polling", polling)
    return units


def add(minutes, queue="mail", state=State.READY):
    due_at = timezone.now() - timedelta(minutes=minutes)
    QueuedTask.objects.create(queue=queue, state=state, due_at=due_at)


def check():
    return services.check_tasks(build_site_view([OVERVIEW]))


def test_status_fails_until_the_overdue_task_is_gone(monkeypatch):
    monkeypatch.setattr(health, "get_command_overview", lambda alias, **options: OVERVIEW)
    add(0)
    add(-60, state=State.SCHEDULED)
    add(60, state=State.ASIDE)
    add(60, "lost", State.SCHEDULED)
    with pytest.raises(CommandError, match=r"Degraded: No worker takes .* 'lost' \(1 due"):
        call_command("raftctl", "status", "--check", "--json")
    QueuedTask.objects.filter(queue="lost").delete()
    call_command("raftctl", "status", "--check", "--json")


@pytest.mark.parametrize(
    ("worker", "queue", "minutes", "is_problem"),
    [
        ("alive", "mail", 0, False),
        ("alive", "other", 60, False),
        ("alive", "other", 0, True),
        ("dead", "mail", 60, True),
    ],
)
def test_only_a_busy_worker_explains_the_wait(worker, queue, minutes, is_problem):
    add(60)
    add(minutes, queue, State.TAKEN)
    WorkerLease.objects.create(holder=worker)
    assert bool(check()) == is_problem


def test_no_alarm_during_a_deploy_or_in_development(units, monkeypatch):
    add(60)
    units["celery"] = {"ActiveState": "active", "StatusText": f"{FINISHING_PREFIX}export[1]"}
    assert check() is None
    units["celery"]["ActiveState"] = "inactive"
    assert check()
    units["cutover"] = {"LoadState": "loaded"}
    assert check() is None
    monkeypatch.delenv("RAFTDJANGO_SERVICE")
    assert check() == []


def checked_summary(monkeypatch, **status):
    """Return the site's health, and fail the test if `--check` fails."""
    overview = OVERVIEW._replace(status=OVERVIEW.status | status)
    monkeypatch.setattr(health, "get_command_overview", lambda alias, **options: overview)
    output = io.StringIO()
    call_command("raftctl", "status", "--summary", "--check", "--json", stdout=output)
    return json.loads(output.getvalue())


def test_local_status_fails_for_a_problem_that_check_ignores(monkeypatch):
    add(1, state=State.ASIDE)
    assert checked_summary(monkeypatch)["state"] == "degraded"
    call_command("raftctl", "status", "--json")  # Probes of earlier releases rely on this.
    monkeypatch.setenv(Origin.VARIABLE, "/")
    with pytest.raises(CommandError, match="Degraded"):
        call_command("raftctl", "status", "--json")
    QueuedTask.objects.update(error=HELD_REASON)
    monkeypatch.setenv(Origin.VARIABLE, "/")
    call_command("raftctl", "status", "--json")


def test_dead_letters_degrade_the_site_but_held_tasks_do_not(monkeypatch):
    add(1, state=State.ASIDE)
    QueuedTask.objects.update(error=HELD_REASON)
    summary = checked_summary(monkeypatch)
    assert summary["state"] == "healthy"
    assert summary["notes"][0]["code"] == "held_tasks"
    add(1, state=State.ASIDE)
    assert checked_summary(monkeypatch)["headline"] == "Degraded: Celery has dead-lettered 1 task."
    send_again(QueuedTask.objects.all())
    assert checked_summary(monkeypatch)["state"] == "healthy"


def test_recorded_results_yield_to_fresh_results_and_never_fail_the_command(monkeypatch):
    kinds = {"web:n9": ProblemKind.WEB_SERVER, "task:": ProblemKind.UNTAKEN_TASKS}
    problems = [{"check": key, **Problem.create(kinds[key]).to_health_json()} for key in kinds]
    summary = checked_summary(monkeypatch, checks={"n9": {"stale": False, "problems": problems}})
    assert [problem["code"] for problem in summary["problems"]] == ["web_server"]


def test_only_the_sites_own_permanent_units_are_reported(units, monkeypatch, tmp_path):
    monkeypatch.setattr(services, "UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(SitePaths, "runtime_root", tmp_path)
    texts = {
        "celery.service": "",
        "job-bill.timer": ownership_line("shop", "shop-job-bill.timer") + "[Install]",
        "job-bill.service": ownership_line("shop", "shop-job-bill.service"),
        "staging-celery.service": "\n[Install]",
    }
    for name, text in texts.items():
        (tmp_path / f"shop-{name}").write_text(text)
        units[name] = {
            "UnitFileState": "enabled",
            "ActiveState": "failed",
            "ActiveEnterTimestampMonotonic": "0",
        }
    with SitePaths("shop").lock_file.open("w") as lock:
        names = [item["text"].split()[0] for item in checked_summary(monkeypatch)["problems"]]
        assert names == ["shop-celery.service", "shop-job-bill.timer"]
        if Path("/proc/locks").exists():
            fcntl.flock(lock, fcntl.LOCK_EX)
            assert checked_summary(monkeypatch)["state"] == "healthy"


def test_proxies_are_not_probed_during_a_deploy(monkeypatch):
    monkeypatch.setattr(proxies, "is_locked_by_deploy", lambda: True)
    assert proxies.check_proxy(build_site_view([OVERVIEW]), "n1") is None
