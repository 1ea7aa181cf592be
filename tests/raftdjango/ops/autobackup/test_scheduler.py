"""`autobackup --schedule` starts the same commands at the same times as systemd's timers."""

import subprocess
import sys
import time
from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from django.core.management import CommandError, call_command

from raftdjango.hosting.systemd.backup_and_alerts import BACKUP_RETRY, DAILY_BACKUP
from raftdjango.ops.autobackup import scheduler
from raftdjango.ops.subcommands import services

pytestmark = [pytest.mark.extended, pytest.mark.django_db]


@pytest.mark.parametrize("backups", ["/backup", ""])
def test_schedule_continues_after_a_backup_hangs(monkeypatch, backups):
    sleeps = []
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
    monkeypatch.setattr(services, "get_child_arguments", lambda: ["python", *sys.argv])
    settings = SimpleNamespace(backups=backups, archive="/archive")
    monkeypatch.setattr(services, "get_settings", lambda: settings)
    with pytest.raises(CommandError, match="Interrupted"):
        call_command(*sys.argv[1:])

    command = "python manage.py raftctl autobackup --timeout=3.0"
    retry_times = [BACKUP_RETRY.time.replace("*", f"{hour:02}") for hour in range(24)]
    day = [(DAILY_BACKUP.time, command), *((at, f"{command} --retry") for at in retry_times)]
    if not backups:
        day = [(DAILY_BACKUP.time, f"{command} --rehearse --if-due")]
    assert runs == sorted(day) * 2
    assert process.kill.call_count == len(runs)


@pytest.mark.parametrize(("options", "error"), [([], "BACKUPS"), (["--force"], "combined")])
def test_unusable_schedule_fails_at_once(options, error):
    with pytest.raises(CommandError, match=error):
        call_command("raftctl", "autobackup", "--schedule", *options)
