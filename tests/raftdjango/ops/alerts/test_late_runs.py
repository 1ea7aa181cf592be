"""A scheduler that hangs is reported, because the work that it should have started is late."""

from datetime import UTC, datetime

import pytest
from django_celery_beat.models import IntervalSchedule, PeriodicTask

from raftdjango.celery.models import Message
from raftdjango.locks import lock
from raftdjango.ops.alerts import monitor
from raftdjango.ops.cron.jobs import Job, lock_name
from raftdjango.ops.health import late_runs, services

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]

HOUR_S = 3600
LATE_JOB = "The job bill has not been started"
LATE_TASKS = "Celery's scheduler is not sending tasks"


@pytest.fixture
def node(site, settings, monkeypatch):
    """A site with one node at 08:00 UTC."""
    settings.TIME_ZONE = "UTC"
    settings.CELERY_BEAT_SCHEDULER = "raftdjango.celery.Scheduler"
    settings.RAFTDJANGO |= {"NODE_ID": "n1", "NODES": {"n1": "https://127.0.0.1:7001"}}
    site.status["ready"] = True
    monkeypatch.setattr(late_runs, "model_aliases", lambda: ["default"])
    monkeypatch.setattr(services, "model_aliases", lambda: ["default"])
    return site


@pytest.fixture
def job(node, settings):
    jobs = {"bill": {"schedule": "30 * * * *", "command": "true"}}
    settings.RAFTDJANGO |= {"DEPLOY": {"JOBS": jobs}}
    return Job("bill", 60, pytest.fail)


def recorded_codes(service):
    return [item.code for probe in service._recorder.probes.values() for item in probe.confirmed]


def test_job_that_is_not_started_is_reported_until_it_runs(node, job):
    service = monitor.Monitor(log=print)
    assert node.run(service, minutes=1) == []  # The job was not yet declared at 07:30.
    node.now += HOUR_S
    assert node.run(service, minutes=6) == [LATE_JOB]
    assert "was due at 2027-01-15 08:30 UTC" in node.emails[0][1]
    assert "jobs --run bill" in node.emails[0][1]
    assert recorded_codes(service) == ["late_run"]
    job.run_extra(node.now, lambda: 0)
    assert node.run(service, minutes=4) == ["The job bill has been started again"]
    assert recorded_codes(service) == []


def test_job_that_never_ends_holds_up_its_timer(node, job):
    service = monitor.Monitor(log=print)
    job.run_once(node.now - HOUR_S / 2, lambda: 0)
    assert node.run(service, minutes=1) == []
    node.now += HOUR_S
    with lock(lock_name("bill"), lease=HOUR_S):
        assert node.run(service, minutes=6) == [LATE_JOB]
    assert "still in progress on n1" in node.emails[0][1]


def test_neither_a_pause_nor_a_restore_makes_a_job_late(node, job, monkeypatch):
    service = monitor.Monitor(log=print)
    node.run(service, minutes=1)
    node.now += HOUR_S
    with monkeypatch.context() as deploy:
        deploy.setattr(services, "is_deploying", lambda: True)
        assert node.run(service, minutes=6) == []
    job.run_once(node.now, lambda: 0)
    assert node.run(service, minutes=2) == []
    job._runs().delete()
    assert node.run(service, minutes=6) == []


@pytest.mark.parametrize("kind", ["periodic", "outbox"])
def test_task_that_is_not_sent_is_reported(node, kind):
    now = datetime.fromtimestamp(node.now, UTC)
    if kind == "periodic":
        every = IntervalSchedule.objects.create(every=1, period="minutes")
        row = PeriodicTask.objects.create(name="bill", task="bill", interval=every, last_run_at=now)
    else:
        row = Message.objects.create(task="bill")
        Message.objects.update(written_at=now)
    service = monitor.Monitor(log=print)
    assert node.run(service, minutes=9) == recorded_codes(service) == []
    assert node.run(service, minutes=8) == [LATE_TASKS]
    assert "The task 'bill' was due" in node.emails[0][1]
    assert recorded_codes(service) == ["late_run"]
    row.delete()
    assert node.run(service, minutes=4) == ["Celery's scheduler is sending tasks again"]


def test_rows_that_no_scheduler_should_send_are_ignored(node, settings):
    every = IntervalSchedule.objects.create(every=1, period="minutes")
    long_ago = datetime(2020, 1, 1, tzinfo=UTC)
    PeriodicTask.objects.create(name="bill", task="bill", interval=every, enabled=False)
    PeriodicTask.objects.update(last_run_at=long_ago)
    Message.objects.create(task="bill", error="The task is unknown.")
    Message.objects.update(written_at=long_ago)
    assert node.run_new_service() == []
    PeriodicTask.objects.update(enabled=True)
    settings.CELERY_BEAT_SCHEDULER = "redbeat.RedBeatScheduler"
    assert node.run_new_service() == []
