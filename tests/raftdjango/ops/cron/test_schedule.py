"""A schedule has the right due times, and its timer fires at each of them."""

import os
import re
import subprocess
from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from raftdjango.ops.cron.schedule import Schedule

CASES = [
    ("30 2 * * *", "Europe/Berlin", "2027-01-10 01:30", "2027-01-10 01:30"),
    ("30 2 * * *", "Europe/Berlin", "2027-01-10 01:29", "2027-01-09 01:30"),
    # Daylight saving time skips 02:30 in spring and repeats it in autumn.
    ("30 2 * * *", "Europe/Berlin", "2027-03-28 12:00", "2027-03-28 01:30"),
    ("30 2 * * *", "Europe/Berlin", "2027-10-31 12:00", "2027-10-31 00:30"),
    ("*/15 * * * *", "Europe/Berlin", "2027-10-31 01:20", "2027-10-31 01:15"),
    ("0 * * * *", "Asia/Kolkata", "2027-01-10 01:20", "2027-01-10 00:30"),
    ("0 9-17/4 * * Mon-Fri", "America/Chicago", "2027-01-10 12:00", "2027-01-08 23:00"),
    ("0 0 * * 3,7", "UTC", "2027-01-11 12:00", "2027-01-10 00:00"),
    ("0 0 29 feb *", "UTC", "2027-01-11 12:00", "2024-02-29 00:00"),
]


def unix_time(utc):
    return int(datetime.fromisoformat(f"{utc}Z").timestamp())


@pytest.mark.parametrize(("text", "zone", "now", "due"), CASES)
def test_last_due_time(text, zone, now, due):
    assert Schedule.parse(text).last_due(unix_time(now), ZoneInfo(zone)) == unix_time(due)


@pytest.mark.parametrize(("text", "zone", "now", "due"), CASES)
def test_next_due_time_follows_the_last(text, zone, now, due):
    schedule = Schedule.parse(text)
    following = schedule.next_due(unix_time(now), ZoneInfo(zone))
    assert schedule.last_due(following, ZoneInfo(zone)) == following > unix_time(now)
    assert schedule.last_due(following - 1, ZoneInfo(zone)) == unix_time(due)


@pytest.mark.needs("systemd-analyze")
@pytest.mark.parametrize(("text", "zone", "now", "due"), CASES)
def test_timer_fires_at_the_due_time(text, zone, now, due):
    events = Schedule.parse(text).calendar_events(unix_time(now), ZoneInfo(zone))
    command = ["systemd-analyze", "calendar", f"--base-time=@{unix_time(due) - 600}", *events]
    output = subprocess.check_output(command, text=True, env=os.environ | {"TZ": "UTC"})
    assert min(re.findall(r"Next elapse: \w+ (.*):00 UTC", output)) == due


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("daily", "five fields"),
        ("0 24 * * *", "hour must be from 0 to 23"),
        ("*/0 * * * *", "minute must be"),
        ("*/90 * * * *", "not a valid range"),
        ("0 22-2 * * *", "not a valid range"),
        ("0 0 1 * mon", "not both"),
        ("0 0 30 2 *", "has that day"),
    ],
)
def test_invalid_schedule_is_rejected(text, message):
    with pytest.raises(ValueError, match=message):
        Schedule.parse(text)
