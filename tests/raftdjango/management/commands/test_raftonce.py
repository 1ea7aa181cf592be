"""`raftonce` passes on its program's arguments, output and exit status."""

from types import SimpleNamespace

import pytest
from django.core.management import CommandError, call_command

from raftdjango.backends.sqlite3 import fences
from raftdjango.exceptions import LockLost
from raftdjango.management.commands import raftonce as command_module
from raftdjango.models import JobRun, LockPlace
from raftdjango.ops.cron import job_process
from raftdjango.testing.faults import inject, unavailable

pytestmark = pytest.mark.django_db(transaction=True)


def raftonce(*command, every="1d"):
    call_command("raftonce", "--name", "report", "--every", every, "--", *command)


def test_arguments_output_and_status_are_passed_on_once(capfd):
    command = ["sh", "-c", 'echo "$@"; echo problem >&2; exit 3', "sh", "--name", "a  $b", "--"]
    with pytest.raises(SystemExit) as caught:
        raftonce(*command)
    assert caught.value.code == 3
    assert capfd.readouterr() == ("--name a  $b --\n", "problem\n")
    raftonce(*command)
    assert capfd.readouterr() == ("", "")


def test_a_signal_is_forwarded_to_the_program():
    with pytest.raises(SystemExit) as caught:
        raftonce("sh", "-c", "kill -s TERM $PPID; exec sleep 600")
    assert caught.value.code == 128 + 15


def test_a_program_that_ignores_sigterm_is_stopped_before_its_next_run(monkeypatch, capfd):
    def lose_the_lock(*args):
        with fences.unfenced():
            LockPlace.objects.all().delete()
        verify(*args)

    monkeypatch.setattr(job_process, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setattr(job_process, "KILL_DELAY_S", 0.01)
    verify = fences.verify
    monkeypatch.setattr(command_module, "wall_time", lambda: float("inf"))
    monkeypatch.setattr(fences, "verify", lose_the_lock)
    with pytest.raises(SystemExit) as caught:
        raftonce("sh", "-c", "trap '' TERM; sleep 600")
    assert JobRun.objects.get().exit_status == caught.value.code > 128
    assert "is being stopped" in capfd.readouterr().err


def test_a_program_commits_nothing_without_the_jobs_lock(monkeypatch, capfd, request):
    raftonce("printenv", fences.JOB_LOCK_VARIABLE)
    request.addfinalizer(fences._job_fences.cache_clear)
    fences._job_fences.cache_clear()
    with monkeypatch.context() as program:
        program.setenv(fences.JOB_LOCK_VARIABLE, capfd.readouterr().out)
        with pytest.raises(LockLost, match="raftonce report"):
            JobRun.objects.all().delete()
    assert JobRun.objects.exists()


def test_a_missing_program_leaves_the_due_time_to_other_machines():
    with pytest.raises(CommandError, match="full path") as caught:
        raftonce("/no/such/program")
    assert caught.value.returncode == 127
    assert not JobRun.objects.exists()


def test_without_a_majority_nothing_runs(tmp_path):
    with inject(unavailable), pytest.raises(CommandError, match="majority") as caught:
        raftonce("touch", str(tmp_path / "ran"))
    assert caught.value.returncode == 75
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize("every", ["0m", "5", "daily", "1.5h"])
def test_an_invalid_interval_is_rejected(every):
    with pytest.raises(CommandError, match="not a valid interval"):
        raftonce("true", every=every)


def test_a_late_start_claims_the_due_time_of_its_schedule(monkeypatch, settings, capfd):
    settings.TIME_ZONE = "Asia/Tokyo"
    day_s = 86400
    for now in (day_s + 80_000, day_s + 86_399, 2 * day_s, 2 * day_s + 80_000):
        monkeypatch.setattr(command_module, "time", SimpleNamespace(time=lambda now=now: now))
        call_command("raftonce", "--name=report", "--schedule=0 9 * * *", "--", "echo", str(now))
    assert capfd.readouterr().out.split() == [str(day_s + 80_000), str(2 * day_s)]
