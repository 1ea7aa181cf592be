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
from contextlib import suppress
from enum import StrEnum
from typing import TYPE_CHECKING

from . import (
    acme,
    crashes,
    durable,
    page_check,
    pausing,
    probes,
    proxy,
    raftnode,
    releases,
    server,
    services,
    static,
    visitors,
    workers,
)
from .services import StartedUnit
from .site import UNIT_DIRECTORY
from .system import StepFailed, progress, read_text, try_run
from .visitors import Diversion

if TYPE_CHECKING:
    from pathlib import Path

    from .records import Release
    from .services import Files
    from .site import Site

PAUSE_EVENT = "pause_workers"
RESUME_EVENT = "resume_workers"


class WorkerStart(StrEnum):
    """When a switch starts the machine's workers (see `deploy/switching.py`)."""

    AFTER_CHECK = "after_check"
    """After the page check, so that code which cannot even serve a page never takes a task."""
    AFTER_PAUSE = "after_pause"
    """After the page check, and after the deploy has paused the other machines' workers."""
    AT_ONCE = "at_once"
    """No later than the web server, because the release works on another machine."""


def runs_release(site: Site, release_id: str) -> bool:
    """Return whether the given release is completely installed and running."""
    return site.current_link.resolve().name == release_id and active_release(site) == release_id


def active_release(site: Site) -> str | None:
    """Return the id of the release that is completely installed and running, or None."""
    if not site.current_link.is_symlink() or _rollback_path(site).exists():
        return None
    release_id = site.current_link.readlink().name
    build = releases.find_build(site, release_id)
    if build is None or not _is_installed(site, build["files"]):
        return None
    if not raftnode.fits(site, release_id):
        return None
    units = services.permanent_units(site, build["files"])
    if services.are_active_and_enabled(units):
        return release_id if probes.is_serving(site) else None
    return None


def _is_installed(site: Site, files: Files) -> bool:
    # The proxy's configuration is completed later, which needs no restart (see `acme.py`).
    ignored = {str(site.proxy_file): ""}
    return files | ignored == services.installed_files(site) | ignored


def start_raftnode(site: Site, release_id: str) -> None:
    """Start the release's raftnode on a machine that has none running. Don't wait for peers."""
    progress("Starting the raftnode.")
    files = releases.files_of(site, release_id)
    names = map(str, (site.env_file, site.manage_script, UNIT_DIRECTORY / site.raftnode_unit))
    _save_for_rollback(site)
    services.install_files(site, {name: files[name] for name in names})
    services.stop([site.raftnode_unit])
    unit = StartedUnit(site.raftnode_unit)
    unit.wait(site, "The raftnode", lambda: probes.connection_error(site.node_url))


def check_started_raftnode(site: Site) -> None:
    """Raise `StepFailed` with the raftnode's log if this deploy has started it, and it exited."""
    if unit := services.started_units.get(site.raftnode_unit):
        unit.check()


def wait_for_raftnode(site: Site) -> None:
    """Wait until the raftnode has joined the cluster and caught up."""
    unit = StartedUnit(site.raftnode_unit)
    unit.wait(site, "The raftnode", lambda: probes.raftnode_problem(site))


def wait_for_new_raftnode(site: Site) -> None:
    """Wait like `wait_for_raftnode()`, but don't count the time that copying the data takes."""
    StartedUnit(site.raftnode_unit).wait(
        site,
        "The raftnode",
        lambda: probes.raftnode_problem(site),
        is_copying=lambda: probes.is_raftnode_copying(site),
    )


def must_restart_raftnode(site: Site, release_id: str) -> bool:
    """Return whether activating the release would stop a raftnode that is running."""
    return raftnode.restart_reason(site, release_id) is not None


