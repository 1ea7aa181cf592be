"""The paths that the backup and restore commands share."""

from __future__ import annotations

from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


def database_backup_path(directory: Path, alias: str) -> Path:
    """Return the path at which `backup --all` saves a database."""
    return directory / f"{alias}.sqlite3"


@contextmanager
def scratch_directory() -> Iterator[Path]:
    """Yield a private temporary directory."""
    with TemporaryDirectory(prefix="raftctl-") as directory:
        yield Path(directory)
