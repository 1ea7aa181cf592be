"""Trouble that lasts causes one email, and an ordinary day causes none."""

from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from django.db.models import F
from django.utils import timezone

from raftdjango.celery.models import QueuedTask, WorkerLease
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.locks import lock
from raftdjango.models import JobRun, LockPlace
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.ops.alerts import monitor, policy
from raftdjango.ops.cron.jobs import Job, lock_name
from raftdjango.ops.health import checks, services
from raftdjango.ops.health.audit_trail import record_backup
from raftdjango.ops.health.site_view import build_site_view
from tests.raftdjango.ops.alerts.fake_service import HEALTHY

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

GIB = 2**30
NAMES = ("n1", "n2", "n3")
State = QueuedTask.State
DEGRADED = "The cluster is degraded"


@pytest.fixture
def shop(site, settings, monkeypatch, tmp_path):
    """A deployed site with three machines, a worker, a job and a database of 1 GiB."""

    def polling(seconds):
        WorkerLease.objects.update(renewals=F("renewals") + 1)
        yield

    settings.CELERY_BROKER_URL = "raftdjango://"
    settings.RAFTDJANGO |= {
        "NODE_ID": "n1",
        "NODES": dict.fromkeys(NAMES, "https://127.0.0.1:7001"),
        "DEPLOY": {"JOBS": {"bill": {"schedule": "0 4 * * *", "command": "true"}}},
    }
    site.rows = {
        name: {"id": name, "state": "up", "database_bytes": GIB, "free_bytes": 6 * GIB}
        for name in NAMES
    }
    site.load = {"overloaded": True, "rejected_requests": 0, "lock_held_s": {}}
    site.status |= {"ready": True, "members": list(site.rows.values()), "load": site.load}
    site.units = {}
    site.lock_holder = None
    monkeypatch.setenv("RAFTDJANGO_SERVICE", "shop-raftnode")
    monkeypatch.setattr(SitePaths, "state_root", tmp_path)
    monkeypatch.setattr(timezone, "now", lambda: datetime.fromtimestamp(site.now, UTC))
    monkeypatch.setattr(services, "model_aliases", lambda: ["default"])
    monkeypatch.setattr(services, "_show_unit", lambda service: site.units.get(service, {}))
    monkeypatch.setattr(
        services, "get_activity", lambda alias: SimpleNamespace(holder=site.lock_holder)
    )
    monkeypatch.setattr(services, "polling", polling)
    monkeypatch.setattr(monitor.Schedule, "may_act", lambda self, wall_time: True)
    return site


def add_task(state, *, queue="celery", due_in_minutes=0):
    due_at = timezone.now() + timedelta(minutes=due_in_minutes)
    return QueuedTask.objects.create(queue=queue, state=state, due_at=due_at)


def degrade(shop, *problems):
    """Give the cluster these problems, which are pairs of a kind and a machine."""
    listed = [Problem.create(kind, "It is bad.", machine=name) for kind, name in problems]
    health = {"state": "degraded", "problems": [item.to_health_json() for item in listed]}
    shop.status["health"] = HEALTHY | health if problems else HEALTHY
    for name, row in shop.rows.items():
        row["state"] = "down" if (ProblemKind.DOWN, name) in problems else "up"


def status_codes(shop):
    view = build_site_view([shop.overview("default")])
    results = checks.run_checks(view, checks.Cost.SLOW)
    return [problem.code for problem in checks.check_site(view, results).problems]


def test_ordinary_day_sends_no_email(shop, settings, tmp_path):
    settings.RAFTDJANGO |= {"BACKUPS": "/backup"}
    service = monitor.Monitor(log=print)

    def assert_quiet(minutes):
        assert shop.run(service, minutes=minutes) == []

    WorkerLease.objects.create(holder="worker")
    add_task(State.SCHEDULED, due_in_minutes=24 * 60)
    reminder = add_task(State.SCHEDULED, due_in_minutes=3 * 60)

    # The backup's temporary copies take disk space.
    with lock(lock_name("raftdjango-backup"), lease=3600):
        shop.rows["n2"]["free_bytes"] = 3 * GIB
        assert_quiet(6)
        shop.rows["n2"]["free_bytes"] = 6 * GIB
    record_backup("default", 7, "/backup/file")

    def long_job():
        assert_quiet(6)
        return 0

    assert Job("bill", 60, pytest.fail).run_once(shop.now, long_job) == 0

    # A long task holds up the queue for an hour and a half, and a deploy waits for it.
    tasks = [add_task(state) for state in (State.RUNNING, State.TAKEN, State.READY)]
    shop.now += 80 * 60
    assert_quiet(5)
    shop.units["celery"] = {"ActiveState": "deactivating", "StatusText": "Finishing export[1]"}
    assert_quiet(5)
    QueuedTask.objects.filter(pk__in=[task.pk for task in tasks]).delete()
    shop.units.clear()
    for name in ("n2", "n3", "n1"):
        degrade(shop, (ProblemKind.DOWN, name))
        assert_quiet(1)
    degrade(shop)
    (tmp_path / "shop.maintenance").touch()
    assert_quiet(1)
    (tmp_path / "shop.maintenance").unlink()

    # A task that was sent three hours ago becomes due. The job has fallen due meanwhile.
    shop.now = reminder.due_at.timestamp()
    Job("bill", 60, pytest.fail).run_once(shop.now, lambda: 0)
    assert_quiet(4)
    reminder.delete()

    for _ in range(2):
        shop.load["rejected_requests"] = 5000
        assert_quiet(2.5)
        shop.load["rejected_requests"] = 0
        assert_quiet(2)


