"""Stop and start the processes that run the project's code outside the web server.

A deploy never kills a task or a job, because most of them would not run again. `systemctl stop`
would do so after the unit's timeout, and cannot be canceled. So a worker only gets SIGTERM, and its
unit is stopped once the process has exited. If the deploy gives up or disappears before that, the
task continues, and systemd restarts the worker afterward.

A backup that is in progress continues, because it does not use the project's models.
"""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

from . import services
from .services import StartedUnit
from .system import StepFailed, progress, run, try_run

if TYPE_CHECKING:
    from .site import Site

POLL_INTERVAL_S = 0.1
"""This must be well below `RestartSec=`, so that a worker that has exited takes no more tasks."""
FIRST_REPORT_S = 5
REPORT_INTERVAL_S = 30
OBSERVATION_S = 5
"""How long a process that reports no status must keep running in order to count as working."""
# The status texts of `raftdjango/celery/unit_status.py`.
ACTIVE = "Active"
FINISHING_PREFIX = "Finishing "
FAILING_PREFIX = "Failing: "


def permanent_units(site: Site) -> list[str]:
    """Return the installed services and timers that run such processes."""
    others = {site.raftnode_unit, site.web_unit, site.proxy_unit, site.alerts_unit}
    units = services.permanent_units(site, services.installed_files(site))
    return [unit for unit in units if unit not in others]


# -- Stopping --------------------------------------------------------------------------------------


def stop(site: Site) -> None:
    """Stop the processes, and wait until they have finished their work.

    If that takes too long, leave the work running and raise `StepFailed`.
    """
    deadline = time.monotonic() + site.stop_timeout_s
    units = permanent_units(site)
    timers = [unit for unit in units if unit.endswith(".timer")]
    services.stop(timers)
    # The jobs come first, because a job may be waiting for the result of a task.
    _stop_after_exit(site, _main_processes(_job_services(site)), deadline)
    if site.beat_unit in units:
        run(["systemctl", "stop", "--no-block", site.beat_unit])
    processes = _main_processes([unit for unit in units if unit not in {*timers, site.beat_unit}])
    for unit in processes:
        # This fails if the unit has no process.
        try_run(["systemctl", "kill", "--kill-who=main", unit])
    _stop_after_exit(site, processes, deadline)
    if site.beat_unit in units:
        services.stop([site.beat_unit])


def _job_services(site: Site) -> list[str]:
    units = services.installed_units(site)
    return [
        unit for unit in units if unit.startswith(site.job_prefix) and unit.endswith(".service")
    ]


def _main_processes(units: list[str]) -> dict[str, int]:
    """Return the process id of each unit, which is 0 if the unit has no process."""
    return {unit: int(services.get_property(unit, "MainPID")) for unit in units}


def _stop_after_exit(site: Site, processes: dict[str, int], deadline: float) -> None:
    next_report_at = time.monotonic() + FIRST_REPORT_S
    while processes := _stop_exited(processes):
        now = time.monotonic()
        if now > deadline:
            raise StepFailed(
                f"{_describe_work(processes)} This command has waited for {site.stop_timeout_s} "
                "seconds, and has left that work running. Try again when the work has finished, or "
                "raise DEPLOY['STOP_TIMEOUT_S']. To abort the work instead, run 'sudo systemctl "
                f"kill --signal=KILL {' '.join(processes)}' on this machine."
            )
        if now > next_report_at:
            progress(f"{_describe_work(processes)} Waiting up to {deadline - now:.0f} seconds.")
            next_report_at = now + REPORT_INTERVAL_S
        time.sleep(POLL_INTERVAL_S)


def _stop_exited(processes: dict[str, int]) -> dict[str, int]:
    """Stop the units whose process has exited, and return the other processes."""
    current = _main_processes(list(processes))
    running = {unit: pid for unit, pid in processes.items() if pid and pid == current[unit]}
    services.stop(unit for unit in processes if unit not in running)
    return running


def _describe_work(processes: dict[str, int]) -> str:
    sentences = []
    for unit in processes:
        status = services.get_property(unit, "StatusText")
        if status.startswith(FINISHING_PREFIX):
            sentences.append(f"{unit} is still finishing {status.removeprefix(FINISHING_PREFIX)}.")
        else:
            sentences.append(f"{unit} is still running.")
    return " ".join(sentences)


# -- Starting --------------------------------------------------------------------------------------


def start(site: Site) -> list[StartedUnit]:
    """Enable and start the units, without waiting for them."""
    return [StartedUnit(unit) for unit in permanent_units(site)]


def wait_until_working(site: Site, units: list[StartedUnit]) -> None:
    """Raise `StepFailed` unless the units that `start()` has returned are doing their work."""
    for unit in units:
        if _reports_status(unit.name):
            unit.wait(site, unit.name, partial(_find_problem, unit.name))
        elif unit.name.endswith(".service"):
            time.sleep(max(0, OBSERVATION_S - services.uptime_s(unit.name)))
    for unit in units:
        unit.check()


def get_statuses(site: Site) -> dict[str, str]:
    """Return the status text of each worker and scheduler, except for those of release 0.5."""
    units = filter(_reports_status, permanent_units(site))
    return {unit: _get_status(unit) for unit in units}


def problem_in(status: str) -> str | None:
    """Return the reason why a process with this status text is not working, or None."""
    if status.startswith(FAILING_PREFIX):
        return status.removeprefix(FAILING_PREFIX)
    return None if status else "it has not finished starting, or cannot reach its broker"


def _reports_status(unit: str) -> bool:
    return "\nNotifyAccess=main\n" in services.installed_unit(unit)


def _get_status(unit: str) -> str:
    # systemd keeps the text of a process that has exited.
    return services.get_property(unit, "StatusText") if services.is_active(unit) else ""


def _find_problem(unit: str) -> str | None:
    return problem_in(_get_status(unit))
