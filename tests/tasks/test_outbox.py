"""Tests in one process of when the outbox and the scheduler write, and how they handle errors."""

from __future__ import annotations

import itertools
import time
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from celery import Celery, chain, current_app, shared_task
from celery.schedules import crontab
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import TransactionTestCase
from django.utils import timezone
from django_celery_beat.models import ClockedSchedule, IntervalSchedule, PeriodicTask
from kombu.exceptions import OperationalError

from raftdjango.celery import Scheduler, send
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import deliver
from raftdjango.exceptions import ClusterUnavailable
from raftdjango.models import LockPlace


@shared_task
def greet(name: str) -> str:
    return name


class Sent:
    """Collects what would go to the broker."""

    def __init__(self, case: TransactionTestCase) -> None:
        self.messages: list[dict[str, Any]] = []
        self.away = False
        patching = patch.object(current_app.amqp, "send_task_message", self._send)
        patching.start()
        case.addCleanup(patching.stop)

    def _send(self, producer: Any, name: str, message: Any, **options: Any) -> None:
        if self.away:
            raise OperationalError("nobody answers")
        headers = message.headers | (options.get("headers") or {})
        self.messages.append({"name": name, "headers": headers})

    @property
    def ids(self) -> list[str]:
        return [message["headers"]["id"] for message in self.messages]


class TestOutbox(TransactionTestCase):
    def setUp(self) -> None:
        self.sent = Sent(self)

    def test_an_outbox_task_commits_with_the_block(self) -> None:
        with pytest.raises(ZeroDivisionError), transaction.atomic():
            send(greet.s("ada"))
            raise ZeroDivisionError
        assert deliver("default") == 0
        with transaction.atomic():
            result = send(greet.s("ada"))
        assert deliver("default") == 1
        assert self.sent.ids == [result.id]
        assert deliver("default") == 0

    def test_a_broker_that_is_away(self) -> None:
        result = send(greet.s("ada"))
        self.sent.away = True
        with pytest.raises(OperationalError):
            deliver("default")
        self.sent.away = False
        assert deliver("default") == 1
        assert self.sent.ids == [result.id]

    def test_a_task_that_cannot_be_sent_does_not_stop_others(self) -> None:
        send(greet.s("ada", "one too many"))
        send(greet.s("bob"))
        assert deliver("default") == 1
        assert "takes 1 positional argument" in Message.objects.get().error
        assert deliver("default") == 0

    def test_times_count_from_the_commit(self) -> None:
        before = timezone.now() - timedelta(hours=1)
        with patch.object(Celery, "now", lambda app: before):
            send(greet.s("ada").set(countdown=60, expires=300))
        deliver("default")
        headers = self.sent.messages[0]["headers"]
        for name, seconds in (("eta", 60), ("expires", 300)):
            assert datetime.fromisoformat(headers[name]) == before + timedelta(seconds=seconds)

    def test_a_chain_keeps_its_ids(self) -> None:
        result = send(chain(greet.s("ada"), greet.si("bob")))
        deliver("default")
        assert self.sent.ids == [result.parent.id]
        assert self.sent.messages[0]["headers"]["root_id"] == result.parent.id


