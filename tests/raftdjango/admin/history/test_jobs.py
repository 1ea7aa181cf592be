"""A job runs once, outside the request, and any process can follow it."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from datetime import timedelta

import pytest
from django.db import transaction
from django.utils import timezone

from raftdjango.admin.history import jobs
from raftdjango.admin.history.jobs import Busy, Job, Stage
from raftdjango.models import UndoJob
from tests.raftdjango.admin.history.threads import join_jobs
from tests.support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """An event for which a job can wait."""
    gate = threading.Event()
    yield gate
    gate.set()
    join_jobs()


def reload(job: Job) -> Job:
    """Return the job as another machine sees it."""
    loaded = Job(job.key)
    assert loaded.load()
    return loaded


def previewed(**report: object) -> Job:
    job = Job.start(lambda job: job.finish(Stage.PREVIEWED, **report))
    join_jobs()
    return reload(job)


def age(**duration: float) -> None:
    UndoJob.objects.update(updated_at=timezone.now() - timedelta(**duration))


def test_only_the_key_in_the_url_opens_a_report():
    job = previewed(value="confidential")
    assert job.report["value"] == "confidential"
    assert job.key not in str(UndoJob.objects.values_list().get())
    assert not Job(job.row.id).load()


def test_two_confirmations_of_one_preview_undo_once():
    job = previewed()
    second_click = reload(job)
    runs = []

    def find_new_plan(job: Job) -> None:
        runs.append(job)
        job.finish(Stage.PREVIEWED, has_changed=True)

    job.confirm(find_new_plan)
    join_jobs()
    second_click.confirm(find_new_plan)
    join_jobs()
    assert len(runs) == 1


def test_jobs_take_turns_and_their_number_is_limited(gate):
    def work(job: Job) -> None:
        gate.wait(TIMEOUT_S)
        job.finish(Stage.PREVIEWED)

    started = [Job.start(work) for _ in range(jobs.THREADS_MAX)]
    with pytest.raises(Busy):
        Job.start(work)
    wait_until(UndoJob.objects.filter(percent=0).exists, "a job to begin")
    assert UndoJob.objects.filter(percent=None).count() == jobs.THREADS_MAX - 1
    gate.set()
    join_jobs()
    assert {reload(job).row.stage for job in started} == {Stage.PREVIEWED}
    assert previewed().row.stage == Stage.PREVIEWED


def test_a_silent_job_is_interrupted_only_when_its_thread_is_gone(gate):
    job = Job.start(lambda job: gate.wait(TIMEOUT_S))
    wait_until(UndoJob.objects.filter(percent=0).exists, "the job to begin")
    age(minutes=5)
    reload(job).notice_interruption()
    assert reload(job).row.stage == Stage.PREVIEWING
    gate.set()
    join_jobs()
    reload(job).notice_interruption()
    assert reload(job).row.stage == Stage.INTERRUPTED


def test_progress_is_published_but_never_inside_a_transaction(monkeypatch):
    monkeypatch.setattr(jobs, "PROGRESS_INTERVAL_S", 0)

    def work(job: Job) -> None:
        job.step("Reading")(1, 4)
        with transaction.atomic():
            job.step("Writing")(3, 4)

    Job.start(work)
    join_jobs()
    assert UndoJob.objects.values_list("step", "percent").get() == ("Reading", 25)


def test_old_and_surplus_jobs_are_deleted(monkeypatch):
    monkeypatch.setattr(jobs, "FINISHED_JOBS_MAX", 1)
    expired = previewed()
    age(hours=2)
    assert not expired.load()
    previewed()
    assert UndoJob.objects.count() == 1
    kept = {previewed().row.id, previewed().row.id}
    assert set(UndoJob.objects.values_list("id", flat=True)) == kept
