"""`jobs` lists the runs of the jobs. tests/system/cluster/test_cron.py also starts a job."""

import io
import json

import pytest
from django.core.management import CommandError, call_command

from raftdjango.cli.commands import jobs
from raftdjango.locks import lock
from raftdjango.models import JobRun
from raftdjango.ops.cron.jobs import lock_name

pytestmark = pytest.mark.django_db(transaction=True)

NOW = 1_800_000_000  # 2027-01-15 17:00 in Tokyo
HOUR_S = 3600
TABLE = """\
Job     Schedule   Next run          Last runs         Machine  Result
bill    0 4 * * *  2027-01-16 04:00  2027-01-15 16:00  n2       running (extra run)
                                     2027-01-15 04:00  n2       failed with status 3
                                     2027-01-14 04:00  n2       succeeded
report  -          -                 2027-01-15 15:00  n2       skipped
                                     2027-01-15 14:00  n2       unfinished
tidy    0 0 1 * *  2027-02-01 00:00  never
The times are in Asia/Tokyo.
"""


@pytest.fixture(autouse=True)
def declared_jobs(settings, monkeypatch):
    schedules = {"bill": "0 4 * * *", "tidy": "0 0 1 * *"}
    declared = {name: {"schedule": text, "command": "true"} for name, text in schedules.items()}
    settings.TIME_ZONE = "Asia/Tokyo"
    settings.RAFTDJANGO = settings.RAFTDJANGO | {"DEPLOY": {"JOBS": declared}}
    monkeypatch.setattr(jobs, "wall_time", lambda: NOW)


def record(job, hours_ago, status, *, sign=1):
    started_ms = sign * 1000 * (NOW - hours_ago * HOUR_S)
    JobRun.objects.create(job=job, started_ms=started_ms, machine="n2", exit_status=status)


def run(*words):
    output = io.StringIO()
    call_command("raftctl", "jobs", *words, stdout=output)
    return output.getvalue()


def test_declared_jobs_and_those_of_a_crontab_are_listed():
    for hours_ago, status in ((61, 0), (37, 0), (13, 3)):
        record("bill", hours_ago, status)
    record("bill", 1, None, sign=-1)
    record("report", 3, None)
    record("report", 2, 75)
    record("raftdjango-backup", 1, 0)
    with lock(lock_name("bill"), lease=HOUR_S):
        assert run() == TABLE
    bill, report, _ = json.loads(run("--json"))["jobs"]
    assert bill["next_run"] == "2027-01-16T04:00:00+09:00"
    assert report["schedule"] is None
    assert bill["runs"][0] == {
        "time": "2027-01-15T16:00:00+09:00",
        "machine": "n2",
        "result": "unfinished",
        "exit_status": None,
        "extra": True,
    }


def test_job_of_a_crontab_is_started_with_raftonce(capfd):
    crontab_line = ["--name=report", "--every=1d", "--", "echo", "ran"]
    with pytest.raises(CommandError, match="has no job 'report'"):
        run("--run", "report")
    call_command("raftonce", *crontab_line)
    with pytest.raises(CommandError, match="with --now after 'raftonce'"):
        run("--run", "report")
    call_command("raftonce", "--now", *crontab_line)
    assert capfd.readouterr().out == "ran\nran\n"


def test_no_job_is_started_while_the_site_is_paused(monkeypatch):
    monkeypatch.setattr(jobs, "is_site_paused", lambda: True)
    with pytest.raises(CommandError, match="jobs are paused"):
        run("--run", "bill")
