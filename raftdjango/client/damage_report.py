"""The file by which any process of this machine asks the raftnode to check its database.

A file reaches a raftnode that is down, too, and outlasts a restart in the middle of healing. The
raftnode removes it once the database is found sound or has been replaced.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

FILE = "damage-reported"


def report_damage(group_dir: Path) -> None:
    """Report that the database may be damaged, unless this user may not write there."""
    with suppress(OSError):
        (group_dir / FILE).touch()


def is_damage_reported(group_dir: Path) -> bool:
    """Return whether a report waits."""
    return (group_dir / FILE).exists()


def drop_damage_report(group_dir: Path) -> None:
    """Remove the report, if there is one."""
    with suppress(OSError):
        (group_dir / FILE).unlink()
