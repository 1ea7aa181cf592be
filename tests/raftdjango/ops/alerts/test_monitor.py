"""The alert service turns statuses into emails, and records the alerts in the audit trail."""

from __future__ import annotations

import json
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from raftdjango.conf import get_settings
from raftdjango.hosting.deploy.remote.paths import SitePaths
from raftdjango.models import JobRun
from raftdjango.node.problems import Problem, ProblemKind
from raftdjango.node.status.audit_trail.files import new_event
from raftdjango.node.status.audit_trail.keeper import AuditTrailKeeper
from raftdjango.node.status.summary import down_health
from raftdjango.ops.alerts import monitor, recorder
from raftdjango.ops.health import checks, services
from raftdjango.ops.health.audit_trail import read_audit_trail, record_backup, submit
from raftdjango.ops.health.site_view import build_site_view
from tests.raftdjango.ops.alerts.fake_service import DAY_S, HEALTHY, replace_check

pytestmark = pytest.mark.extended


def test_alert_is_retried_until_it_is_sent_and_is_then_remembered(site):
    site.status["health"] = down_health("The disk is on fire.")
    site.mail_fails = True
    assert site.run_new_service() == []
    site.mail_fails = False
    assert site.run_new_service() == ["The cluster is down"]
    assert "The disk is on fire." in site.emails[0][1]
    assert site.run_new_service() == []
    site.now += DAY_S
    assert site.run_new_service() == ["The cluster is down"]
    site.status["health"] = HEALTHY
    site.now -= DAY_S  # The alert was recorded by a machine whose clock is ahead.
    assert site.run_new_service() == ["The cluster has recovered"]
    assert site.run_new_service() == []


def test_alert_of_another_machine_is_learned_from_its_status(site, settings, tmp_path):
    site.status["health"] = down_health("The disk is on fire.")
    assert site.run_new_service() == ["The cluster is down"]
    keeper = AuditTrailKeeper(get_settings().group_dir("default"), "n1")
    keeper.save()
    site.status["last_alert"] = keeper.latest_alert()
    settings.RAFTDJANGO = {"DATA_DIR": tmp_path / "another machine"}
    assert site.run_new_service() == []


def test_error_while_reading_the_status_is_reported(site):
    site.status_error = RuntimeError("The directory is missing")
    assert site.run_new_service() == ["The cluster is down"]
    assert "The directory is missing" in site.emails[0][1]


def test_failed_rehearsal_does_not_suppress_the_alert_about_a_machine(site):
    rehearsal = {"failed": True, "text": "It failed.", "node": "n1"}
    site.status |= {"ready": True, "last_rehearsal": rehearsal}
    assert site.run_new_service() == ["The restore rehearsal has failed"]
    assert "autobackup --rehearse" in site.emails[0][1]
    problems = [Problem.create(ProblemKind.DOWN, machine="n2").to_health_json()]
    site.status["health"] = HEALTHY | {"state": "degraded", "problems": problems}
    assert site.run_new_service() == ["The cluster is degraded"]
    site.status["health"] = HEALTHY
    assert site.run_new_service() == ["The cluster has recovered"]
    assert "Problem: It failed." in site.emails[0][1]
    rehearsal["failed"] = False
    assert site.run_new_service() == ["The restore rehearsal is no longer failing"]


def test_missing_and_overdue_backups_are_reported(site, settings):
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"BACKUPS": "/backup"}
    assert site.run_new_service() == []
    site.now += DAY_S
    assert site.run_new_service() == []
    site.now += DAY_S
    assert site.run_new_service() == ["Backups are overdue"]
    assert "default has never been backed up" in site.emails[0][1]
    record_backup("default", 7, "/backup/file")
    assert site.run_new_service() == ["Backups have resumed"]
    site.now += 2 * DAY_S
    assert site.run_new_service() == ["Backups are overdue"]
    assert "default was last backed up at 2027-01-17" in site.emails[0][1]


