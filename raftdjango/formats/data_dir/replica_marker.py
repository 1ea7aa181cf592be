"""A marker file that distinguishes a replica's data directory from a member's."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.utils.advice import OWN_TOOLS, instruction
from raftdjango.utils.files import durable

if TYPE_CHECKING:
    from pathlib import Path

MARKER_TEXT = "This is the DATA_DIR of a replica: manage.py raftnode --follow URL\n"


def is_replica(data_dir: Path) -> bool:
    """Return whether a replica has ever been started on this data directory."""
    # Use `os.path.exists()` because `Path.exists()` can raise `PermissionError`.
    return os.path.exists(data_dir / layout.REPLICA_MARKER)  # noqa: PTH110


def mark_as_replica(data_dir: Path) -> None:
    """Record that the data directory belongs to a replica."""
    if not is_replica(data_dir):
        durable.write_atomically(data_dir / layout.REPLICA_MARKER, MARKER_TEXT)


def check_not_replica(data_dir: Path) -> None:
    """Raise `StartupError` if the data directory belongs to a replica."""
    if is_replica(data_dir):
        raise StartupError(
            f"{data_dir} is the DATA_DIR of a replica. Start the replica with "
            f"'{OWN_TOOLS.command('manage', 'raftnode', '--follow', 'URL')}'. To make this "
            f"machine a member instead, {instruction('set-aside', '--all')}."
        )
