"""A periodic task's due times depend only on its row, and none is skipped or repeated."""

from __future__ import annotations

import random
from collections.abc import Sequence
from datetime import datetime, timedelta
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import pytest
from celery import Celery, schedules
from django.test import TestCase
from django_celery_beat.models import (
    ClockedSchedule,
    CrontabSchedule,
    IntervalSchedule,
    PeriodicTask,
    PeriodicTasks,
)

from raftdjango.celery.due_times import DueEntry

pytestmark = pytest.mark.extended

UTC = ZoneInfo("UTC")
BERLIN = ZoneInfo("Europe/Berlin")
NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
DAY = timedelta(days=1)
HOUR = timedelta(hours=1)
MINUTE = timedelta(minutes=1)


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
    def test_interval_continues_from_the_last_due_time(self) -> None:
        found = entry(interval=every(20))
        assert times(found, NOON + MINUTE) == [
            NOON + timedelta(seconds=seconds) for seconds in (20, 40, 60)
        ]
        found.mark_sent(NOON + timedelta(seconds=20))
        assert found.next_due == NOON + timedelta(seconds=40)

    def test_a_crontab_is_due_at_each_matching_time(self) -> None:
        found = entry(crontab=crontab(minute="*/15"))
        assert times(found, NOON + HOUR) == [NOON + n * 15 * MINUTE for n in (1, 2, 3, 4)]
        assert times(found, NOON + 14 * MINUTE) == []

    def test_only_the_latest_of_long_past_times_is_due(self) -> None:
        for schedule in ({"interval": every(1, "hours")}, {"crontab": crontab(minute="0")}):
            now = NOON + 50 * DAY + 30 * MINUTE
            assert times(entry(**schedule), now, 10 * MINUTE) == [NOON + 50 * DAY]

    def test_year_of_missed_seconds_yields_only_the_catch_up_window(self) -> None:
        found = times(entry(interval=every(1)), NOON + 365 * DAY, 3 * timedelta(seconds=1))
        assert found == [NOON + 365 * DAY - timedelta(seconds=n) for n in (2, 1, 0)]

    def test_new_task_counts_its_interval_from_its_last_edit(self) -> None:
        assert entry(last=None, interval=every(2, "hours")).next_due == NOON + HOUR

    def test_start_time_determines_the_first_due_time(self) -> None:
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
        found.mark_sent(NOON + 2 * MINUTE)
        assert found.next_due is None

    def test_a_one_off_task_is_due_once(self) -> None:
        clocked = ClockedSchedule(clocked_time=NOON + HOUR)
        found = entry(last=None, clocked=clocked, one_off=True)
        assert times(found, NOON) == []
        assert times(found, NOON + DAY) == [NOON + HOUR]
        found.mark_sent(NOON + HOUR)
        assert found.next_due is None
        assert len(times(entry(last=None, interval=every(1), one_off=True), NOON + DAY)) == 1

    def test_impossible_schedule_is_never_due_and_is_logged(
        self, caplog: pytest.LogCaptureFixture
    ) -> None:
        found = entry(crontab=crontab())
        # Only some versions of Celery reject the 30th of February themselves.
        found.schedule.month_of_year = {2}
        found.schedule.day_of_month = {30}
        assert found.next_due is None
        assert "will never run" in caplog.text

    def test_a_long_outage_takes_few_steps(self) -> None:
        for fields, latest in (
            ({}, NOON + 9 * 365 * DAY),
            ({"month_of_year": "1"}, datetime(2035, 1, 31, 23, 59, tzinfo=UTC)),
        ):
            found = entry(crontab=crontab(**fields))
            with patch.object(found, "_due_after", wraps=found._due_after) as step:
                assert times(found, NOON + 9 * 365 * DAY, MINUTE) == [latest]
            assert step.call_count < 40

    @pytest.mark.parametrize("seconds", [1, 59, 60, 61, 119, 120, 3600.5])
    def test_latest_due_time_is_found_at_interval_boundaries(self, seconds: float) -> None:
        now = NOON + timedelta(seconds=seconds)
        for schedule in ({"interval": every(60)}, {"crontab": crontab()}):
            found = entry(**schedule)
            assert times(found, now, timedelta(0)) == times(found, now, DAY)[-1:]

    def test_an_interval_ignores_summer_time(self) -> None:
        begin = datetime(2026, 3, 28, 12, tzinfo=BERLIN)
        assert entry(last=begin, interval=every(1, "days")).next_due == begin.astimezone(UTC) + DAY


