"""Switch a machine to a release, and back to the previous one if the release does not start.

A machine runs whichever release its installed files name (see `services.Files`). Before the first
of those files is replaced, all of them are saved in the rollback record. That record is deleted
only when the machine is in service again. So if the machine loses power during a switch, the next
deploy sees that the switch is unfinished, repeats it, and can still return to the last good state.

The raftnode can also be switched before or after the application processes. In between, it has an
environment file of its own, so that every service can restart with the variables of its release.
"""

from __future__ import annotations

import json
import time
from http import HTTPStatus
from typing import TYPE_CHECKING

from . import durable, probes, releases, services
from .services import StartedUnit
from .site import UNIT_DIRECTORY
from .system import StepFailed, progress, read_text, try_run

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from .releases import Release
    from .services import Files
    from .site import Site

POLL_INTERVAL_S = 0.25
REPORT_INTERVAL_S = 15
OBSERVATION_MIN_S = 5
"""How long the services must keep running before the machine counts as deployed."""


def active_release(site: Site) -> str | None:
    """Return the id of the release that is completely installed and running, or None."""
    if not site.current_link.is_symlink() or _rollback_path(site).exists():
        return None
    release_id = site.current_link.readlink().name
    build = releases.find_build(site, release_id)
    if build is None or build["files"] != services.installed_files(site):
        return None
    if not services.runs_in(site.raftnode_unit, site.releases / release_id):
        return None
    units = services.permanent_units(site, build["files"])
    if all(services.is_active(unit) and services.is_enabled(unit) for unit in units):
        return release_id if probes.is_serving(site) else None
    return None


def start_raftnode(site: Site, release_id: str) -> None:
    """Start the release's raftnode on a machine that has none running. Don't wait for peers."""
    progress("Starting the raftnode.")
    files = _files_of(site, release_id)
    names = map(str, (site.env_file, site.manage_script, UNIT_DIRECTORY / site.raftnode_unit))
    _save_for_rollback(site)
    services.install_files(site, {name: files[name] for name in names})
    services.stop([site.raftnode_unit])
    raftnode = StartedUnit(site.raftnode_unit)
    _wait(site, raftnode, "The raftnode", lambda: probes.connection_error(site.node_url))


def wait_for_raftnode(site: Site) -> None:
    """Wait until the raftnode has joined the cluster and caught up."""
    raftnode = StartedUnit(site.raftnode_unit)
    _wait(site, raftnode, "The raftnode", lambda: probes.raftnode_problem(site))


def must_restart_raftnode(site: Site, release_id: str) -> bool:
    """Return whether activating the release would stop a raftnode that is running."""
    unit = site.raftnode_unit
    return services.is_active(unit) and not services.runs_in(unit, site.releases / release_id)


def switch_raftnode(site: Site, release_id: str) -> None:
    """Restart only the raftnode with a release. If that fails, roll back and raise `StepFailed`."""
    files = services.raftnode_files(site, _files_of(site, release_id))
    previous_files = services.installed_files(site)
    _drain(site)
    progress("Restarting the raftnode.")
    try:
        _restart_raftnode(site, files)
    except (StepFailed, OSError) as error:
        outcome = "The raftnode is running the previous release again."
        try:
            _restart_raftnode(site, previous_files)
        except (StepFailed, OSError) as second_error:
            outcome = f"The previous raftnode does not work either. {second_error}"
        raise StepFailed(f"{error}\n{outcome}") from None
    finally:
        durable.remove(site.drain_file)


def _restart_raftnode(site: Site, files: Files) -> None:
    _install(site, files)
    services.stop([site.raftnode_unit])
    wait_for_raftnode(site)
    _return_to_service(site, [StartedUnit(site.raftnode_unit)])


def activate(
    site: Site, release: Release, uploads: dict[str, str], *, applications_only: bool = False
) -> None:
    """Put a release into service. If that fails, roll back and raise `StepFailed`.

    `uploads` has the directories to import, by the alias of their storage.
    """
    release_id = release["id"]
    files = _files_of(site, release_id)
    previous_files = _save_for_rollback(site)
    keep_raftnode = services.runs_in(site.raftnode_unit, site.releases / release_id)
    if applications_only:
        raftnode_files = services.raftnode_files(site, services.installed_files(site))
        # The raftnode's files are installed first, because its variables are about to be replaced.
        files = raftnode_files | files | raftnode_files
        keep_raftnode = True
    try:
        _stop_applications(site)
        # The previous code can save no more uploads now. It is still installed, so the next deploy
        # repeats an import that is interrupted.
        releases.import_uploads(site, release, uploads)
        _start(site, files, keep_raftnode=keep_raftnode)
    except (StepFailed, OSError) as error:
        # The deploy has not checked that the cluster can do without a raftnode that was kept.
        keep_raftnode = keep_raftnode and probes.raftnode_problem(site) is None
        outcome = _roll_back(site, previous_files, keep_raftnode=keep_raftnode)
        raise StepFailed(f"{error}\n{outcome}") from None
    durable.set_link(site.current_link, site.releases / release_id)
    durable.remove(_rollback_path(site))
    if not applications_only:
        releases.prune(site, release_id)