def switch_raftnode(site: Site, release_id: str, *, drain: bool, is_alone: bool) -> None:
    """Switch only the raftnode to a release. If that fails, roll back and raise `StepFailed`.

    `is_alone` means that no other machine takes the visitors. The application processes then stop
    during the restart, so that requests and tasks wait instead of failing.
    """
    files = services.raftnode_files(site, releases.files_of(site, release_id))
    with Diversion(site, drain=drain) as diversion:
        try:
            if is_alone and probes.is_serving(site):
                with pausing.applications_stopped(site, diversion):
                    _replace_raftnode(site, files)
            else:
                diversion.begin()
                _replace_raftnode(site, files)
        except (StepFailed, OSError):
            diversion.end()
            raise
        _return_to_service(site, diversion)
        services.started_units[site.raftnode_unit].check()


def _replace_raftnode(site: Site, files: Files) -> None:
    previous_files = services.installed_files(site)
    try:
        _restart_raftnode(site, files)
    except (StepFailed, OSError) as error:
        outcome = "The raftnode is running the previous release again."
        try:
            _restart_raftnode(site, previous_files)
        except (StepFailed, OSError) as second_error:
            outcome = f"The previous raftnode does not work either. {second_error}"
        raise StepFailed(f"{error}\n{outcome}") from None


def _restart_raftnode(site: Site, files: Files) -> None:
    progress("Restarting the raftnode.")
    _install(site, files)
    services.stop([site.raftnode_unit])
    wait_for_raftnode(site)


def activate(
    site: Site,
    release: Release,
    uploads: dict[str, str],
    *,
    drain: bool,
    applications_only: bool,
    worker_start: WorkerStart,
) -> None:
    """Put a release into service. If that fails, roll back and raise `StepFailed`.

    `uploads` has the directories to import, by the alias of their storage.
    """
    release_id = release["id"]
    files = acme.without_new_domains(site, releases.files_of(site, release_id))
    progress("Restarting the services.")
    if visitors.is_held(site):
        # The installed code may not fit the schema, so there is nothing to return to.
        durable.write_text(_rollback_path(site), "{}", mode=0o600)
        durable.remove(site.restoring_file)
    else:
        _finish_background_work(site)
    previous_files = _save_for_rollback(site)
    keep_raftnode = raftnode.fits(site, release_id)
    if applications_only:
        files = _with_installed_raftnode(site, files)
        keep_raftnode = True
    starts_workers_first = _can_start_workers_first(site, release_id, files, uploads, worker_start)
    with Diversion(site, drain=drain) as diversion:
        try:
            if starts_workers_first:
                # Workers start slowest, because Celery waits a second for other workers to reply.
                _install_with_raftnode(site, files, keep_raftnode=True)
                workers.start(site)
                _stop_web_server(site, diversion)
            else:
                _stop_applications(site, diversion)
                # The previous code can save no more uploads now. It is still installed, so the next
                # deploy repeats an import that is interrupted.
                releases.import_uploads(site, release, uploads)
                _install_with_raftnode(site, files, keep_raftnode=keep_raftnode)
            _start(site, files, diversion, worker_start)
        except (StepFailed, OSError) as error:
            if worker_start == WorkerStart.AFTER_PAUSE:
                server.notify(RESUME_EVENT)
            # The deploy has not checked that the cluster can do without a raftnode that was kept.
            if services.running_release(site, site.raftnode_unit) == release_id:
                keep_raftnode = keep_raftnode and probes.raftnode_problem(site) is None
            outcome = _roll_back(site, previous_files, diversion, keep_raftnode=keep_raftnode)
            raise StepFailed(f"{error}\n{outcome}") from None
    releases.set_current(site, release_id)
    durable.remove(_rollback_path(site))
    if not applications_only:
        releases.prune(site)


def _finish_background_work(site: Site) -> None:
    """Stop the workers. That may take minutes, so the web server keeps serving meanwhile."""
    try:
        workers.stop(site)
    except StepFailed as error:
        workers.start(site)
        raise StepFailed(f"{error}\nThis machine keeps running the previous release.") from None
    pausing.stop_watching()