def watch_the_clock(
    zone: ZoneInfo, begin: datetime, end: datetime, fields: dict[str, set[int]]
) -> list[datetime]:
    """Compute the expected times by checking the local time every 15 minutes, as cron would."""

    def matches(clock: datetime) -> bool:
        shown = (clock.minute, clock.hour, int(f"{clock:%w}"), clock.day, clock.month)
        return all(value in wanted for value, wanted in zip(shown, fields.values(), strict=True))

    step = 15 * MINUTE
    due = []
    seen = set()
    skipped = {}
    expected = None
    for now in (begin + n * step for n in range(-200, (end - begin) // step + 1)):
        clock = now.astimezone(zone).replace(tzinfo=None)
        for n in range((clock - (expected or clock)) // step):
            skipped[now + n * step] = expected + n * step
        counts = clock not in seen or len(fields["hour"]) == 24
        if (counts and matches(clock)) or (now in skipped and matches(skipped[now])):
            due.append(now)
        seen.add(clock)
        expected = clock + step
    return [moment for moment in due if moment > begin]


CHANGES_OF_CLOCKS = {
    "America/New_York": ["2026-03-08", "2026-11-01", "2028-02-29", "2026-12-31"],
    "Europe/Berlin": ["2026-03-29", "2026-10-25"],
    "Europe/Dublin": ["2026-03-29", "2026-10-25"],  # Daylight saving time is negative.
    "America/Santiago": ["2026-04-05", "2026-09-06"],  # The clocks change at midnight.
    "America/Nuuk": ["2026-03-29", "2026-10-25"],  # The clocks change an hour before midnight.
    "America/St_Johns": ["2010-03-14", "2010-11-07"],  # The clocks go back to the previous day.
    "Australia/Lord_Howe": ["2026-04-05", "2026-10-04"],  # The clocks change by half an hour.
    "Pacific/Apia": ["2011-12-30"],  # A whole day is skipped.
    "Asia/Kathmandu": ["2026-06-30"],
    "Pacific/Kiritimati": ["2026-12-31"],
}


class TestTimeZones:
    @pytest.mark.parametrize(
        ("day", "fields", "expected"),
        [
            ("2026-01-15", {"minute": "0", "hour": "9"}, ["14:00"]),
            ("2026-07-15", {"minute": "0", "hour": "9"}, ["13:00"]),
            ("2026-03-08", {"minute": "30", "hour": "2"}, ["07:30"]),
            ("2026-11-01", {"minute": "30", "hour": "1"}, ["05:30"]),
            ("2026-11-01", {"minute": "0"}, [f"{hour:02}:00" for hour in range(1, 24)]),
            ("2026-01-15", {"minute": "0", "hour": "22", "day_of_week": "wed"}, ["03:00"]),
        ],
    )
    def test_new_york_crontab_is_due_at_the_expected_utc_times(
        self, day: str, fields: dict[str, str], expected: list[str]
    ) -> None:
        begin = datetime.fromisoformat(day).replace(tzinfo=UTC)
        found = entry(last=begin, crontab=crontab(ZoneInfo("America/New_York"), **fields))
        assert [f"{due:%H:%M}" for due in times(found, begin + DAY - MINUTE, DAY)] == expected

    def test_celery_time_zone_applies_if_beat_is_not_tz_aware(self, settings: Any) -> None:
        settings.DJANGO_CELERY_BEAT_TZ_AWARE = False
        found = entry(crontab=crontab(minute="0", hour="9"))
        found.schedule.app = Celery(set_as_current=False, changes={"timezone": "Asia/Tokyo"})
        assert found.next_due == NOON + 12 * HOUR

    def test_crontab_for_sunday_february_29_is_found_40_years_ahead(self) -> None:
        fields = {"day_of_month": "29", "month_of_year": "2", "day_of_week": "sun"}
        found = entry(last=datetime(2088, 3, 1, tzinfo=UTC), crontab=crontab(**fields))
        assert found.next_due == datetime(2128, 2, 29, tzinfo=UTC)

    @pytest.mark.parametrize("name", CHANGES_OF_CLOCKS)
    def test_random_crontabs_agree_with_the_clock(self, name: str) -> None:
        rng = random.Random(name)
        zone = ZoneInfo(name)

        def some(values: Sequence[int], all_of_them: range, chance_of_all: float) -> set[int]:
            if rng.random() < chance_of_all:
                return set(all_of_them)
            return set(rng.sample(values, rng.randint(1, len(values) - 1)))

        for day in CHANGES_OF_CLOCKS[name] * 20:
            change = datetime.fromisoformat(day).replace(tzinfo=UTC)
            fields = {
                "minute": some(range(0, 60, 15), range(0, 60, 15), 0.2),
                "hour": some([23, 0, 1, 2, 3, 9], range(24), 0.2),
                "day_of_week": some(range(7), range(7), 0.7),
                "day_of_month": some(range(1, 32), range(1, 32), 0.7) | {15},
                "month_of_year": some(range(1, 13), range(1, 13), 0.8),
            }
            texts = {field: ",".join(map(str, values)) for field, values in fields.items()}
            begin = change - rng.randrange(200) * 15 * MINUTE
            end = change + 2 * DAY
            found = entry(last=begin.astimezone(BERLIN), crontab=crontab(zone, **texts))
            expected = watch_the_clock(zone, begin, end, fields)
            assert times(found, end, 9 * DAY) == expected, (begin, texts)
            assert times(found, end, timedelta(0)) == expected[-1:], (begin, texts)


class TestEntriesOfCode(TestCase):
    def test_entry_is_written_only_if_it_has_changed(self) -> None:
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
