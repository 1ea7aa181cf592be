"""Maintain the links through which the proxy finds the static files of several releases.

The links have fixed names, so that a new release does not change the proxy's configuration. The
proxy tries them in order. `current` and `next` decide between files with the same name. In
addition, each release keeps one numbered link, so its files remain visible when those two change.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from . import durable, installed, releases
from .site import NUMBERED_LINKS

if TYPE_CHECKING:
    from .site import Site


def link_releases(site: Site, new_release_id: str) -> None:
    """Make the static files of a new release available, beside those of the earlier releases."""
    release_ids = [installed.web_release(site), new_release_id, *releases.by_importance(site)]
    all_roots = dict.fromkeys(_static_root(site, release_id) for release_id in release_ids)
    roots = list(filter(None, all_roots))[: len(NUMBERED_LINKS)]
    targets = {name: _target(site, name) for name in NUMBERED_LINKS}
    unlinked = [root for root in roots if root not in targets.values()]
    for name, target in targets.items():
        if target not in roots:
            _set(site, name, unlinked.pop() if unlinked else None)
    link_current(site)
    _set(site, "next", _static_root(site, new_release_id))


def link_current(site: Site) -> None:
    """Give precedence to the static files of the installed web server's release."""
    _set(site, "current", _static_root(site, installed.web_release(site)))


def _static_root(site: Site, release_id: str | None) -> Path | None:
    build = releases.find_build(site, release_id) if release_id else None
    if build is None or not build["paths"]["static_root"]:
        return None
    return Path(build["paths"]["static_root"])


def _target(site: Site, name: str) -> Path | None:
    link = site.static_links / name
    return link.readlink() if link.is_symlink() else None


def _set(site: Site, name: str, target: Path | None) -> None:
    if target == _target(site, name):
        return
    if target is None:
        durable.remove(site.static_links / name)
    else:
        durable.make_directory(site.static_links)
        durable.set_link(site.static_links / name, target)