def _can_start_workers_first(
    site: Site, release_id: str, files: Files, uploads: dict[str, str], worker_start: WorkerStart
) -> bool:
    """Return whether the release may be installed while the previous web server is running.

    Stopping that server depends on the installed files, so they may differ only in the release.
    """
    if worker_start != WorkerStart.AT_ONCE or uploads or visitors.is_in_maintenance(site):
        return False
    current_id = site.current_link.resolve().name
    installed = services.installed_files(site)
    renamed = {path: text.replace(current_id, release_id) for path, text in installed.items()}
    return renamed == files and raftnode.fits(site, release_id)


def _with_installed_raftnode(site: Site, files: Files) -> Files:
    raftnode_files = services.raftnode_files(site, services.installed_files(site))
    # The raftnode's files are installed first, because its variables are about to be replaced.
    return raftnode_files | files | raftnode_files


# -- After a cutover -------------------------------------------------------------------------------


def start_after_cutover(site: Site, release_id: str) -> None:
    """Install a release, and start its web server. A failure is not rolled back."""
    files = acme.without_new_domains(site, releases.files_of(site, release_id))
    if not raftnode.fits(site, release_id):
        files = _with_installed_raftnode(site, files)
    has_proxy = str(site.proxy_file) in files
    keep_proxy = has_proxy and services.is_active(site.proxy_unit)
    if keep_proxy:
        # A reload or a restart would fail the requests that the proxy is holding.
        for path in (site.proxy_file, UNIT_DIRECTORY / site.proxy_unit):
            files[str(path)] = read_text(path) or ""
    durable.remove(_rollback_path(site))
    services.remove_other_units(site, files)
    _install(site, files)
    # A reboot deletes this file.
    durable.write_text(site.drain_file, "")
    # Visitors are waiting, and the end of the cutover reloads the units anyway.
    _wait_for_web_server(site, StartedUnit(site.web_unit, reload=False))
    if has_proxy:
        static.link_current(site)
        if not keep_proxy:
            proxy.start(site)


def complete_after_cutover(site: Site, release_id: str) -> None:
    """Do the part of a switch for which the visitors of a cutover should not wait."""
    releases.set_current(site, release_id)
    if site.alerts_unit in _application_units(site):
        services.stop([site.alerts_unit])
        StartedUnit(site.alerts_unit)
    files = acme.without_new_domains(site, releases.files_of(site, release_id))
    config = files.get(str(site.proxy_file))
    # If the unit has changed, the configuration may need another Caddy. A switch then follows.
    if config and config != read_text(site.proxy_file) and proxy.can_keep_running(site, files):
        time.sleep(visitors.NOTICE_S)  # A held request needs a moment to notice its release.
        proxy.configure(site, config)
    if raftnode.fits(site, release_id):
        releases.prune(site)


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


def _roll_back(site: Site, files: Files, diversion: Diversion, *, keep_raftnode: bool) -> str:
    """Return to the given files, and return a sentence that describes the result."""
    if site.web_unit not in services.permanent_units(site, files):
        diversion.begin()
        # A machine in maintenance still shows a page, and sends alerts.
        kept = {site.proxy_unit, site.alerts_unit} if visitors.is_in_maintenance(site) else set()
        if kept_units := [unit for unit in _application_units(site) if unit in kept]:
            try_run(["systemctl", "enable", "--now", *kept_units])
        if units := [unit for unit in _application_units(site) if unit not in kept]:
            try_run(["systemctl", "disable", "--now", *units])
            services.sync_enabled_units()
        return "This machine has no previous release to return to, so it serves no visitors."
    progress("Returning to the previous release.")
    services.started_units.clear()  # The new release's crashes must not fail the rollback.
    try:
        _stop_applications(site, diversion)
        _install_with_raftnode(site, files, keep_raftnode=keep_raftnode)
        _start(site, files, diversion, WorkerStart.AFTER_CHECK)
    except (StepFailed, OSError) as error:
        # Leave the machine as it was found. Its health URL decides whether it gets visitors.
        units = services.permanent_units(site, files)
        try_run(["systemctl", "enable", "--now", *units])
        services.sync_enabled_units()
        with suppress(StepFailed, OSError):
            proxy.reload_if_outdated(site)
        diversion.end()
        return f"The previous release was restored, but it does not work either. {error}"
    durable.remove(_rollback_path(site))
    return "This machine is back in service with the previous release."


