"""A job runs once per due time, and never overlaps itself."""

from itertools import count
from unittest.mock import Mock

import pytest
from django.db.models import F

from raftdjango.backends.sqlite3.write_lock import WriteLock
from raftdjango.exceptions import ClusterUnavailable, lock_contention
from raftdjango.locks import HeldLock
from raftdjango.models import JobRun, LockPlace
from raftdjango.ops.cron import jobs
from raftdjango.ops.cron.jobs import Job, JobNotRun, OverlapGuard
from raftdjango.testing.cluster import InProcessClient
from raftdjango.testing.faults import inject, unavailable, uncertain
from tests.support.backend.helpers import elsewhere, together

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]
NOON = 1_800_000_000


@pytest.fixture
def warnings():
    return []


@pytest.fixture
def start(warnings):
    """A function that starts a job at `seconds` after noon. The job is due every minute."""

    def start(seconds, work=lambda: 0, name="report"):
        return Job(name, 60, warnings.append).run_once(NOON + seconds, work)

    return start


def must_not_run():
    pytest.fail("The job has run.")


def test_machines_that_start_seconds_apart_run_each_due_time_once(start, warnings):
    starts = [1, -2, 3, 29, 61, 60, 75, 121]
    assert [seconds for seconds in starts if start(seconds) == 0] == [1, 61, 121]
    assert warnings == []


def test_machines_that_start_together_run_the_job_once(start):
    ran = []
    together(lambda machine: start(machine, lambda: ran.append(machine) or 0), 4)
    assert len(ran) == 1


def test_wrong_clocks_neither_repeat_nor_block_a_job(start):
    assert [start(0), start(60), start(10**8), start(120)] == [0, 0, 0, 0]
    assert start(1, must_not_run) is None


def test_jobs_are_independent(start):
    assert start(0, lambda: elsewhere(lambda: start(0, lambda: 4, name="other"))) == 4


@pytest.mark.parametrize("blocked_request", [0, 1], ids=["claim", "lock"])
def test_a_long_transaction_only_delays_a_run(start, monkeypatch, blocked_request):
    acquire = WriteLock.acquire
    requests = count()

    def time_out_once(*args, **kwargs):
        if next(requests) == blocked_request:
            raise lock_contention("Nothing was written: The database is locked.")
        return acquire(*args, **kwargs)

    monkeypatch.setattr(WriteLock, "acquire", time_out_once)
    assert start(0) == 0
    assert JobRun.objects.get().exit_status == 0


def test_a_failed_run_is_not_repeated(start):
    assert start(0, lambda: 3) == 3
    assert start(1, must_not_run) is None


def test_a_due_time_during_the_previous_run_is_skipped(start, warnings, monkeypatch):
    monkeypatch.setattr(jobs, "LOCK_TIMEOUT_S", 0.01)

    def slow_work():
        with pytest.raises(JobNotRun, match="previous run has not finished"):
            start(60, must_not_run)
        assert start(61, must_not_run) is None
        return 0

    assert [start(0, slow_work), start(120)] == [0, 0]
    assert warnings == []


def test_an_extra_run_neither_replaces_nor_overlaps_a_scheduled_run(start, warnings):
    def run_extra(work):
        return Job("report", 60, warnings.append).run_extra(NOON, work)

    def scheduled_work():
        with pytest.raises(JobNotRun, match="already running"):
            elsewhere(lambda: run_extra(must_not_run))
        return 0

    assert [run_extra(lambda: 3), start(0, scheduled_work), run_extra(lambda: 4)] == [3, 0, 4]
    assert list(JobRun.objects.order_by("pk").values_list("exit_status", flat=True)) == [3, 0, 4]
    assert warnings == []


def test_a_scheduled_run_waits_for_a_long_extra_run(start, monkeypatch):
    extra = JobRun.objects.create(job="report", started_ms=-NOON * 1000, machine="n2")
    held = HeldLock("raftonce report", using="default", lease_s=900)
    held.join()
    timeouts = count(1)
    acquire_lock = Job._acquire_lock

    def finish_at_the_third_attempt(*args):
        if next(timeouts) == 3:
            JobRun.objects.filter(pk=extra.pk).update(exit_status=0)
            held.leave()
        return acquire_lock(*args)

    monkeypatch.setattr(jobs, "LOCK_TIMEOUT_S", 0.01)
    monkeypatch.setattr(Job, "_acquire_lock", finish_at_the_third_attempt)
    assert start(0) == 0


def test_the_next_due_time_runs_after_a_machine_has_died(start, warnings):
    JobRun.objects.create(job="report", started_ms=NOON * 1000, machine="n2")
    HeldLock("raftonce report", using="default", lease_s=0.1).join()
    assert start(1, must_not_run) is None
    assert [start(60), start(120)] == [0, 0]
    (warning,) = warnings
    assert "on n2 at 2027-01-15 08:00:00 UTC, did not record an exit status" in warning


@pytest.mark.parametrize("fault", [unavailable, uncertain])
def test_a_machine_without_a_majority_leaves_the_job_to_the_others(start, fault):
    with inject(fault), pytest.raises(JobNotRun, match="not started on this machine"):
        start(0, must_not_run)
    assert start(1) == 0


def test_job_runs_if_its_uncertain_claim_was_committed(start):
    with inject(uncertain, applied=True):
        assert start(0) == 0
    assert JobRun.objects.get().exit_status == 0


def test_the_status_is_returned_if_the_majority_is_lost_during_the_run(start, warnings):
    outage = inject(unavailable, times=None)

    def work():
        outage.__enter__()
        return 3

    try:
        assert start(0, work) == 3
    finally:
        outage.__exit__(None, None, None)
    assert "could not be recorded" in warnings[0]


def test_a_lost_lock_is_reported(start, warnings):
    def work():
        LockPlace.objects.update(token=F("token") + 1000)
        return 0

    assert start(0, work) == 0
    assert "lost its lock" in warnings[0]
    assert JobRun.objects.get().exit_status == 0


def test_an_outage_stops_a_job_only_if_it_lasts_and_the_next_run_is_due(monkeypatch):
    held = HeldLock("raftonce report", using="default", lease_s=900)
    held.join()
    answers = [False, True]
    guard = OverlapGuard(held, is_next_run_due=lambda: answers.pop(0))
    assert not guard.should_stop()
    monkeypatch.setattr(InProcessClient, "refresh", Mock(side_effect=ClusterUnavailable("away")))
    monkeypatch.setattr(jobs, "UNPROVEN_S_MAX", 900)
    assert not guard.should_stop()
    monkeypatch.setattr(jobs, "UNPROVEN_S_MAX", 0)
    assert [guard.should_stop(), guard.should_stop()] == [False, True]


def test_old_runs_are_deleted(start, monkeypatch):
    monkeypatch.setattr(jobs, "RETAINED_RUNS_MAX", 2)
    for minute in range(4):
        start(60 * minute)
    kept = JobRun.objects.order_by("pk").values_list("started_ms", flat=True)
    assert list(kept) == [(NOON + 120) * 1000, (NOON + 180) * 1000]
