"""A marker file that reveals whether a power failure may have undone commits in a database.

A member's commits are durable in its Raft log, and reach the disk in its database only later. While
a raftnode uses the database, the marker therefore contains the machine's boot id. A clean stop
syncs the database and removes the marker. A marker from an earlier boot means that the database may
be behind the log, and it stays until a raftnode has reapplied the log.
"""

from __future__ import annotations

from functools import cache
from pathlib import Path

from raftdjango.formats.data_dir import layout
from raftdjango.utils.files import durable


def must_reapply_log(group_dir: Path) -> bool:
    """Return whether the machine shut down uncleanly, and the log has not been reapplied since."""
    try:
        return (group_dir / layout.BOOT_MARKER).read_bytes() != boot_id()
    except OSError:
        return False


def record_boot(group_dir: Path) -> None:
    """Record that the database may have unsynced commits from the current boot, and no other."""
    durable.write_atomically(group_dir / layout.BOOT_MARKER, boot_id())


def record_clean_stop(group_dir: Path) -> None:
    """Record that the database has been synced, and receives no further commits."""
    if not must_reapply_log(group_dir):
        durable.remove(group_dir / layout.BOOT_MARKER)


@cache
def boot_id() -> bytes:
    """Return the Linux boot id, which changes on every reboot, or b"" if it is unavailable."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return b""
