"""Single-process tests of when the outbox and the scheduler write, and how they handle errors."""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import patch

import pytest
from amqp.exceptions import MessageNacked
from celery import Celery, beat, chain, current_app, group, shared_task
from celery.schedules import crontab
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.db import transaction
from django.test import TransactionTestCase
from django.utils import timezone
from django_celery_beat.models import (
    ClockedSchedule,
    CrontabSchedule,
    IntervalSchedule,
    PeriodicTask,
)
from django_celery_beat.schedulers import ModelEntry
from kombu.exceptions import OperationalError

from raftdjango.celery import Scheduler, send
from raftdjango.celery.defined_tasks import follow_settings
from raftdjango.celery.models import Message
from raftdjango.celery.outbox import Delivery, deliver
from raftdjango.exceptions import ClusterUnavailable, LockLost
from raftdjango.models import LockPlace
from tests.raftdjango.celery.fake_broker import Sent
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended


@shared_task
def greet(name: str) -> str:
    return name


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

    def test_task_stays_in_the_outbox_while_the_broker_is_down(self) -> None:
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

    def reject(self, name: str) -> None:
        def full_queue(message: Any) -> None:
            if message.body[0][0] == name:
                raise MessageNacked

        self.sent.before = full_queue

    def test_rejected_task_is_retried_and_does_not_block_others(self) -> None:
        self.enterContext(patch("raftdjango.celery.outbox.BATCH_SIZE", 2))
        self.enterContext(patch("raftdjango.celery.outbox.RETRY_DELAY_S", 0))
        *rejected, other = (send(greet.s(name)).id for name in ("ada", "ada", "ada", "bob"))
        delivery = Delivery("default", current_app)

        def two_batches() -> None:
            for _ in range(2):
                delivery.publish(delivery.next_batch())
                delivery.record()

        self.reject("ada")
        two_batches()
        assert self.sent.ids == [other]
        self.reject("nobody")
        two_batches()
        assert self.sent.ids == [other, *rejected]
        assert not Message.objects.exists()

    def test_partly_sent_group_is_not_retried(self) -> None:
        send(group(greet.s("ada"), greet.s("bob")))
        self.reject("bob")
        for _ in range(2):
            deliver("default")
        assert len(self.sent.ids) == 1
        assert "MessageNacked" in Message.objects.get().error

    def test_countdown_and_expiry_count_from_send_not_from_delivery(self) -> None:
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


class SchedulerCase(TransactionTestCase):
    def setUp(self) -> None:
        self.sent = Sent(self)
        # Otherwise Celery adds a task of its own, which a test near 04:00 would find due.
        self.enterContext(patch.dict(current_app.conf.changes, result_expires=None))

    def scheduler(self) -> Scheduler:
        scheduler = Scheduler(app=current_app)
        self.addCleanup(scheduler.close)
        return scheduler

    def task(self, **fields: Any) -> PeriodicTask:
        fields = fields or {"interval": IntervalSchedule.objects.create(every=60, period="seconds")}
        return PeriodicTask.objects.create(name="greet", task=greet.name, args='["ada"]', **fields)

    def later(self, seconds: float) -> Any:
        moment = timezone.now() + timedelta(seconds=seconds)
        return patch("raftdjango.celery.scheduler.timezone.now", lambda: moment)


