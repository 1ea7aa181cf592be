"""Compares the software versions of a joining machine with those of the member that admits it.

Each node executes the statements of migrations itself, with SQLite and with Django's SQL functions,
which are written in Python. Different versions of these can therefore produce different tables.
Different releases of raftdjango are safe, because they agree on a level.
"""

from __future__ import annotations

import platform
import sqlite3
from importlib import metadata
from typing import TYPE_CHECKING

import django

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

PACKAGE = "raftdjango"


def versions() -> dict[str, str]:
    """Return this machine's versions by the name of the software."""
    try:
        package = metadata.version(PACKAGE)
    except metadata.PackageNotFoundError:  # The package runs from a source tree.
        package = ""
    return {
        "SQLite": sqlite3.sqlite_version,
        "Django": django.get_version(),
        # Patch releases of Python do not matter.
        "Python": ".".join(platform.python_version_tuple()[:2]),
        PACKAGE: package,
    }


def differences(other: str, theirs: Mapping[str, str]) -> Iterator[str]:
    """Yield a warning for each version in which machine `other` differs from this one."""
    for name, mine in versions().items():
        its = theirs.get(name, "")
        if not its or not mine or its == mine:
            continue
        advice = (
            "They work together; have the newer one on both in the end."
            if name == PACKAGE
            else "Rows are not affected. Have the same on all machines before the next "
            "migration: each runs its statements itself."
        )
        yield f"{other} has {name} {its}, and this machine {mine}. {advice}"
