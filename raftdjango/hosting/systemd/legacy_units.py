"""Find the units of a site that was set up by hand with release 0.5.

Later releases take defaults from `DEPLOY`, run ASGI projects, and find more Celery apps. A script
that regenerates its units must not rename them, or add a service that the operator already runs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from raftdjango.hosting.deploy import legacy
from raftdjango.hosting.deploy.remote.site import UNIT_DIRECTORY

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.settings.deploy import DeploySettings


@dataclass(frozen=True)
class InstalledUnits:
    """The installed units that have a given prefix."""

    name: str

    def read(self, service: str) -> str:
        """Return the text of a service's unit, or an empty string if it cannot be read."""
        try:
            return (UNIT_DIRECTORY / f"{self.name}-{service}.service").read_text("utf-8", "replace")
        except OSError:
            return ""


def find(name: str, directory: Path, deploy: DeploySettings) -> InstalledUnits | None:
    """Return the units that run the code in a directory, unless the site is newer than 0.5."""
    if legacy.has_newer_settings(deploy) and not deploy.legacy:
        return None
    units = InstalledUnits(name or directory.name)
    runs_here = f"WorkingDirectory={directory}" in units.read("raftnode").splitlines()
    return units if runs_here and not units.read("proxy") else None