def test_cluster_and_backups_share_their_reports_with_release_0_9(site, monkeypatch):
    def last_words():
        newest = next(event for event in read_audit_trail("default") if event.kind == "alert")
        return newest.key.split(".")[1:]

    findings = [Problem.create(ProblemKind.OVERDUE_BACKUP, "There is no backup.")]
    replace_check(monkeypatch, "backup", lambda site: findings)
    problems = [Problem.create(ProblemKind.DOWN, machine="n2").to_health_json()]
    site.status["health"] = HEALTHY | {"state": "degraded", "problems": problems}
    key = "0f-235e03.backup-overdue.unhealthy"  # As release 0.9 reports these two problems.
    submit("default", new_event("alert", "n3", "", key=key))
    assert site.run_new_service() == []
    site.now += DAY_S
    assert site.run_new_service() == ["The cluster is degraded"]
    assert "There is no backup." in site.emails[0][1]
    findings.clear()
    assert site.run_new_service() == ["Backups have resumed"]
    assert last_words() == ["unhealthy"]
    findings.append(Problem.create(ProblemKind.OVERDUE_BACKUP, "There is no backup."))
    site.status["health"] = site.status["health"] | {"state": "read-only"}
    assert site.run_new_service() == ["The cluster is unavailable", "Backups are overdue"]
    assert last_words() == ["backup-overdue", "no-writes", "unhealthy"]
    site.status["health"] = HEALTHY
    assert site.run_new_service() == ["The cluster has recovered"]
    assert last_words() == ["backup-overdue"]


@pytest.fixture
def web_unit(site, monkeypatch, tmp_path):
    """The systemd properties of a web server whose uptime is fixed at one second."""
    unit = {"UnitFileState": "enabled", "ActiveState": "active", "NRestarts": "0"}
    unit["ActiveEnterTimestampMonotonic"] = "0"
    monkeypatch.setenv("RAFTDJANGO_SERVICE", "shop-raftnode")
    monkeypatch.setattr(SitePaths, "state_root", tmp_path)
    monkeypatch.setattr(services, "time", SimpleNamespace(monotonic=lambda: 1))
    monkeypatch.setattr(services, "_show_unit", lambda service: unit)
    return unit


@pytest.mark.parametrize("failure", [{"ActiveState": "inactive"}, {"NRestarts": "9"}])
def test_stopped_or_crashing_web_server_is_reported_daily(site, web_unit, failure):
    node = get_settings().node_id
    assert site.run_new_service() == []
    web_unit.update(failure)
    for _ in range(2):
        assert site.run_new_service() == [f"The web server is not running on {node}"]
        assert site.run_new_service() == []
        site.now += DAY_S
    web_unit.update(ActiveState="active", NRestarts="0")
    assert site.run_new_service() == [f"The web server has recovered on {node}"]
    web_unit.update(failure, UnitFileState="disabled")
    assert site.run_new_service() == []


def test_maintenance_page_is_reported_as_soon_as_it_is_explained(site, web_unit, tmp_path):
    service = monitor.Monitor(log=print)
    file = tmp_path / "shop.maintenance"
    file.touch()
    for _ in range(10):
        site.now += 10
        service.poll()
    assert not site.emails
    file.write_text("The migration failed. Run: recover now\n")
    service.poll()
    assert "Run: recover now\n" in site.emails[0][1]
    assert site.run_new_service() == []
    file.unlink()
    assert "has recovered" in site.run_new_service()[0]


def test_machines_share_the_report_about_tasks(site, settings, monkeypatch):
    findings = [Problem.create(ProblemKind.UNTAKEN_TASKS, "Tasks wait.")]
    replace_check(monkeypatch, "task", lambda site: findings)
    assert site.run_new_service() == ["No worker is taking tasks"]
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"NODE_ID": "another"}
    assert site.run_new_service() == []
    findings = None
    assert site.run_new_service() == []
    findings = []
    assert site.run_new_service() == ["Tasks are no longer waiting for a worker"]


@pytest.mark.django_db(transaction=True)
def test_each_declared_job_is_reported_until_it_succeeds(site, settings, monkeypatch):
    def emails_after(job, status):
        JobRun.objects.create(job=job, started_ms=0, machine="n2", exit_status=status)
        return site.run_new_service()

    jobs = {name: {"schedule": "0 4 * * *", "command": "true"} for name in ("bill", "tidy")}
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"JOBS": jobs}}
    monkeypatch.setattr(services, "can_write", lambda site: True)
    monkeypatch.setattr(services, "is_locked", lambda name: True)
    assert emails_after("from-crontab", 1) == []
    assert emails_after("tidy", None) == []
    assert emails_after("bill", 3) == ["The job bill has failed"]
    assert "status 3 on n2" in site.emails[0][1]
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"NODE_ID": "another"}
    assert emails_after("bill", None) == []
    assert emails_after("tidy", 75) == ["The job tidy has failed"]
    assert emails_after("bill", 0) == ["The job bill has succeeded again"]