class TestTasksFromSettings(SchedulerCase):
    def deploy(self, *names: str, **fields: Any) -> Scheduler:
        """Replace the active scheduler with a scheduler whose settings define these tasks."""
        if hasattr(self, "active"):
            self.active.close()
        entries = {
            name: {"task": greet.name, "schedule": 60, "args": [name], **fields} for name in names
        }
        with patch.dict(current_app.conf.beat_schedule, entries, clear=True):
            self.active: Scheduler = self.scheduler()
            self.active.tick()
        return self.active

    def enabled(self) -> set[str]:
        return set(PeriodicTask.objects.filter(enabled=True).values_list("name", flat=True))

    def sent_names(self) -> list[str]:
        return sorted(message["headers"]["periodic_task_name"] for message in self.sent.messages)

    def test_renamed_task_runs_only_under_its_new_name(self) -> None:
        self.task()
        self.deploy("old")
        with self.later(61), self.assertLogs("raftdjango.celery", "WARNING") as logs:
            self.deploy("new")
        assert "task old is no longer in the settings" in logs.output[0]
        assert self.sent_names() == ["greet"]
        with self.later(125):
            self.active.tick()
        assert self.sent_names() == ["greet", "greet", "new"]

    def test_rollback_resumes_a_task_without_its_missed_runs(self) -> None:
        self.deploy("ran", description="Greets.")
        with self.later(61):
            self.deploy("ran", "never ran", description="Greets.")
            self.deploy()
        with self.later(500):
            self.deploy("ran", "never ran", description="Greets.").tick()
        assert self.sent_names() == ["ran"]
        with self.later(565):
            self.active.tick()
        assert self.sent_names() == ["never ran", "ran", "ran"]

    def test_task_that_was_paused_or_is_in_an_inert_copy_stays_disabled(self) -> None:
        self.deploy("paused")
        PeriodicTask.objects.update(enabled=False, last_run_at=None)
        for names in (["paused"], [], ["paused"]):
            self.deploy(*names)
            assert not self.enabled()

    def test_operator_can_keep_a_removed_task_or_a_copy_of_it(self) -> None:
        self.deploy("kept", "copied", description="Greets.")
        copy = PeriodicTask.objects.get(name="copied")
        copy.pk = None
        copy.name = "copy"
        copy.save()
        self.deploy()
        assert self.enabled() == {"copy"}
        PeriodicTask.objects.filter(name="kept").update(enabled=True)
        self.deploy()
        assert self.enabled() == {"copy", "kept"}
        assert PeriodicTask.objects.get(name="kept").description == "Greets."

    def test_row_of_an_earlier_scheduler_keeps_its_schedule_and_can_be_removed(self) -> None:
        entry = {"task": greet.name, "schedule": 60, "args": ["old"], "description": "Greets."}
        stored = ModelEntry.from_entry("old", app=current_app, **entry).model
        for _ in range(2):
            self.deploy("old", description="Greets.")
            task = PeriodicTask.objects.get()
            assert task.date_changed == stored.date_changed
            assert task.description.startswith("Greets.")
        self.deploy()
        assert not self.enabled()

    def test_built_in_tasks_follow_their_settings(self) -> None:
        with patch.dict(current_app.conf.changes, result_expires=60):
            self.deploy()
            self.deploy()
        assert len(self.enabled()) == 1
        self.deploy()
        assert not self.enabled()

    def test_nightly_tasks_of_earlier_releases_are_disabled_until_a_rollback(self) -> None:
        self.deploy("with a note")
        self.task()
        PeriodicTask.objects.update(task="raftdjango.celery.tasks.verify")
        with self.later(61), self.assertNoLogs("raftdjango.celery", "WARNING"):
            self.deploy().tick()
        assert not self.sent_names()
        assert not self.enabled()
        self.deploy("with a note")
        assert len(self.enabled()) == 1

    def test_the_end_of_the_nightly_backup_is_an_error(self) -> None:
        self.task()
        PeriodicTask.objects.update(task="raftdjango.celery.tasks.back_up")
        with self.assertLogs("raftdjango.celery", "ERROR") as logs:
            self.deploy().tick()
        assert "BACKUPS" in logs.output[0]
        assert not self.enabled()

    def test_removed_task_that_a_restore_brings_back_does_not_run(self) -> None:
        self.deploy("old")
        backup = PeriodicTask.objects.get()
        self.deploy()
        backup.save()
        with self.later(61):
            self.active.tick()
        assert not self.sent_names()
        assert not self.enabled()

    def test_replaced_scheduler_disables_nothing(self) -> None:
        old_lock = self.deploy()._lock
        self.deploy("new")
        with pytest.raises(LockLost):
            follow_settings([], old_lock)
        assert self.enabled() == {"new"}


