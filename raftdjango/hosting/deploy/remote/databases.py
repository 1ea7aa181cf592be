"""Inspect the databases without starting Django, which takes seconds.

The raftnode reports its status over HTTP if the settings use the generated `MONITORING_TOKEN`. In
any other case, including a database that is not ready, `raftctl status` gives the answer.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import installed, probes, releases
from .system import try_run

if TYPE_CHECKING:
    from .layout import Layout
    from .records import Release
    from .site import Site

FIND_RETIREMENT_SCRIPT = """
import sqlite3, sys
release, *uris = sys.argv[1:]
for uri in uris:
    execute = sqlite3.connect(f"{uri}?mode=ro", uri=True).execute
    if execute("PRAGMA table_info(raft_retired_release)").fetchall():
        if execute("SELECT 1 FROM raft_retired_release WHERE instr(id, ?)", [release]).fetchall():
            sys.exit(1)
"""


def get_statuses(site: Site, release: Release) -> dict[str, Any]:
    """Return the raftnode's status for each database, or an empty dictionary if it gives none."""
    code = installed.find_code(site, site.raftnode_unit)
    layout = code["layout"] if code else None
    return _request_statuses(site, release, layout) or releases.get_statuses(site, release)


def get_release_statuses(site: Site, release: Release) -> dict[str, Any]:
    """Return the status of each of the release's databases, or an empty dictionary on failure."""
    layout = _layout_of(site, release["id"])
    return _request_statuses(site, release, layout) or releases.get_release_statuses(site, release)


def _request_statuses(site: Site, release: Release, layout: Layout | None) -> dict[str, Any] | None:
    if layout is None:
        return None
    token = release["environment"].get("MONITORING_TOKEN", "")
    statuses = {}
    for alias, group in layout["groups"].items():
        statuses[alias] = probes.raftnode_status(site, group, token)
        if statuses[alias] is None:
            return None
    return statuses


def may_be_retired(site: Site, release_id: str) -> bool:
    """Return whether a database on this machine has retired the release, or cannot be read."""
    layout = _layout_of(site, release_id)
    if layout is None:
        return True
    uris = [Path(layout["databases"][alias]).as_uri() for alias in layout["groups"]]
    python = site.releases / release_id / ".venv/bin/python"
    command = [str(python), "-I", "-S", "-c", FIND_RETIREMENT_SCRIPT, release_id, *uris]
    return try_run(command, user=site.name).returncode != 0


def _layout_of(site: Site, release_id: str) -> Layout | None:
    build = releases.find_build(site, release_id)
    return build["layout"] if build else None
