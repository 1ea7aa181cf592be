"""Stop and start the processes that run the project's code outside the web server.

A deploy never kills a task or a job, because most of them would not run again. `systemctl stop`
would do so after the unit's timeout, and cannot be canceled. So a worker only gets its stop signal,
and its unit is stopped once the process has exited. If the deploy gives up or disappears before
that, the task continues, and systemd restarts the worker afterward.

A backup that is in progress continues, because it does not use the project's models.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from . import durable, releases, services
from .services import StartedUnit
from .site import QUEUE_WORKER_COMMENT
from .system import StepFailed, progress, read_text, run, try_run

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


def find_outdated(site: Site, release_id: str, *, processes: bool | list[str]) -> list[str]:
    """Return the units that take tasks with the code of another release.

    `processes` is the value of `DEPLOY["PAUSE_WORKERS"]`.
    """
    files = releases.files_of(site, release_id)

    def takes_tasks(unit: str) -> bool:
        if isinstance(processes, bool):
            return processes
        return (
            not unit.startswith(site.process_prefix)
            or unit.removeprefix(site.process_prefix).removesuffix(".service") in processes
            or _reports_status(unit)
            # A unit that was installed by hand may not have the comment.
            or QUEUE_WORKER_COMMENT in services.installed_unit(unit) + services.unit_in(files, unit)
        )

    return [
        unit
        for unit in permanent_units(site)
        if unit.endswith(".service")
        and unit != site.beat_unit
        and services.installed_unit(unit) != services.unit_in(files, unit)
        and takes_tasks(unit)
    ]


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
    processes = ask_to_exit(site, [unit for unit in units if unit not in {*timers, site.beat_unit}])
    _stop_after_exit(site, processes, deadline)
    if site.beat_unit in units:
        services.stop([site.beat_unit])


def ask_to_exit(site: Site, units: list[str]) -> dict[str, int]:
    """Tell the units to exit when they have finished their work, and return their process ids."""
    processes = _main_processes(units)
    for unit in filter(processes.get, units):
        if _reports_status(unit):
            _send_stop_signal(unit)
        else:
            _send_stop_signal_once(site, unit)
    return processes


def _send_stop_signal_once(site: Site, unit: str) -> None:
    # Unlike Celery, most workers abort their task on a second signal, even from a later deploy.
    record = site.records / f"{unit}.signaled"
    invocation_id = services.get_property(unit, "InvocationID")
    if read_text(record) != invocation_id:
        _send_stop_signal(unit)
        with suppress(OSError):  # A full disk must not prevent a rollback.
            durable.write_text(record, invocation_id, mode=0o600)


def _send_stop_signal(unit: str) -> None:
    number = services.get_property(unit, "KillSignal")
    # This fails if the process has just exited.
    try_run(["systemctl", "kill", "--kill-who=main", f"--signal={number}", unit])


def _job_services(site: Site) -> list[str]:
    units = services.installed_units(site)
    jobs = [
        unit for unit in units if unit.startswith(site.job_prefix) and unit.endswith(".service")
    ]
    return [*jobs, site.manage_unit] if services.is_active(site.manage_unit) else jobs


def _main_processes(units: list[str]) -> dict[str, int]:
    """Return the process id of each unit, which is 0 if the unit has no process."""
    return {unit: int(services.get_property(unit, "MainPID")) for unit in units}


def _stop_after_exit(site: Site, processes: dict[str, int], deadline: float) -> None:
    next_report_at = time.monotonic() + FIRST_REPORT_S
    while processes := stop_exited(processes):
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


def stop_exited(processes: dict[str, int]) -> dict[str, int]:
    """Stop the units whose process has exited, and return the other processes."""
    running = {unit: pid for unit, pid in processes.items() if services.process_exists(pid)}
    exited = [unit for unit in processes if unit not in running]
    # A transient unit has no file, and no longer exists once its process has exited.
    services.stop(filter(services.installed_unit, exited))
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
    # The end of a cutover reloads all units once.
    reload = not services.installed_unit(site.cutover_unit)
    return [StartedUnit(unit, reload=reload) for unit in permanent_units(site)]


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
    """Return the status text of each worker and scheduler."""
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
    status = services.get_property(unit, "StatusText")
    return status if status and services.is_active(unit) else ""


def _find_problem(unit: str) -> str | None:
    return problem_in(_get_status(unit))