class TestScheduler(SchedulerCase):
    def test_idle_schedulers_compile_no_queries(self) -> None:
        self.enterContext(patch("raftdjango.celery.scheduler_lock.LEASE_S", 7200))
        task = self.task()
        active = self.scheduler()
        standby = self.scheduler()
        active.tick()
        standby.tick()
        with patch("django.db.models.sql.Query.get_compiler", side_effect=AssertionError):
            active.tick()
            standby.tick()
        task.save()
        assert active.schedule_changed()

    def test_scheduler_retries_at_once_after_waiting_for_the_write_lock(self) -> None:
        def wait_in_vain() -> None:
            time.sleep(0.01)
            raise ClusterUnavailable("Another transaction holds the write lock.")

        scheduler = self.scheduler()
        self.enterContext(patch.object(scheduler, "_write_due_tasks", wait_in_vain))
        for retry_delay_s, expected in ((3600, 3600), (0.001, 0)):
            with patch("raftdjango.celery.scheduler.RETRY_DELAY_S", retry_delay_s):
                assert scheduler.tick() == expected

    def test_signal_during_a_write_releases_the_lock_afterwards(self) -> None:
        scheduler = self.scheduler()

        def interrupted() -> None:
            with transaction.atomic():
                assert LockPlace.objects.exists()
                scheduler.close()
                raise SystemExit

        with patch.object(scheduler, "_write_due_tasks", interrupted), pytest.raises(SystemExit):
            scheduler.tick()
        assert not LockPlace.objects.exists()

    def test_scheduler_enables_publisher_confirms_for_rabbitmq(self) -> None:
        # Kombu shares a connection between all apps with the same URL, and changes its options.
        for url, options in (("amqp://", {"confirm_publish": True}), ("memory://unused", {})):
            app = Celery(set_as_current=False)
            config = {"CELERY_BROKER_URL": url, "CELERY_BROKER_TRANSPORT_OPTIONS": {}}
            app.config_from_object(config, namespace="CELERY")
            Scheduler(app=app).close()
            assert app.pool.connection.transport_options == options

    def test_standby_scheduler_takes_over_without_missing_a_due_time(self) -> None:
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
        due = [datetime.fromisoformat(task_headers["due"]) for task_headers in headers]
        assert [b - a for a, b in itertools.pairwise(due)] == [timedelta(seconds=60)] * 2
        tokens = [task_headers["fencing_token"] for task_headers in headers]
        assert tokens[0] < tokens[1] == tokens[2]
        assert headers[0]["periodic_task_name"] == "greet"

    def test_scheduler_stopped_during_activation_releases_the_lock(self) -> None:
        with (
            patch.object(Scheduler, "all_as_schedule", side_effect=SystemExit),
            self.assertRaises(SystemExit),
        ):
            self.scheduler().tick()
        assert not LockPlace.objects.exists()

    def test_a_scheduler_that_lost_the_lock_sends_nothing(self) -> None:
        self.task()
        stale = self.scheduler()
        successor = self.scheduler()
        stale.tick()
        # Remove the lock, as a successor does when the lease expires.
        LockPlace.objects.all().delete()
        successor.tick()
        with self.later(61):
            stale.tick()
            assert not self.sent.ids
            successor.tick()
        assert len(self.sent.ids) == 1

    def test_a_tool_that_wraps_apply_entry_sees_each_due_time_once(self) -> None:
        def monitored(*args: Any, **kwargs: Any) -> None:
            _, entry = args
            seen.append((entry.name, entry.schedule.seconds))
            entry.options["headers"][f"check-in {len(seen)}"] = True
            apply_entry(*args, **kwargs)

        seen: list[tuple[str, float]] = []
        apply_entry = beat.Scheduler.apply_entry
        self.enterContext(patch.object(beat.Scheduler, "apply_entry", monitored))
        self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        self.sent.away = True
        with self.later(121):
            scheduler.tick()
            scheduler.tick()
            self.sent.away = False
            send(greet.s("not periodic"))
            scheduler.tick()
        assert seen == [("greet", 60)] * 2
        added = [[key for key in m["headers"] if "check-in" in key] for m in self.sent.messages]
        assert added == [["check-in 1"], ["check-in 2"], []]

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

    def test_scheduler_sends_a_due_task_once_the_majority_is_back(self) -> None:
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

    def test_disabled_task_is_no_longer_sent(self) -> None:
        task = self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        task.enabled = False
        task.save()
        with self.later(61):
            scheduler.tick()
            scheduler.tick()
        assert not self.sent.ids

    def test_edit_after_the_check_for_schedule_changes_is_respected(self) -> None:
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

    def test_task_disabled_by_a_bulk_update_is_not_sent(self) -> None:
        """The admin's action disables tasks with `update()`, which sends no signal."""
        task = self.task()
        scheduler = self.scheduler()
        scheduler.tick()
        PeriodicTask.objects.update(enabled=False, last_run_at=None)
        with self.later(61):
            scheduler.tick()
        assert not self.sent.ids
        task.refresh_from_db()
        assert not task.enabled

    def test_deliver_sends_nothing_after_its_deadline(self) -> None:
        send(greet.s("ada"))
        assert deliver("default", until=time.monotonic() - 1) == 0
        assert Message.objects.exists()

    def test_the_scheduler_needs_time_zones(self) -> None:
        with self.settings(USE_TZ=False), pytest.raises(ImproperlyConfigured, match="USE_TZ"):
            self.scheduler()

    def test_beat_schedule_entries_are_stored_in_the_database(self) -> None:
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

    def test_crontab_past_its_starting_deadline_is_skipped(self) -> None:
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

    def test_invalid_periodic_task_does_not_block_others(self) -> None:
        interval = self.task().interval
        for field, value in (("args", "5"), ("kwargs", "[1]"), ("headers", "[]"), ("args", "{")):
            PeriodicTask.objects.create(
                name=f"{field} {value}", task=greet.name, interval=interval, **{field: value}
            )
        scheduler = self.scheduler()
        with self.later(61):
            scheduler.tick()
        assert [message["headers"]["periodic_task_name"] for message in self.sent.messages] == [
            "greet"
        ]


