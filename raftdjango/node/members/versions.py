"""Compares the software versions of machines, which they tell each other when they join and report.

Each node executes the statements of migrations itself, with SQLite and with Django's SQL functions,
which are written in Python. Different versions of these can therefore produce different tables.
Two successive releases of raftdjango are safe, because they agree on a level.
"""

from __future__ import annotations

import platform
import sqlite3
from typing import TYPE_CHECKING, Any

import django

from raftdjango import __version__

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

PACKAGE = "raftdjango"
UPGRADE_ADVICE = "They work together; upgrade the older ones, one machine at a time."
MIGRATION_ADVICE = (
    "Rows are not affected. Have the same on all machines before the next migration: each runs "
    "its statements itself."
)


def versions() -> dict[str, str]:
    """Return this machine's versions by the name of the software."""
    return {
        "SQLite": sqlite3.sqlite_version,
        "Django": django.get_version(),
        # Patch releases of Python do not matter.
        "Python": ".".join(platform.python_version_tuple()[:2]),
        PACKAGE: __version__,
    }


def differences(other: str, reported: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each version in which machine `other` differs from this one."""
    for name, mine in versions().items():
        if (its := reported.get(name)) and its != mine:
            advice = UPGRADE_ADVICE if name == PACKAGE else MIGRATION_ADVICE
            yield f"{other} has {name} {its}, and this machine {mine}. {advice}"


def mixed_releases(members: Iterable[Mapping[str, Any]]) -> str:
    """Return a warning if the members of a status run different releases, or else ""."""
    names: dict[str, list[str]] = {}
    for member in members:
        if release := (member.get("versions") or {}).get(PACKAGE):
            names.setdefault(release, []).append(member["id"])
    if len(names) < 2:
        return ""
    listed = "; ".join(f"{release} on {', '.join(ids)}" for release, ids in sorted(names.items()))
    return f"The members run different releases of {PACKAGE}: {listed}. {UPGRADE_ADVICE}"
