"""Create the directories that a release's settings name, and give them to the site's user.

The release's own code reports these paths. Root therefore does not hand over a directory in which
the system looks for its configuration or programs, such as a unit's directory of overrides.
"""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from . import durable
from .system import StepFailed, try_run

if TYPE_CHECKING:
    from .site import Site

SYSTEM_DIRECTORIES = (
    *(f"/{name}" for name in ("bin", "boot", "etc", "lib", "proc", "root", "run", "sbin", "sys")),
    *(f"/usr/{name}" for name in ("bin", "lib", "lib64", "libexec", "sbin", "share")),
    *(f"/usr/local/{name}" for name in ("bin", "etc", "lib", "sbin", "share")),
    *(f"/var/lib/{name}" for name in ("apt", "cloud", "dpkg", "polkit-1", "systemd")),
    "/var/cache/apt",
    "/var/spool/cron",
)
NGINX_ROOT = "/usr/share/nginx/html"
"""A common location for `STATIC_ROOT`."""


def create_directory(site: Site, directory: Path) -> None:
    """Make sure that the site's user can write to a directory.

    A directory that already has contents is never given to another owner, because it may belong to
    the system or to another site.
    """
    if _is_writable(site, directory):
        return
    resolved = directory.resolve()
    if is_reserved(site, resolved):
        try_run(["mkdir", "-p", "-m", "750", "--", resolved], user=site.name)
    else:
        # Root has no privileges on most network file systems. The error below applies.
        with suppress(PermissionError):
            durable.make_directory(resolved, 0o750)
            _give_to_user_if_empty(site, resolved)
    if not _is_writable(site, directory):
        raise StepFailed(
            f"The user {site.name} cannot write to {directory}, which your settings name. Create "
            f"that directory and give it to the user with 'chown -R {site.name}', or choose a "
            "directory that only this site uses."
        )


def is_reserved(site: Site, directory: Path) -> bool:
    """Return whether only the operator may give this directory to the site's user."""
    if any(map(directory.is_relative_to, map(Path.resolve, [site.toolchain, site.records.parent]))):
        return True
    if directory.is_relative_to("/home") and "/." in str(directory):
        return True
    exceptions = [NGINX_ROOT, *(f"{parent}/{site.name}" for parent in SYSTEM_DIRECTORIES)]
    is_in_system = any(map(directory.is_relative_to, SYSTEM_DIRECTORIES))
    return is_in_system and not any(map(directory.is_relative_to, exceptions))


def _give_to_user_if_empty(site: Site, directory: Path) -> None:
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        # The user may own a parent, and may have replaced it with a link since the check.
        opened = Path("/proc/self/fd", str(descriptor))
        if opened.resolve() == directory and not any(opened.iterdir()):
            shutil.chown(opened, site.name)
            durable.sync_directory(opened)
    finally:
        os.close(descriptor)


def _is_writable(site: Site, directory: Path) -> bool:
    # The shell's `test` asks the kernel. The program of that name from uutils, which Ubuntu ships,
    # compares the mode bits, and overlooks supplementary groups and access control lists.
    return try_run(["sh", "-c", 'test -w "$1"', "sh", directory], user=site.name).returncode == 0