class TestBrokerTrouble(SchedulerCase):
    def test_due_times_wait_in_the_outbox_while_the_broker_blocks(self) -> None:
        self.enterContext(patch("raftdjango.celery.scheduler.BROKER_TIMEOUT_S", 0))
        self.enterContext(patch("raftdjango.celery.scheduler.RENEWAL_INTERVAL_S", 0.05))
        self.enterContext(patch("raftdjango.celery.sender.BLOCKED_THRESHOLD_S", 0))
        log = self.enterContext(self.assertLogs("raftdjango.celery", "WARNING"))
        blocked = threading.Event()
        unblocked = threading.Event()
        self.addCleanup(unblocked.set)
        self.sent.before = lambda message: (blocked.set(), unblocked.wait())
        self.task()
        scheduler = self.scheduler()
        first, cancelled = (send(greet.s(name)).id for name in ("ada", "bob"))

        def tick_until(condition: Callable[[], object], what: str) -> None:
            wait_until(lambda: (scheduler.tick(), condition())[1], what)

        tick_until(lambda: blocked.is_set() and log.output, "a warning")
        assert "has not responded" in log.output[0]
        Message.objects.filter(task_id=cancelled).delete()
        renewed = LockPlace.objects.get().renewed_ms
        with self.later(121):
            tick_until(lambda: LockPlace.objects.get().renewed_ms > renewed, "a renewal")
        assert Message.objects.count() == 3
        unblocked.set()
        tick_until(lambda: not Message.objects.exists(), "an empty outbox")
        assert self.sent.ids[0] == first
        assert len(self.sent.ids) == len(set(self.sent.ids) - {cancelled}) == 3

    def test_scheduler_that_cannot_reach_the_broker_hands_over(self) -> None:
        self.enterContext(patch("raftdjango.celery.scheduler.STEP_DOWN_TIMEOUT_S", 1e-9))
        partitioned = self.scheduler()
        other = self.scheduler()
        partitioned.tick()
        result = send(greet.s("ada"))
        self.sent.away = True
        partitioned.tick()
        self.sent.away = False
        other.tick()
        assert self.sent.ids == [result.id]

    def test_a_sent_task_is_not_sent_again_if_its_row_cannot_be_deleted_at_once(self) -> None:
        scheduler = self.scheduler()
        scheduler.tick()
        result = send(greet.s("ada"))
        with patch("django.db.models.QuerySet.delete", side_effect=ClusterUnavailable("no")):
            scheduler.tick()
        scheduler.tick()
        assert self.sent.ids == [result.id]
        assert not Message.objects.exists()


