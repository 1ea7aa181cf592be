"""One rule decides when a backup is due, and every setup asks it at the same times."""

import subprocess
import sys
import time
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.commands import autobackup
from raftdjango.hosting.systemd.units import DAILY_BACKUP, REHEARSAL
from raftdjango.ops.autobackup import daily, scheduler
from tests.raftdjango.ops.backups.sites import (
    ALIASES,
    DAY,
    HOUR,
    START,
    in_bucket,
    in_directory,
    site,
)

__all__ = ["site"]
pytestmark = pytest.mark.django_db


@pytest.fixture
def hourly(site, monkeypatch):
    """A function that runs the timer's command in these hours, and returns those with a backup."""
    claims = []

    def run_once(job, started_at, work):
        if any(abs(started_at - other) < 600 for other in claims):
            return None
        claims.append(started_at)
        return work()

    monkeypatch.setattr(daily.Job, "run_once", run_once)
    monkeypatch.setattr(daily, "is_locked", lambda name: False)

    def run(hours):
        attempts = []
        for hour in hours:
            site.now = START + (hour - 3) * HOUR + 1
            before = len(site.written)
            with suppress(daily.OperationAborted):
                daily.DailyBackup(Mock(), timeout_s=1).make_if_due()
            if len(site.written) > before:
                attempts.append(hour)
        return attempts

    return run


def test_backup_is_made_each_night_and_after_an_outage(hourly):
    assert hourly([3, 3, 4, 26, 27, 28, 60, 61, 74, 75]) == [3, 27, 60, 75]


@in_directory
def test_failed_backup_is_made_again(site, hourly):
    site.failing = ALIASES
    assert hourly([3, 3.5]) == []
    assert not list(site.directory.iterdir())
    site.failing = ["files"]
    assert hourly([4]) == [4]
    site.failing = []
    assert hourly([5, 6]) == [5]
    assert site.written[-3:] == ALIASES


@in_directory
def test_database_that_keeps_failing_does_not_cause_hourly_copies(site, hourly):
    site.failing = ["other"]
    assert hourly(range(3, 25)) == [3, 4, 5, 7, 11, 17, 23]
    with pytest.raises(CommandError, match=r"is incomplete.*autobackup --force"):
        site.raftctl("autobackup", "--retry")
    site.failing = []
    site.raftctl("autobackup", "--force")
    assert hourly([25, 26, 27]) == [27]


def test_backup_of_a_machine_with_release_0_9_counts(site, hourly):
    site.old_run("complete")
    assert hourly([4]) == []
    site.now = START + DAY
    site.old_run("failed", ["default"])
    assert hourly([28, 29]) == [28]


@in_bucket
def test_other_backups_suppress_nothing(site, hourly):
    site.manual("manual")
    site.now += 5 * DAY
    site.daily("fast clock")
    site.now = START
    site.cluster_id = b"\xbb" * 16
    site.daily("staging")
    site.cluster_id = b"\xaa" * 16
    assert hourly([4, 5]) == [4]


@in_directory
def test_new_cluster_waits_for_the_night(hourly, monkeypatch):
    events = [SimpleNamespace(time=START + HOUR)]
    monkeypatch.setattr(scheduler, "read_audit_trail", lambda alias: events)
    assert hourly([5, 26, 27]) == [27]


@in_directory
def test_running_backup_is_no_failure(site, hourly, monkeypatch):
    monkeypatch.setattr(daily, "is_locked", lambda name: True)
    assert "still running" in site.raftctl("autobackup", "--retry")


@in_directory
def test_timers_of_release_0_9_make_one_backup_a_day(site, hourly):
    for day in range(2):
        site.now = START + day * DAY
        assert "Saved" in site.raftctl("autobackup")
        assert "last ten minutes" in site.raftctl("autobackup")
        site.now += HOUR / 2
        assert "No backup is due" in site.raftctl("autobackup", "--retry")
    assert len(site.backups()) == 2


@pytest.mark.parametrize("backups", ["/backup", ""])
def test_schedule_continues_after_a_backup_hangs(monkeypatch, backups):
    sleeps = [-1]
    runs = []

    def sleep(seconds):
        sleeps.append(seconds)
        if sum(sleeps) > 2 * scheduler.DAY_S:
            raise KeyboardInterrupt

    process = Mock(**{"wait.side_effect": subprocess.TimeoutExpired("backup", 1)})

    def start(command):
        runs.append((time.strftime("%H:%M:00", time.gmtime(sum(sleeps))), " ".join(command)))
        return nullcontext(process)

    monkeypatch.setattr(scheduler, "time", SimpleNamespace(sleep=sleep))
    monkeypatch.setattr(scheduler, "wall_time", lambda: sum(sleeps))
    monkeypatch.setattr(scheduler, "RANDOM_DELAY_MAX_S", 1)
    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setattr(sys, "argv", ["manage.py", "raftctl", "autobackup", "--schedule"])
    monkeypatch.setattr(autobackup, "get_child_arguments", lambda: ["python", *sys.argv])
    settings = SimpleNamespace(backups=backups, archive="/archive")
    monkeypatch.setattr(autobackup, "get_settings", lambda: settings)
    with pytest.raises(CommandError, match="Interrupted"):
        call_command(*sys.argv[1:])

    command = "python manage.py raftctl autobackup --timeout=30.0"
    day = [
        (DAILY_BACKUP.time.replace("*", f"{hour:02}"), f"{command} --retry") for hour in range(24)
    ]
    if not backups:
        day = [(REHEARSAL.time, f"{command} --rehearse --if-due")]
    assert runs == day * 2
    assert process.kill.call_count == len(runs)


@pytest.mark.parametrize(("options", "error"), [([], "BACKUPS"), (["--force"], "combined")])
def test_unusable_schedule_fails_at_once(options, error):
    with pytest.raises(CommandError, match=error):
        call_command("raftctl", "autobackup", "--schedule", *options)
