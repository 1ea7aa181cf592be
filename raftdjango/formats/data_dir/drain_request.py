"""The file with which a raftnode asks the machine's processes to let their readers drain.

The file exists while SQLite's write-ahead log cannot be emptied. It is only a hint, so neither side
depends on the other. See `node/database/reader_drain.py` and `backends/sqlite3/long_readers.py`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import unsynced
from raftdjango.utils.wall_clock import wall_time

if TYPE_CHECKING:
    from pathlib import Path


def request_drain(group_dir: Path) -> None:
    """Make the request, or renew it because the oldest reader has ended."""
    with suppress(OSError):
        unsynced.touch(group_dir / layout.DRAIN_REQUEST)


def withdraw_drain_request(group_dir: Path) -> None:
    """End the request, if there is one."""
    with suppress(OSError):
        unsynced.remove(group_dir / layout.DRAIN_REQUEST)


def drain_request_age_s(group_dir: Path) -> float | None:
    """Return how long the raftnode has waited for the same reader, or None if it is not waiting."""
    try:
        return wall_time() - (group_dir / layout.DRAIN_REQUEST).stat().st_mtime
    except OSError:
        return None
