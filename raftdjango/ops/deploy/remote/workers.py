"""Stop and start the processes that run the project's code outside the web server."""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import services
from .services import StartedUnit

if TYPE_CHECKING:
    from .site import Site


def permanent_units(site: Site) -> list[str]:
    """Return the installed services and timers that run such processes."""
    others = {site.raftnode_unit, site.web_unit, site.proxy_unit, site.alerts_unit}
    units = services.permanent_units(site, services.installed_files(site))
    return [unit for unit in units if unit not in others]


def stop(site: Site) -> None:
    """Stop the processes, and wait until they have finished their work."""
    services.stop(permanent_units(site))


def start(site: Site) -> list[StartedUnit]:
    """Enable and start the units, without waiting for them."""
    return [StartedUnit(unit) for unit in permanent_units(site)]


def wait_until_working(site: Site, units: list[StartedUnit]) -> None:
    """Raise `StepFailed` unless the units that `start()` has returned are doing their work."""
    for unit in units:
        unit.check()
