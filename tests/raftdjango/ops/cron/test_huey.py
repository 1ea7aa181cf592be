"""Each of huey's periodic tasks is queued once per cluster. The stand-in has huey's methods."""

import sys
from datetime import datetime, timedelta
from types import SimpleNamespace

import pytest

from raftdjango.ops.cron import huey as periodic
from raftdjango.testing.faults import inject, unavailable
from tests.support.backend.helpers import together

pytestmark = [pytest.mark.extended, pytest.mark.django_db(transaction=True)]
NOON = datetime(2027, 1, 8, 12)


@pytest.fixture
def due(monkeypatch):
    """A function that returns the tasks that a consumer queues at `seconds` after noon."""

    class Huey:
        utc = True

        def read_periodic(self, timestamp):
            names = ["poll", "report"] if timestamp.minute == 0 else ["poll"]
            return [SimpleNamespace(name=name) for name in names]

    def due(seconds):
        consumer = Huey()
        consumer._get_timestamp = lambda: NOON + timedelta(seconds=seconds)
        return [task.name for task in consumer.read_periodic(None)]

    monkeypatch.setitem(sys.modules, "huey.api", SimpleNamespace(Huey=Huey))
    monkeypatch.setattr(periodic, "has_several_machines", lambda: True)
    periodic.claim_periodic_tasks()
    return due


def test_consumers_that_wake_at_any_second_queue_each_task_once_a_minute(due):
    queued = {seconds: due(seconds) for seconds in (1, 30, 59, 61, 90, 119)}
    assert queued == {1: ["poll", "report"], 30: [], 59: [], 61: ["poll"], 90: [], 119: []}


def test_consumers_that_wake_together_queue_each_task_once(due):
    queued = []
    together(lambda machine: queued.extend(due(machine)), 3)
    assert sorted(queued) == ["poll", "report"]


def test_a_machine_that_is_cut_off_leaves_the_task_to_the_others(due, caplog):
    with inject(unavailable, times=None):
        assert due(60) == []
    assert "did not queue the periodic task" in caplog.text
    assert due(70) == ["poll"]


def test_a_single_machine_claims_nothing(due, monkeypatch):
    monkeypatch.setattr(periodic, "has_several_machines", lambda: False)
    assert [due(60), due(60)] == [["poll"], ["poll"]]
