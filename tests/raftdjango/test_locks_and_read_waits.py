"""Locks and jobs wait for current data only where their result depends on it."""

from __future__ import annotations

import pytest
from django.db import connection, connections

from raftdjango.backends.node_client import work
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.integration.migration_lease import current_holder
from raftdjango.locks import HeldLock, lock
from raftdjango.models import JobRun, LockPlace
from raftdjango.ops.cron.jobs import Job, JobNotRun
from tests.support.backend.consistency_support import clock, node
from tests.support.backend.models import Account

__all__ = ["clock", "node"]
pytestmark = pytest.mark.django_db(transaction=True, databases=["default", "other"])


def test_a_lock_needs_no_wait(node):
    with lock("report", timeout=0) as held:
        held.renew()
    assert node.asked == []
    assert not LockPlace.objects.exists()


def test_a_job_needs_no_wait(node):
    assert Job("report", 60, warn=pytest.fail).run_once(0, lambda: 3) == 3
    assert node.asked == []
    assert JobRun.objects.get().exit_status == 3


def test_locks_and_jobs_work_again_after_an_outage(node):
    job = Job("report", 60, warn=pytest.fail)
    node.down = True
    with pytest.raises(ClusterUnavailable), lock("report"):
        pytest.fail("The lock was acquired.")
    with pytest.raises(JobNotRun, match="was not started on this machine"):
        job.run_once(0, pytest.fail)
    node.down = False
    assert job.run_once(0, lambda: 3) == 3


def test_the_holder_sees_what_its_predecessor_wrote_to_another_database(node, monkeypatch):
    other = connections["other"].replication.client
    refresh = other.refresh
    refreshed = []
    monkeypatch.setitem(
        vars(other), "refresh", lambda **kwargs: refreshed.append(1) or refresh(**kwargs)
    )
    with work.recognized():
        Account.objects.using("other").count()
        with lock("report"):
            Account.objects.using("other").count()
    assert len(refreshed) == 2


def test_a_lock_that_was_released_on_another_machine_is_free(node):
    held = HeldLock("report", using="default", lease_s=900)
    held.join()
    node.behind(lambda: LockPlace.objects.all().delete())
    with lock("report", timeout=0) as successor:
        assert successor.token > held.token


def test_polling_the_migration_lock_reads_locally(node):
    current_holder(connection.replication)
    assert node.asked == []
