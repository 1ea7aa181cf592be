"""Decide whether the running raftnode can stay in service for another release.

It can if both releases have the same fingerprint (see `hosting/fingerprint/`) and equivalent units.
The new release's unit is installed in either case, so a raftnode that stays moves to the current
release whenever it next starts. Until then, `releases.prune()` keeps the release in which it runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from . import releases, services

if TYPE_CHECKING:
    from .releases import Build
    from .site import Site

CHANGES_NAMED_MAX = 5


def fits(site: Site, release_id: str) -> bool:
    """Return whether a raftnode is running, and is equivalent to the raftnode of the release."""
    return _find_difference(site, release_id) is None


def restart_reason(site: Site, release_id: str) -> str | None:
    """Return why the release would restart a running raftnode, or None if it would not.

    For a release that has not been built yet, None only means that no reason is known.
    """
    return _find_difference(site, release_id) if services.is_active(site.raftnode_unit) else None


def _find_difference(site: Site, release_id: str) -> str | None:
    running_id = services.running_release(site, site.raftnode_unit)
    if running_id == release_id:
        return None
    running = releases.find_build(site, running_id) if running_id else None
    if running is None:
        return "It was not started by a deploy."
    wanted = releases.find_build(site, release_id) or running
    for build in (wanted, running):
        if "fingerprint" not in build:
            return "An earlier version of raftdjango built one of the two releases."
        if reason := build["fingerprint"]["restart_reason"]:
            return reason
    return _describe_changes(_inputs(site, running), _inputs(site, wanted))


def _inputs(site: Site, build: Build) -> dict[str, str]:
    unit = services.unit_in(build["files"], site.raftnode_unit)
    return {
        **build["fingerprint"]["digests"],
        "the environment": build["files"][str(site.env_file)],
        "its unit": unit.replace(build["release"]["id"], ""),
    }


def _describe_changes(old: dict[str, str], new: dict[str, str]) -> str | None:
    names = [name for name in new | old if old.get(name) != new.get(name)]
    if len(names) > CHANGES_NAMED_MAX:
        names[CHANGES_NAMED_MAX:] = [f"and {len(names) - CHANGES_NAMED_MAX} more"]
    return f"The release changes {', '.join(names)}." if names else None