def test_tasks_wait_for_hours_behind_a_busy_worker(shop):
    WorkerLease.objects.create(holder="worker")
    add_task(State.RUNNING, due_in_minutes=-180)
    waiting = add_task(State.TAKEN, due_in_minutes=-150)
    assert status_codes(shop) == ["delayed_tasks"]
    assert shop.run_new_service() == ["Tasks have been waiting for hours"]
    assert "'celery' (1 due, longest wait: 2 h" in shop.emails[0][1]
    waiting.delete()
    assert shop.run_new_service() == ["The workers are no longer hours behind"]


def test_each_queue_without_a_worker_is_reported_once(shop):
    first = add_task(State.READY, queue="mail", due_in_minutes=-180)
    assert shop.run_new_service() == ["No worker is taking tasks"]
    assert shop.run_new_service() == []
    first.delete()
    add_task(State.READY, queue="bills", due_in_minutes=-180)
    assert shop.run_new_service() == ["No worker is taking tasks"]
    assert "'bills'" in shop.emails[0][1]
    add_task(State.READY, queue="mail", due_in_minutes=-180)
    assert shop.run_new_service() == []


def test_visitors_are_rejected_for_minutes(shop):
    service = monitor.Monitor(log=print)
    probe = service._recorder.probes["overload:"]
    shop.load["rejected_requests"] = 40
    assert shop.run(service, minutes=1) == []
    assert status_codes(shop) == probe.confirmed == []
    assert shop.run(service, minutes=10) == ["The site is rejecting visitors"]
    assert "40 requests were rejected" in shop.emails[0][1]
    assert [problem.code for problem in probe.confirmed] == ["rejected_requests"]
    shop.load["rejected_requests"] = 0
    assert shop.run(service, minutes=5) == ["The site is no longer rejecting visitors"]


def test_machine_dies_during_a_job(shop):
    JobRun.objects.create(job="bill", started_ms=1000, machine="n2", exit_status=0)
    JobRun.objects.create(job="bill", started_ms=1000 * int(shop.now), machine="n2")
    held = lock(lock_name("bill"), lease=3600)
    with held:
        assert shop.run_new_service() == []
        LockPlace.objects.update(renewed_ms=0, lease_ms=0)
        # The job may be in a long transaction, during which it cannot renew its lease.
        shop.lock_holder = SimpleNamespace(seconds=60)
        assert shop.run_new_service() == []
        shop.lock_holder = None
        assert status_codes(shop) == ["interrupted_job"]
        assert shop.run_new_service() == ["The job bill did not finish"]
    assert "started on n2 at 2027-01-15 08:00 UTC" in shop.emails[0][1]

    def next_run():
        assert shop.run_new_service() == []
        return 0

    Job("bill", 60, print).run_once(shop.now, next_run)
    assert shop.run_new_service() == ["The job bill has run to its end again"]


def test_disks_are_too_small_for_a_restore(shop):
    shop.rows["n1"]["free_bytes"] = shop.rows["n3"]["free_bytes"] = 9 * GIB // 2
    assert status_codes(shop) == ["restore_space"] * 2
    assert shop.run_new_service() == ["The disk is too small for a restore on n1, n3"]
    assert "needs up to 5,248 MiB" in shop.emails[0][1]
    shop.rows["n1"]["free_bytes"] = 5248 * 2**20
    assert shop.run_new_service() == ["The disk has room for a restore again on n1"]


def test_second_problem_of_a_degraded_cluster_is_emailed_once(shop):
    down = (ProblemKind.DOWN, "n3")
    degrade(shop, down)
    assert shop.run_new_service() == [DEGRADED]
    service = monitor.Monitor(log=print)
    degrade(shop, down, (ProblemKind.CLOCK, "n2"))
    assert shop.run(service, minutes=2) == []
    for expected in ([DEGRADED], []):
        degrade(shop, down, (ProblemKind.DISK_LOW, "n1"))
        assert shop.run_new_service() == expected
        degrade(shop, down)
        assert shop.run_new_service() == []
    degrade(shop, (ProblemKind.BEHIND, "n3"))
    assert shop.run_new_service() == []
    degrade(shop)
    assert shop.run_new_service() == ["The cluster has recovered"]
    degrade(shop, down)
    assert shop.run_new_service() == [DEGRADED]
    degrade(shop, down, (ProblemKind.DISK_LOW, "n1"))
    assert shop.run_new_service() == [DEGRADED]


def test_more_problems_than_an_event_can_list_cause_no_flood(shop):
    degrade(shop, *((ProblemKind.CLOCK, f"n{number}") for number in range(3 * policy.PROBLEMS_MAX)))
    assert shop.run_new_service() == [DEGRADED]
    assert shop.run_new_service() == []
