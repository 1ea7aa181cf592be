"""Finds the backups that restores and cutovers make, so that they can be undone."""

from __future__ import annotations

from contextlib import suppress
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout

if TYPE_CHECKING:
    from collections.abc import Iterable
    from pathlib import Path

UNDO_BACKUP_DAYS = 30
"""The age after which the raftnode may delete an undo backup."""
_TIME_FORMAT = "%Y%m%dT%H%M%S%f"


def new_undo_backup(group_dir: Path) -> Path:
    """Return the path for an undo backup that is made now."""
    return group_dir / layout.UNDO_BACKUP.format(f"{datetime.now(UTC):{_TIME_FORMAT}}")


def undo_backups(group_dir: Path) -> dict[Path, float]:
    """Return the Unix time of each undo backup, omitting any that an operator has renamed."""
    pattern = layout.UNDO_BACKUP.format(f"{'[0-9]' * 8}T{'[0-9]' * 12}")
    return _times(group_dir.glob(pattern), layout.UNDO_BACKUP.format(_TIME_FORMAT))


def cutover_directory(database: Path, group: str) -> Path:
    """Return the directory in which a cutover stored its backups up to release 0.7."""
    return database.parent / "before-migration" / group


def cutover_backups(database: Path, group: str) -> dict[Path, float]:
    """Return the Unix time of each cutover's backup, omitting any that an operator has renamed."""
    times: dict[Path, float] = {}
    for path in cutover_directory(database, group).glob("*.sqlite3"):
        index = path.stem.rpartition("-")[2]
        if index.isdecimal():
            times |= _times([path], f"%Y%m%d-%H%M%S-{index}.sqlite3")
    return times


def _times(paths: Iterable[Path], name_format: str) -> dict[Path, float]:
    times = {}
    for path in paths:
        with suppress(ValueError):
            times[path] = datetime.strptime(path.name, name_format).replace(tzinfo=UTC).timestamp()
    return times
