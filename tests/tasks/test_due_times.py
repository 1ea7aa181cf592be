"""A periodic task's due times follow from its row alone, and none is left out or given twice."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any
from zoneinfo import ZoneInfo

import pytest
from celery import schedules
from django.test import TestCase
from django_celery_beat.models import (
    ClockedSchedule,
    CrontabSchedule,
    IntervalSchedule,
    PeriodicTask,
    PeriodicTasks,
)

from raftdjango.celery.due_times import DueEntry

UTC = ZoneInfo("UTC")
BERLIN = ZoneInfo("Europe/Berlin")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
DAY, HOUR, MINUTE = timedelta(days=1), timedelta(hours=1), timedelta(minutes=1)


def entry(*, last: datetime | None = NOON, **fields: Any) -> DueEntry:
    """An entry that was due at noon, and was last edited an hour before."""
    task = PeriodicTask(name="t", task="t", last_run_at=last, **fields)
    task.date_changed = NOON - HOUR
    return DueEntry(task)


def crontab(zone: Any = UTC, **fields: str) -> CrontabSchedule:
    return CrontabSchedule(timezone=zone, **fields)


def every(count: int, period: str = "seconds") -> IntervalSchedule:
    return IntervalSchedule(every=count, period=period)


def times(found: DueEntry, now: datetime, catch_up: timedelta = HOUR) -> list[datetime]:
    return list(found.due_times(now, catch_up))


class TestDueTimes:
    def test_an_interval_goes_on_from_the_last_due_time(self) -> None:
        found = entry(interval=every(20))
        assert times(found, NOON + MINUTE) == [
            NOON + timedelta(seconds=seconds) for seconds in (20, 40, 60)
        ]
        found.was_sent(NOON + timedelta(seconds=20))
        assert found.next_due == NOON + timedelta(seconds=40)

    def test_a_crontab_is_due_at_each_matching_time(self) -> None:
        found = entry(crontab=crontab(minute="*/15"))
        assert times(found, NOON + HOUR) == [NOON + n * 15 * MINUTE for n in (1, 2, 3, 4)]
        assert times(found, NOON + 14 * MINUTE) == []

    def test_only_the_latest_of_long_past_times_is_due(self) -> None:
        for schedule in ({"interval": every(1, "hours")}, {"crontab": crontab(minute="0")}):
            now = NOON + 50 * DAY + 30 * MINUTE
            assert times(entry(**schedule), now, 10 * MINUTE) == [NOON + 50 * DAY]

    def test_a_year_of_seconds_takes_no_time(self) -> None:
        found = times(entry(interval=every(1)), NOON + 365 * DAY, 3 * timedelta(seconds=1))
        assert found == [NOON + 365 * DAY - timedelta(seconds=n) for n in (2, 1, 0)]

    def test_a_new_task_begins_when_it_was_made(self) -> None:
        assert entry(last=None, interval=every(2, "hours")).next_due == NOON + HOUR

    def test_a_start_time(self) -> None:
        start = NOON + DAY
        for last in (None, NOON):
            assert entry(last=last, start_time=start, interval=every(7)).next_due == start
            daily = entry(last=last, start_time=start, crontab=crontab(minute="0", hour="12"))
            assert daily.next_due == start
            later = entry(last=last, start_time=start, crontab=crontab(minute="5"))
            assert later.next_due == start + 5 * MINUTE
        assert entry(last=start, start_time=start, interval=every(7)).next_due == start + timedelta(
            seconds=7
        )

    def test_an_expired_entry_is_not_due(self) -> None:
        found = entry(interval=every(1, "minutes"), expires=NOON + 3 * MINUTE)
        assert times(found, NOON + HOUR) == [NOON + MINUTE, NOON + 2 * MINUTE]
        found.was_sent(NOON + 2 * MINUTE)
        assert found.next_due is None

    def test_a_one_off_task_is_due_once(self) -> None:
        clocked = ClockedSchedule(clocked_time=NOON + HOUR)
        found = entry(last=None, clocked=clocked, one_off=True)
        assert times(found, NOON) == []
        assert times(found, NOON + DAY) == [NOON + HOUR]
        found.was_sent(NOON + HOUR)
        assert found.next_due is None
        assert len(times(entry(last=None, interval=every(1), one_off=True), NOON + DAY)) == 1

    def test_a_schedule_that_cannot_be_calculated(self, caplog: pytest.LogCaptureFixture) -> None:
        found = entry(crontab=crontab())
        found.schedule.remaining_estimate = lambda last: 1 / 0
        assert found.next_due is None
        assert "never runs" in caplog.text

    @pytest.mark.parametrize("change", [datetime(2026, 3, 29), datetime(2026, 10, 25)])
    @pytest.mark.parametrize("hour", ["1", "2", "3", "12"])
    def test_summer_time_gives_each_day_its_run(self, change: datetime, hour: str) -> None:
        begin = (change - 2 * DAY).replace(tzinfo=BERLIN)
        found = entry(last=begin, crontab=crontab(BERLIN, minute="30", hour=hour))
        given = times(found, (change + 3 * DAY).replace(tzinfo=BERLIN).astimezone(UTC), 9 * DAY)
        assert [due.astimezone(BERLIN).day for due in given] == [
            (change + n * DAY).day for n in range(-2, 3)
        ]

    @pytest.mark.parametrize("change", [datetime(2026, 3, 29), datetime(2026, 10, 25)])
    def test_summer_time_and_every_ten_minutes(self, change: datetime) -> None:
        begin = change.replace(tzinfo=BERLIN)
        found = entry(last=begin, crontab=crontab(BERLIN, minute="*/10"))
        end = (change + DAY).replace(tzinfo=BERLIN)
        given = [due.astimezone(UTC) for due in times(found, end.astimezone(UTC), 9 * DAY)]
        assert given == sorted(set(given))
        assert given[-1] == end


class TestEntriesOfCode(TestCase):
    def test_written_only_if_they_differ(self) -> None:
        def install(**options: Any) -> DueEntry:
            return DueEntry.from_entry(
                "report", task="report", schedule=schedules.crontab(minute="5"), **options
            )

        made = install(args=[1])
        changed = PeriodicTasks.last_change()
        assert install(args=[1]).model.date_changed == made.model.date_changed
        assert PeriodicTasks.last_change() == changed
        assert install(args=[2]).args == [2]
        assert PeriodicTasks.last_change() != changed
        assert CrontabSchedule.objects.count() == 1
