"""Compares the software versions that machines send in join requests and status reports.

Each node executes the SQL of a migration itself, using SQLite and the SQL functions that Django
implements in Python. Different versions of SQLite, Django or Python can therefore produce different
tables. Compatible releases of raftdjango can safely run together because they negotiate a common
format version.
"""

from __future__ import annotations

import platform
import sqlite3
from typing import TYPE_CHECKING, Any

import django

from raftdjango import __version__
from raftdjango.formats.wire.releases import major_minor

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

PACKAGE = "raftdjango"
UPGRADE_ADVICE = (
    "These releases are compatible. Upgrade the machines that run the older release, one at a time."
)
MIGRATION_ADVICE = (
    "Install the same version on all machines soon, and before the next migration, because each "
    "machine executes the migration's SQL itself."
)


def versions() -> dict[str, str]:
    """Return this machine's software versions, keyed by software name."""
    return {
        "SQLite": sqlite3.sqlite_version,
        "Django": django.get_version(),
        # Python's patch version is omitted because it does not affect replication.
        "Python": ".".join(platform.python_version_tuple()[:2]),
        PACKAGE: __version__,
    }


def version_warnings(peer: str, peer_versions: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each software version that differs between `peer` and this machine."""
    for name, local_version in versions().items():
        peer_version = peer_versions.get(name)
        if peer_version and peer_version != local_version:
            advice = UPGRADE_ADVICE if name == PACKAGE else MIGRATION_ADVICE
            yield (
                f"{peer} runs {name} {peer_version}, but this machine runs {local_version}. "
                f"{advice}"
            )


def mixed_releases_warning(members: Iterable[Mapping[str, Any]]) -> str | None:
    """Return a warning if the given members run different releases, or None otherwise."""
    names_by_release: dict[str, list[str]] = {}
    for member in members:
        member_versions = member.get("versions") or {}
        if release := member_versions.get(PACKAGE):
            names_by_release.setdefault(release, []).append(member["id"])
    if len(names_by_release) < 2:
        return None
    releases = sorted(names_by_release, key=lambda release: (major_minor(release), release))
    summary = "; ".join(f"{item} on {', '.join(names_by_release[item])}" for item in releases)
    return f"The members run different releases of {PACKAGE}: {summary}. {UPGRADE_ADVICE}"