class TestScheduler(TransactionTestCase):
    def setUp(self) -> None:
        self.sent = Sent(self)

    def scheduler(self) -> Scheduler:
        scheduler = Scheduler(app=current_app)
        self.addCleanup(scheduler.close)
        return scheduler

    def test_a_signal_during_a_write_gives_the_lock_back_after_it(self) -> None:
        scheduler = self.scheduler()

        def interrupted() -> None:
            with transaction.atomic():
                assert LockPlace.objects.exists()
                scheduler.close()
                raise SystemExit

        with patch.object(scheduler, "_write_due", interrupted), pytest.raises(SystemExit):
            scheduler.tick()
        assert not LockPlace.objects.exists()

    def test_rabbitmq_has_to_confirm_what_leaves_the_outbox(self) -> None:
        for url, options in (("amqp://", {"confirm_publish": True}), ("memory://", {})):
            app = Celery(set_as_current=False)
            config = {"CELERY_BROKER_URL": url, "CELERY_BROKER_TRANSPORT_OPTIONS": {}}
            app.config_from_object(config, namespace="CELERY")
            Scheduler(app=app).close()
            assert app.pool.connection.transport_options == options

    def task(self, **fields: Any) -> PeriodicTask:
        fields = fields or {"interval": IntervalSchedule.objects.create(every=60, period="seconds")}
        return PeriodicTask.objects.create(name="greet", task=greet.name, args='["ada"]', **fields)

    def later(self, seconds: float) -> Any:
        moment = timezone.now() + timedelta(seconds=seconds)
        return patch("raftdjango.celery.scheduler.timezone.now", lambda: moment)

    def test_one_is_active_and_the_other_follows_without_gap(self) -> None:
        self.task()
        first, second = self.scheduler(), self.scheduler()
        first.tick()
        second.tick()
        with self.later(61):
            first.tick()
            second.tick()
        assert len(self.sent.ids) == 1
        first.close()
        with self.later(182):
            second.tick()
        assert len(self.sent.ids) == 3
        headers = [message["headers"] for message in self.sent.messages]
        due = [datetime.fromisoformat(each["due"]) for each in headers]
        assert [b - a for a, b in itertools.pairwise(due)] == [timedelta(seconds=60)] * 2
        tokens = [each["fencing_token"] for each in headers]
        assert tokens[0] < tokens[1] == tokens[2]
        assert headers[0]["periodic_task_name"] == "greet"

    def test_a_scheduler_stopped_while_it_becomes_active_leaves_its_place(self) -> None:
        with (
            patch.object(Scheduler, "all_as_schedule", side_effect=SystemExit),
            self.assertRaises(SystemExit),
        ):
            self.scheduler().tick()
        assert not LockPlace.objects.exists()

    def test_a_scheduler_that_lost_the_lock_sends_nothing(self) -> None:
        self.task()
        stale, successor = self.scheduler(), self.scheduler()
        stale.tick()
        LockPlace.objects.all().delete()  # As the successor does when the lease is over.
        successor.tick()
        with self.later(61):
            stale.tick()
            assert not self.sent.ids
            successor.tick()
        assert len(self.sent.ids) == 1

    def test_a_due_time_waits_for_the_broker(self) -> None:
        self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        self.sent.away = True
        with self.later(61):
            scheduler.tick()
        assert Message.objects.count() == 1
        self.sent.away = False
        scheduler.tick()
        assert len(self.sent.ids) == 1

    def test_without_a_majority_the_scheduler_goes_on_later(self) -> None:
        self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        with self.later(61):
            with patch.object(Message.objects, "bulk_create", side_effect=ClusterUnavailable("no")):
                scheduler.tick()
            assert not self.sent.ids
            scheduler.tick()
        assert len(self.sent.ids) == 1

    def test_one_off_runs_once(self) -> None:
        moment = timezone.now() - timedelta(seconds=5)
        task = self.task(clocked=ClockedSchedule.objects.create(clocked_time=moment), one_off=True)
        scheduler = self.scheduler()
        with self.later(2):
            for _ in range(3):
                scheduler.tick()
        assert len(self.sent.ids) == 1
        task.refresh_from_db()
        assert not task.enabled

    def test_an_edit_is_noticed(self) -> None:
        task = self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        task.enabled = False
        task.save()
        with self.later(61):
            scheduler.tick()
            scheduler.tick()
        assert not self.sent.ids

    def test_an_edit_that_comes_between(self) -> None:
        task = self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        task.interval = IntervalSchedule.objects.create(every=9, period="hours")
        task.save()
        with self.later(61):
            with patch.object(scheduler, "schedule_changed", lambda: False):
                scheduler.tick()
            scheduler.tick()
        assert not self.sent.ids

    def test_a_task_that_is_switched_off_meanwhile(self) -> None:
        """By the admin's action, which changes nothing else."""
        task = self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        PeriodicTask.objects.update(enabled=False, last_run_at=None)
        with self.later(61):
            scheduler.tick()
        assert not self.sent.ids
        task.refresh_from_db()
        assert not task.enabled

    def test_the_scheduler_sends_no_longer_than_its_lease(self) -> None:
        send(greet.s("ada"))
        assert deliver("default", until=time.monotonic() - 1) == 0
        assert Message.objects.exists()

    def test_the_scheduler_needs_time_zones(self) -> None:
        with self.settings(USE_TZ=False), pytest.raises(ImproperlyConfigured, match="USE_TZ"):
            self.scheduler()

    def test_entries_of_code(self) -> None:
        entry = {"task": greet.name, "schedule": crontab(), "args": ["bob"]}
        with patch.dict(current_app.conf.beat_schedule, {"each minute": entry}):
            self.scheduler().tick()
        assert PeriodicTask.objects.get(name="each minute").args == '["bob"]'

    def test_seconds_to_expire_count_from_the_due_time(self) -> None:
        interval = IntervalSchedule.objects.create(every=60, period="seconds")
        self.task(interval=interval, expire_seconds=70)
        scheduler = self.scheduler()
        scheduler.tick()
        with self.later(181):
            scheduler.tick()
        expires, due = (
            [datetime.fromisoformat(message["headers"][name]) for message in self.sent.messages]
            for name in ("expires", "due")
        )
        assert expires == [moment + timedelta(seconds=70) for moment in due]
        assert len(due) == 2

    def test_celerys_deadline_for_crontabs(self) -> None:
        entry = {"task": greet.name, "schedule": crontab(minute="*/5"), "args": ["bob"]}
        with patch.dict(current_app.conf.beat_schedule, {"each": entry}):
            scheduler = self.scheduler()
            scheduler.tick()
        moment = timezone.now().replace(minute=59, second=0) + timedelta(days=1)
        with patch("raftdjango.celery.scheduler.timezone.now", lambda: moment):
            current_app.conf.beat_cron_starting_deadline = 30
            self.addCleanup(setattr, current_app.conf, "beat_cron_starting_deadline", None)
            scheduler.tick()
        assert not self.sent.ids
        assert PeriodicTask.objects.get(name="each").last_run_at > moment - timedelta(minutes=5)