class TestPauses(SchedulerCase):
    """A task that runs every minute and was last edited a year ago is disabled and re-enabled."""

    def setUp(self) -> None:
        super().setUp()
        self.begin = timezone.now().replace(second=0, microsecond=0)
        self.enterContext(patch("django.utils.timezone.now", lambda: self.now))
        self.enterContext(patch("django_celery_beat.models.now", lambda: self.now))
        self.now = self.begin - timedelta(days=365)
        self.row = self.task(crontab=CrontabSchedule.objects.create())
        self.at(0.5)
        self.client.force_login(User.objects.create_superuser("root"))

    def at(self, minutes: float, scheduler: Scheduler | None = None) -> None:
        self.now = self.begin + timedelta(minutes=minutes)
        if scheduler is not None:
            scheduler.tick()

    def act(self, action: str) -> None:
        if action.endswith("_tasks"):
            form = {"action": action, "_selected_action": self.row.pk}
            page = self.client.post("/admin/django_celery_beat/periodictask/", form)
            assert page.status_code == 302
        else:
            self.row.refresh_from_db()
            self.row.enabled = not self.row.enabled
            self.row.save(update_fields=["enabled"] if action == "save one field" else None)

    def has_run(self) -> None:
        PeriodicTask.objects.update(last_run_at=self.begin, total_run_count=7)

    def minutes_sent(self) -> list[float]:
        due = (datetime.fromisoformat(message["headers"]["due"]) for message in self.sent.messages)
        return [(moment - self.begin) / timedelta(minutes=1) for moment in due]

    def test_nothing_is_sent_for_the_pause(self) -> None:
        self.has_run()
        scheduler = self.scheduler()
        expected = []
        ways = [("disable_tasks", "enable_tasks")]
        ways += [(way, way) for way in ("toggle_tasks", "save", "save one field")]
        for number, (off, on) in enumerate(ways * 2):
            begin = 10 * number
            self.at(begin + 1.1, scheduler)
            self.at(begin + 1.2)
            self.act(off)
            self.at(begin + 1.3, scheduler)
            if is_away := number >= len(ways):
                scheduler.close()
            self.at(begin + 8.5)
            self.act(on)
            scheduler = self.scheduler() if is_away else scheduler
            self.at(begin + 10.1, scheduler)
            expected += [begin + 1, begin + 9, begin + 10]
            assert self.minutes_sent() == expected, on

    def test_pause_between_two_ticks_neither_skips_nor_repeats_due_times(self) -> None:
        self.has_run()
        scheduler = self.scheduler()
        self.at(3.1, scheduler)
        self.at(3.2)
        self.act("disable_tasks")
        self.act("enable_tasks")
        self.at(4.1, scheduler)
        assert self.minutes_sent() == [1, 2, 3, 4]

    def test_due_times_are_skipped_in_a_pause_that_no_scheduler_saw(self) -> None:
        self.has_run()
        self.act("disable_tasks")
        self.at(5.5)
        self.act("enable_tasks")
        self.at(7.1, self.scheduler())
        assert self.minutes_sent() == [6, 7]

    def test_task_that_has_never_run_starts_when_it_is_enabled(self) -> None:
        scheduler = self.scheduler()
        for number, start_time in enumerate([None, self.now - timedelta(days=9)]):
            PeriodicTask.objects.update(total_run_count=0, start_time=start_time)
            self.act("disable_tasks")
            scheduler.tick()
            self.at(10 * number + 5.5)
            self.act("enable_tasks")
            scheduler.tick()
            scheduler.close()
            scheduler = self.scheduler()
            self.at(10 * number + 6.1, scheduler)
        assert self.minutes_sent() == [6, 16]

    def test_re_enabled_one_off_task_runs_once_more(self) -> None:
        PeriodicTask.objects.update(one_off=True, date_changed=self.now)
        scheduler = self.scheduler()
        self.at(2.5, scheduler)
        self.act("enable_tasks")
        self.at(4.5, scheduler)
        self.at(6.5, scheduler)
        assert self.minutes_sent() == [1, 3]