def _files_of(site: Site, release_id: str) -> Files:
    build = releases.find_build(site, release_id)
    assert build is not None
    return build["files"]


# -- Rolling back ----------------------------------------------------------------------------------


def _rollback_path(site: Site) -> Path:
    return site.records / "rollback.json"


def _save_for_rollback(site: Site) -> Files:
    """Return the files with which the machine was last in service, saving them if necessary."""
    if saved := read_text(_rollback_path(site)):
        return dict(json.loads(saved))
    files = services.installed_files(site)
    durable.write_text(_rollback_path(site), json.dumps(files), mode=0o600)
    return files


def _roll_back(site: Site, files: Files, *, keep_raftnode: bool) -> str:
    """Return to the given files, and return a sentence that describes the result."""
    if site.web_unit not in services.permanent_units(site, files):
        _drain(site)
        if units := _application_units(site):
            try_run(["systemctl", "disable", "--now", *units])
            services.sync_enabled_units()
        return "This machine has no previous release to return to, so it serves no visitors."
    progress("Returning to the previous release.")
    try:
        _stop_applications(site)
        _start(site, files, keep_raftnode=keep_raftnode)
    except (StepFailed, OSError) as error:
        # Leave the machine as it was found. Its health URL decides whether it gets visitors.
        units = services.permanent_units(site, files)
        try_run(["systemctl", "enable", "--now", *units])
        services.sync_enabled_units()
        durable.remove(site.drain_file)
        return f"The previous release was restored, but it does not work either. {error}"
    durable.remove(_rollback_path(site))
    return "This machine is back in service with the previous release."


# -- Switching -------------------------------------------------------------------------------------


def _stop_applications(site: Site) -> None:
    _drain(site)
    progress("Restarting the services.")
    # The application processes need the raftnode in order to finish their work.
    services.stop(_application_units(site))


def _install(site: Site, files: Files) -> None:
    services.install_files(site, files)
    if str(site.raftnode_env_file) not in files and site.raftnode_env_file.exists():
        durable.remove(site.raftnode_env_file)


def _start(site: Site, files: Files, *, keep_raftnode: bool) -> None:
    """Install the files, and put the machine back into service."""
    services.remove_other_units(site, files)
    _install(site, files)
    if not keep_raftnode:
        services.stop([site.raftnode_unit])
    wait_for_raftnode(site)
    web = _start_web_server(site)
    # Celery starts last, so that code which cannot even serve a page never takes a task.
    started = [StartedUnit(unit) for unit in services.permanent_units(site, files)]
    _return_to_service(site, [web, *started])


def _return_to_service(site: Site, units: list[StartedUnit]) -> None:
    durable.remove(site.drain_file)
    progress("Back in service. Watching the services.")
    # The load balancer needs this time to notice the machine before the next one is drained.
    time.sleep(max(site.drain_s, OBSERVATION_MIN_S))
    for unit in units:
        unit.check()


def _application_units(site: Site) -> list[str]:
    units = services.permanent_units(site, services.installed_files(site))
    return [unit for unit in units if unit != site.raftnode_unit]


def _drain(site: Site) -> None:
    """Make the health URL fail, and wait until the load balancer has stopped sending visitors."""
    was_serving = probes.is_serving(site)
    durable.write_text(site.drain_file, "")
    if was_serving:
        progress(f"Draining for {site.drain_s} seconds.")
        time.sleep(site.drain_s)


def _start_web_server(site: Site) -> StartedUnit:
    """Start the web server, and wait until it could serve visitors if it were not draining."""

    def find_problem() -> str | None:
        status = probes.web_status(site)
        return None if status == "draining" else f"{probes.WEB_HEALTH_PATH} reports: {status}"

    web = StartedUnit(site.web_unit)
    _wait(site, web, "The web server", find_problem)
    response = probes.get_page(site, site.check_path)
    if response is None or _is_failure(response.status):
        outcome = probes.NO_RESPONSE if response is None else f"HTTP {response.status}"
        raise web.failure(
            f"The web server failed to serve {site.check_path} ({outcome}). To check a different "
            "page, set DEPLOY['CHECK_PATH']."
        )
    return web


def _is_failure(status: int) -> bool:
    # Django responds with 400 to every request if ALLOWED_HOSTS does not match.
    return status == HTTPStatus.BAD_REQUEST or status >= HTTPStatus.INTERNAL_SERVER_ERROR


def _wait(
    site: Site, unit: StartedUnit, subject: str, find_problem: Callable[[], str | None]
) -> None:
    """Wait until `find_problem()` returns None. Fail as soon as the unit exits."""
    started_at = time.monotonic()
    next_report_at = started_at + REPORT_INTERVAL_S
    while problem := find_problem():
        unit.check()
        now = time.monotonic()
        if now > started_at + site.timeout_s:
            raise unit.failure(
                f"{subject} was not ready after {site.timeout_s} seconds ({problem.rstrip('.')}). "
                "If it only needs more time, raise DEPLOY['TIMEOUT_S']."
            )
        if now > next_report_at:
            progress(f"{subject} is not ready yet ({problem.rstrip('.')}).")
            next_report_at = now + REPORT_INTERVAL_S
        time.sleep(POLL_INTERVAL_S)
