"""Install the distribution's Caddy without its own service, which would take port 80."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from . import durable, services
from .site import UNIT_DIRECTORY
from .system import StepFailed, run, try_run

if TYPE_CHECKING:
    from .site import Site

PACKAGE = "caddy"
UNIT = "caddy.service"
PROGRAM = Path("/usr/bin/caddy")
PACKAGE_MASK_RECORD = Path("/var/lib/systemd/deb-systemd-helper-masked", UNIT)
"""Exists if an earlier removal of the package has masked the unit."""


def is_installed_by_hand() -> bool:
    """Return whether the machine has a Caddy that the package would overwrite."""
    return PROGRAM.exists() and try_run(["dpkg-query", "--search", PROGRAM]).returncode != 0


def check_can_install() -> None:
    """Raise `StepFailed` if installing the package would affect somebody else's service."""
    if not PROGRAM.exists() and services.get_property(UNIT, "LoadState") == "loaded":
        raise StepFailed(
            f"This machine has a {UNIT} of its own, which the package {PACKAGE} would interfere "
            f"with. Make {PROGRAM} a symbolic link to that service's program, and deploy again."
        )


def mask_service(site: Site) -> None:
    """Keep the package from starting its service, both when it is installed and when upgraded."""
    if services.is_active(UNIT):
        return  # An upgrade was interrupted, and the service belongs to somebody else.
    # The package removes only a mask that it has a record of.
    durable.remove(PACKAGE_MASK_RECORD)
    run(["systemctl", "mask", UNIT])
    durable.sync_directory(UNIT_DIRECTORY)
