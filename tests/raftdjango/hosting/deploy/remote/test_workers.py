"""A deploy waits for tasks and jobs, checks Celery, and manages only the site's own units."""

import itertools
from dataclasses import dataclass, field
from types import SimpleNamespace

import pytest

from raftdjango.celery import unit_status
from raftdjango.formats.data_dir.layout import CHECKS
from raftdjango.hosting.deploy import rollout
from raftdjango.hosting.deploy.config import Config
from raftdjango.hosting.deploy.remote import durable, pausing, services, workers
from raftdjango.hosting.deploy.remote.site import ownership_line
from raftdjango.hosting.deploy.remote.system import StepFailed
from raftdjango.ops.errors import OperationAborted
from tests.support.waiting import wait_until

pytestmark = pytest.mark.extended

SITE = Config(name="shop", nodes={"n1": "https://n1.invalid:7001"}).site("n1")
CELERY = "shop-celery.service"
BEAT = "shop-beat.service"
JOB = "shop-job-report.service"
TIMER = "shop-job-report.timer"
REPORTING = "\nNotifyAccess=main\n[Install]"


@dataclass
class Process:
    busy_until: float = 0
    is_exiting: bool = False
    status: str = ""
    kill_signal: str = "15"
    pid: int = field(default_factory=itertools.count(1).__next__)


class Systemd:
    """A model with a simulated clock, which fails if a busy process is stopped."""

    def __init__(self, directory):
        self.directory = directory
        self.now = 0
        self.processes = {}
        self.cleaned = []
        self.signals = []
        self.messages = []

    def add(self, unit, text="\n[Install]", **process):
        (self.directory / unit).write_text(ownership_line("shop", unit) + text)
        self.processes[unit] = Process(**process)

    def sleep(self, seconds):
        self.now += max(seconds, 1)
        for unit, process in list(self.processes.items()):
            if process.is_exiting and process.busy_until <= self.now:
                del self.processes[unit]

    def process_exists(self, pid):
        return any(process.pid == pid for process in list(self.processes.values()))

    def run(self, command, **options):
        unit = command[-1]
        process = self.processes.get(unit, Process())
        if command[1] in {"stop", "disable"}:
            for name in command[2:]:
                assert self.processes.pop(name, Process()).busy_until <= self.now
        elif command[1] == "kill":
            process.is_exiting = True
            self.signals.append(command[-2])
        elif command[1] == "clean":
            self.cleaned.append(unit)
        names = command[-2].split(",")
        properties = {
            "MainPID": str(process.pid if unit in self.processes else 0),
            "InvocationID": str(process.pid),
            "KillSignal": process.kill_signal,
            "ActiveState": "active" if unit in self.processes else "inactive",
            "StatusText": process.status,
            "ActiveEnterTimestampMonotonic": "0",
        }
        return SimpleNamespace(stdout="\n".join(properties.get(name, "") for name in names))


@pytest.fixture
def systemd(tmp_path, monkeypatch):
    model = Systemd(tmp_path)
    clock = SimpleNamespace(monotonic=lambda: model.now, sleep=model.sleep)
    monkeypatch.setattr(services, "UNIT_DIRECTORY", tmp_path)
    monkeypatch.setattr(services, "process_exists", model.process_exists)
    monkeypatch.setattr(services, "started_units", {})
    monkeypatch.setattr(type(SITE), "records", tmp_path)
    monkeypatch.setattr(durable, "write_text", lambda path, text, mode: path.write_text(text))
    monkeypatch.setattr(rollout, "time", clock)
    for module in (services, workers):
        monkeypatch.setattr(module, "run", model.run)
        monkeypatch.setattr(module, "try_run", model.run)
        monkeypatch.setattr(module, "progress", model.messages.append)
        monkeypatch.setattr(module, "time", clock)
    return model


def test_long_job_and_task_are_named_and_awaited(systemd):
    systemd.add(TIMER)
    systemd.add(BEAT)
    systemd.add(JOB, "", busy_until=400, is_exiting=True)
    systemd.add(CELERY, busy_until=800, status=f"{unit_status.FINISHING_PREFIX}shop.export[1]")
    workers.stop(SITE)
    assert not systemd.processes
    assert JOB in systemd.messages[0]
    assert "shop.export[1]" in systemd.messages[-1]
    workers.stop(SITE)


def test_task_keeps_running_after_the_limit(systemd):
    systemd.add(CELERY, busy_until=SITE.stop_timeout_s + 100)
    with pytest.raises(StepFailed, match="has left that work running"):
        workers.stop(SITE)
    assert CELERY in systemd.processes
    workers.stop(SITE)
    assert not systemd.processes