def test_polls_are_frequent_only_from_a_failure_until_its_recovery_is_reported(site, web_unit):
    service = monitor.Monitor(log=print)

    def intervals_until_email():
        site.emails = []
        intervals = set()
        for _ in range(100):
            service.poll()
            if site.emails:
                break
            intervals.add(service.poll_interval_s)
            site.now += service.poll_interval_s
        return intervals

    failures = [(web_unit, "ActiveState", "failed"), (site.status, "health", down_health("Down."))]
    for state, key, failure in failures:
        for value in (failure, state[key]):
            state[key] = value
            assert intervals_until_email() == {5}
        assert intervals_until_email() == {15}


def read_record():
    return json.loads((get_settings().group_dir("default") / "checks.json").read_text())


def recorded_codes(site, service):
    site.now += 60
    service.poll()
    return [problem["code"] for problem in read_record()["problems"]]


def test_lasting_problems_are_recorded_without_email_and_across_restarts(site, web_unit):
    service = monitor.Monitor(log=print, sends_email=False)
    assert recorded_codes(site, service) == []
    web_unit["ActiveState"] = "inactive"
    assert recorded_codes(site, service) == []
    assert recorded_codes(site, service) == ["web_server"]
    service = monitor.Monitor(log=print, sends_email=False)
    for _ in range(5):
        assert recorded_codes(site, service) == ["web_server"]
    web_unit["ActiveState"] = "active"
    assert recorded_codes(site, service) == []
    assert not site.emails


def test_hanging_check_is_recorded_as_a_problem(site, monkeypatch):
    monkeypatch.setattr(recorder, "start_threads", lambda function, items: [Future()])
    service = monitor.Monitor(log=print)
    assert any("failed_check" in recorded_codes(site, service) for _ in range(10))


def test_broken_check_is_not_mistaken_for_a_recovery(site, web_unit):
    web_unit["ActiveState"] = "inactive"
    assert site.run_new_service()
    del web_unit["ActiveState"]
    node = get_settings().node_id
    assert site.run_new_service() == [f"A health check cannot be completed on {node}"]
    assert recorded_codes(site, monitor.Monitor(log=print)) == ["failed_check"]
    web_unit["ActiveState"] = "inactive"
    assert site.run_new_service() == [f"The health checks are working again on {node}"]


@pytest.mark.parametrize("was_overdue", [False, True])
def test_broken_backup_check_says_nothing_about_the_backups(site, monkeypatch, was_overdue):
    if was_overdue:
        problem = Problem.create(ProblemKind.OVERDUE_BACKUP, "There is no backup.")
        replace_check(monkeypatch, "backup", lambda site: [problem])
        assert site.run_new_service() == ["Backups are overdue"]
    replace_check(monkeypatch, "backup", lambda site: b"password\xff".decode())
    (subject,) = site.run_new_service()
    assert subject.startswith("A health check cannot be completed")
    assert "UnicodeDecodeError" in site.emails[0][1]
    assert "password" not in site.emails[0][1]


def test_recorded_failure_is_shown_once_even_if_the_check_works_here(site, monkeypatch):
    replace_check(monkeypatch, "backup", lambda site: 1 / 0)
    site.run_new_service()
    site.status["checks"] = {"n1": read_record()}
    view = build_site_view([site.overview("default")])
    assert len(checks.check_site(view).problems) == 1
    replace_check(monkeypatch, "backup", lambda site: [])
    assert len(checks.check_site(view).problems) == 1


def test_restart_keeps_the_problem_of_a_background_check(site, monkeypatch):
    problem = Problem.create(ProblemKind.UNTAKEN_TASKS, "Tasks wait.")
    replace_check(monkeypatch, "task", lambda site: [problem])
    site.run_new_service()
    service = monitor.Monitor(log=print)
    for _ in range(3):
        assert recorded_codes(site, service) == ["untaken_tasks"]


def test_cutover_does_not_count_toward_the_delay_for_the_web_server(site, web_unit, tmp_path):
    service = monitor.Monitor(log=print)
    web_unit["ActiveState"] = "activating"
    file = tmp_path / "shop.maintenance"
    for change in (file.touch, file.unlink):
        change()
        for _ in range(15):
            site.now += 10
            service.poll()
    assert not site.emails


def test_stopped_alert_service_is_reported_by_another_machine(site, settings):
    nodes = dict.fromkeys(["n1", "n2"], "https://127.0.0.1:7001")
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"NODE_ID": "n1", "NODES": nodes}
    record = {"stale": True, "problems": []}
    site.status |= {"members": [{"id": "n2", "state": "up"}], "checks": {"n2": record}}
    assert site.run_new_service() == ["The alert service has stopped on n2"]
    record["stale"] = False
    assert site.run_new_service() == ["The alert service has recovered on n2"]
