"""Run the installed release's management commands, and restart its processes, for `raftsite`."""

from __future__ import annotations

from typing import TYPE_CHECKING, TypedDict

from . import services, workers
from .system import progress, run, try_run

if TYPE_CHECKING:
    from .site import Site


class Result(TypedDict):
    status: int
    stdout: str
    stderr: str


def manage(site: Site, arguments: list[str]) -> Result:
    """Run a management command without any input."""
    result = try_run([site.manage_script, *arguments], user=site.name)
    return {"status": result.returncode, "stdout": result.stdout, "stderr": result.stderr}


def restart_applications(site: Site) -> None:
    """Restart the web server and the workers, unless they are stopped."""
    candidates = [site.web_unit, *workers.permanent_units(site)]
    if units := [unit for unit in candidates if services.is_active(unit)]:
        progress("Restarting the web server and the workers.")
        run(["systemctl", "try-restart", *units])
