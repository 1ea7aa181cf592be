"""A marker file that any local process can create to request an integrity check from the raftnode.

A file is used instead of a message because it also works while the raftnode is down, and because it
survives a restart during a repair. The raftnode removes the file once the database has passed the
check or has been replaced.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from pathlib import Path


def report_corruption(group_dir: Path) -> None:
    """Report that the database may be corrupt. Do nothing if the file cannot be written."""
    with suppress(OSError):
        request_integrity_check(group_dir)


def request_integrity_check(group_dir: Path) -> None:
    """Create the same report, but raise `OSError` if the file cannot be written."""
    durable.create_marker(group_dir / layout.CORRUPTION_REPORT)


def is_corruption_reported(group_dir: Path) -> bool:
    """Return whether a corruption report is pending."""
    return (group_dir / layout.CORRUPTION_REPORT).exists()


def remove_corruption_report(group_dir: Path) -> None:
    """Remove the corruption report if it exists."""
    with suppress(OSError):
        # A report that reappears after a power failure only causes another check.
        unsynced.remove(group_dir / layout.CORRUPTION_REPORT)
