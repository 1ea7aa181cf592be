"""Find the services that have crashed since this deploy started them.

systemd restarts a service within a second, so its present state proves nothing. Each run of a unit
has its own invocation id, which is compared with the id that the deploy saw at the start. Unlike
systemd's restart counter, that comparison cannot include crashes from before the deploy.

A web server replaces its own worker processes, so their crashes appear only in its log.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from . import services
from .system import StepFailed

if TYPE_CHECKING:
    from .services import StartedUnit
    from .site import Site

WORKER_CRASH_PATTERN = re.compile(
    r"^[^/\n]*?(?:"  # The log also has the paths that visitors request, which can be any text.
    r"Worker \(pid:(\d+)\) (?:exited with code|was sent (?!SIGTERM|SIGHUP))"  # gunicorn
    r"|Worker (\d+) exited with status (?!0))",  # raftdjango.web.asgi_server
    re.MULTILINE,
)
WORKER_CRASHES_MAX = 2
"""A single request can kill a worker of a good release, for example by using too much memory."""
LOG_LINES = 2000


def check_services(site: Site) -> None:
    """Raise `StepFailed` if a service that this deploy has started has crashed."""
    for name in services.permanent_units(site, services.installed_files(site)):
        if name.endswith(".service") and (unit := services.started_units.get(name)):
            _check_main_process(site, unit)
            if name == site.web_unit:
                _check_web_workers(unit)


def _check_main_process(site: Site, unit: StartedUnit) -> None:
    try:
        unit.check()
    except StepFailed:
        # An extra process may exit on purpose, for example after a certain number of tasks.
        if not (unit.name.startswith(site.process_prefix) and unit.has_exited_cleanly()):
            raise


def _check_web_workers(unit: StartedUnit) -> None:
    count = len(set(WORKER_CRASH_PATTERN.findall(unit.read_log(LOG_LINES))))
    if count > WORKER_CRASHES_MAX:
        raise unit.failure(f"{count} worker processes of {unit.name} have crashed.")