# -- Switching -------------------------------------------------------------------------------------


def _stop_applications(site: Site, diversion: Diversion) -> None:
    """Stop the processes that need the raftnode in order to finish their work."""
    workers.stop(site)
    _stop_web_server(site, diversion)


def _stop_web_server(site: Site, diversion: Diversion) -> None:
    """Divert the visitors, and stop the web server and the alert service."""
    units = _application_units(site)
    diversion.begin()
    diversion.stop([unit for unit in (site.web_unit, site.alerts_unit) if unit in units])


def _install(site: Site, files: Files) -> None:
    services.install_files(site, files)
    if str(site.raftnode_env_file) not in files and site.raftnode_env_file.exists():
        durable.remove(site.raftnode_env_file)


def _install_with_raftnode(site: Site, files: Files, *, keep_raftnode: bool) -> None:
    """Replace the installed files, and wait until a raftnode is ready."""
    services.remove_other_units(site, files)
    _install(site, files)
    if not keep_raftnode:
        services.stop([site.raftnode_unit])
    wait_for_raftnode(site)


def _start(site: Site, files: Files, diversion: Diversion, worker_start: WorkerStart) -> None:
    """Put the machine back into service with the installed files."""
    started_workers = _start_applications(site, files, diversion, worker_start)
    if worker_start == WorkerStart.AFTER_PAUSE:
        # Visitors return last, because a rollback would leave their new tasks to the old workers.
        workers.wait_until_working(site, started_workers)
        _return_to_service(site, diversion)
    else:
        _return_to_service(site, diversion)
        workers.wait_until_working(site, started_workers)
    crashes.check_services(site)
    visitors.admit(site)


def _start_applications(
    site: Site, files: Files, diversion: Diversion, worker_start: WorkerStart
) -> list[StartedUnit]:
    """Start all units except the raftnode, and return the workers."""
    must_pause = worker_start == WorkerStart.AFTER_PAUSE
    if must_pause and not diversion.is_draining and not probes.has_peer(site):
        # The requests that wait in the socket will reach the new code before it is checked.
        server.notify_and_wait(PAUSE_EVENT)
        must_pause = False
    web = StartedUnit(site.web_unit)
    started_workers = workers.start(site) if worker_start == WorkerStart.AT_ONCE else []
    _wait_for_web_server(site, web)
    if must_pause:
        server.notify_and_wait(PAUSE_EVENT)
    if services.unit_in(files, site.proxy_unit):
        static.link_current(site)
        # A web server that listened on the proxy's port has released it by now.
        proxy.start(site)
    if services.unit_in(files, site.alerts_unit):
        StartedUnit(site.alerts_unit)
    return started_workers or workers.start(site)


def _return_to_service(site: Site, diversion: Diversion) -> None:
    diversion.end()
    progress("Back in service.")
    # A load balancer needs time to notice a drained machine before the next one is drained.
    if diversion.is_draining and site.has_balancer:
        time.sleep(site.drain_s)


def _application_units(site: Site) -> list[str]:
    units = services.permanent_units(site, services.installed_files(site))
    return [unit for unit in units if unit != site.raftnode_unit]


def _wait_for_web_server(site: Site, web: StartedUnit) -> None:
    """Wait until the web server could serve visitors if it were not draining."""

    def find_problem() -> str | None:
        status = probes.web_status(site)
        if status == "retired":
            raise StepFailed("The release does not fit the migrations of a later deploy.")
        return None if status == "draining" else f"{probes.WEB_HEALTH_PATH} reports: {status}"

    web.wait(site, "The web server", find_problem)
    if failure := page_check.find_failure(site):
        raise web.failure(failure)
