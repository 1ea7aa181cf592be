"""Copy the previous release's static files if `collectstatic` would produce the same files."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .system import progress, run

if TYPE_CHECKING:
    from .records import Build, Installation, Release
    from .site import Site


def compute_key(
    site: Site, release: Release, installation: Installation, report: dict[str, Any]
) -> str | None:
    """Return a key that is equal for two releases only if their `STATIC_ROOT` will be identical.

    `report` is the output of `raftctl systemd --json`.
    """
    static_root = report["paths"]["static_root"]
    # A build command could change the sources as well as the collected files.
    if release["build"] or not (release["has_static_files"] and static_root):
        return None
    directory = Path(static_root).resolve()
    is_private = directory.is_relative_to((site.releases / release["id"]).resolve())
    if not report.get("static_digest") or not is_private or any(directory.iterdir()):
        return None
    inputs = [report["static_digest"], installation["packages"], installation["reuse_key"]]
    return hashlib.sha256(ascii(inputs).encode()).hexdigest()


def copy_if_unchanged(site: Site, build: Build, previous: Build | None) -> bool:
    """Fill the build's `STATIC_ROOT` if the keys are equal, and return whether they are."""
    if previous is None or not build.get("static_key"):
        return False
    if build["static_key"] != previous.get("static_key"):
        return False
    progress("The static files have not changed.")
    directories = [item["paths"]["static_root"] for item in (previous, build)]
    # Keeping the modification times also keeps the copies in the browsers' caches valid.
    run(["cp", "-RT", "--preserve=mode,timestamps", "--", *directories], user=site.name)
    return True