def test_worker_gets_its_own_stop_signal_only_once(systemd):
    systemd.add("shop-process-huey.service", busy_until=SITE.stop_timeout_s + 9, kill_signal="2")
    with pytest.raises(StepFailed):
        workers.stop(SITE)
    workers.stop(SITE)
    assert systemd.signals == ["--signal=2"]


def test_paused_worker_finishes_its_task_and_stays_stopped_until_it_is_resumed(
    systemd, tmp_path, monkeypatch
):
    program = tmp_path / "systemctl"
    program.write_text(f'#!/bin/sh\necho "$@" > {tmp_path}/last-command\n')
    program.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    stopped = []
    monkeypatch.setattr(services, "stop", stopped.extend)
    systemd.add(CELERY, busy_until=100)
    try:
        pausing.pause_without_waiting(SITE, [CELERY])
        assert not stopped
        systemd.sleep(100)
        wait_until(lambda: stopped == [CELERY], "the unit to be stopped")
        assert not (tmp_path / "last-command").exists()
    finally:
        pausing.resume_workers(SITE)
    assert (tmp_path / "last-command").read_text() == f"start {CELERY}\n"


def test_working_celery_needs_no_observation(systemd):
    systemd.add(TIMER)
    systemd.add(CELERY, REPORTING, status=unit_status.TAKING_TASKS)
    systemd.add(BEAT, REPORTING, status=unit_status.STANDBY)
    workers.wait_until_working(SITE, workers.start(SITE))
    assert systemd.now == 0


@pytest.mark.parametrize(
    ("status", "message"),
    [("", "its broker"), (f"{unit_status.FAILING_PREFIX}no table", "no table")],
)
def test_worker_that_takes_no_tasks_fails(systemd, status, message):
    systemd.add(CELERY, REPORTING, status=status)
    with pytest.raises(StepFailed, match=message):
        workers.wait_until_working(SITE, workers.start(SITE))


def test_process_without_a_status_is_observed(systemd):
    systemd.add("shop-process-bot.service", busy_until=3, is_exiting=True)
    with pytest.raises(StepFailed, match="exited after it was started"):
        workers.wait_until_working(SITE, workers.start(SITE))


def test_scheduler_that_exits_instead_of_taking_over_fails_the_deploy(systemd):
    machines = [SimpleNamespace(node="n1", site=SITE, call=lambda function: function(SITE))]
    systemd.add(BEAT, REPORTING, status=unit_status.ACTIVE)
    rollout.verify_celery(machines)
    assert systemd.now == 0
    systemd.add(BEAT, REPORTING, status=unit_status.STANDBY, busy_until=6, is_exiting=True)
    with pytest.raises(OperationAborted, match=f"{BEAT} is not working"):
        rollout.verify_celery(machines)


def test_only_the_units_of_the_site_are_removed(systemd, tmp_path):
    systemd.add(JOB)
    systemd.add(TIMER)
    others = {
        SITE.cutover_unit: "",
        "shop-job-copied.service": (tmp_path / JOB).read_text(),
        "shop-job-job-a.service": ownership_line("shop-job", "shop-job-job-a.service"),
    }
    for unit, text in others.items():
        (tmp_path / unit).write_text(text)
    (tmp_path / f"{JOB}.d").mkdir()
    services.remove_other_units(SITE, {})
    assert {path.name for path in tmp_path.iterdir()} == {*others, f"{JOB}.d"}


def test_results_of_the_alert_service_are_removed_with_it(systemd, tmp_path, monkeypatch):
    monkeypatch.setattr(type(SITE), "data_directory", tmp_path)
    systemd.add(SITE.alerts_unit)
    record = tmp_path / "raft/default" / CHECKS
    record.parent.mkdir(parents=True)
    record.touch()
    services.remove_other_units(SITE, {str(tmp_path / SITE.alerts_unit): ""})
    assert record.exists()
    services.remove_other_units(SITE, {})
    assert not record.exists()


def test_unit_of_the_operator_is_not_replaced(systemd, tmp_path):
    (tmp_path / JOB).write_text("[Service]")
    with pytest.raises(StepFailed, match="would replace"):
        services.check_can_install(SITE, [JOB])
    (tmp_path / JOB).unlink()
    services.check_can_install(SITE, [JOB])


def test_timer_catches_up_only_if_its_schedule_is_unchanged(systemd, tmp_path):
    systemd.add(TIMER, "OnCalendar=02:00")
    services.remove_other_units(SITE, {str(tmp_path / TIMER): "OnCalendar=02:00"})
    assert not systemd.cleaned
    services.remove_other_units(SITE, {str(tmp_path / TIMER): "OnCalendar=04:00"})
    assert systemd.cleaned == [TIMER]
