"""Set up what all releases share: the user, and its access to directories."""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import durable
from .system import progress, run, try_run

if TYPE_CHECKING:
    from pathlib import Path

    from .site import Site


def create_user(site: Site, user_id: int) -> None:
    """Create the user and the group that run the site's services."""
    progress(f"Creating the user {site.name}.")
    # --force accepts the group that an interrupted deploy has left behind.
    run(["groupadd", "--system", "--force", "--gid", str(user_id), site.name])
    options = ["--system", "--uid", str(user_id), "--gid", site.name]
    options += ["--create-home", "--home-dir", str(site.home), "--shell", "/usr/sbin/nologin"]
    run(["useradd", *options, site.name])
    durable.sync_file_systems("/etc", site.home)


def make_read_only(site: Site, directory: Path) -> None:
    """Give root a directory that the site's user has filled, and make its contents durable."""
    run(["chown", "-R", "--no-dereference", f"root:{site.name}", directory])
    run(["chmod", "-R", "g+rX,go-w", directory])
    durable.sync_file_systems(directory)


def create_probe(site: Site, path: str) -> None:
    """Create an empty file, so that other machines can tell whether they share its directory."""
    run(["touch", "--", path], user=site.name)


def has_probe(site: Site, path: str) -> bool:
    """Return whether the file from `create_probe()` is visible on this machine."""
    return try_run(["test", "-e", path], user=site.name).returncode == 0


def delete_probe(site: Site, path: str) -> None:
    """Delete the file from `create_probe()`."""
    run(["rm", "-f", "--", path], user=site.name)
