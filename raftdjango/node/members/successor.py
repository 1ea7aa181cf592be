"""Creates a new incarnation for a machine whose log or identity file is corrupt.

Such a node may have lost the record of its votes and acknowledgments, so it must never act under
its former identity again. Instead, the machine replaces its old membership by joining under a new
incarnation, which a majority of the other voters must commit. The leader promotes the new member to
a voter once it has caught up.

No files are moved until the snapshot has been downloaded. After that, the following steps run:

1. The log is quarantined. From then on, the old identity has no log and is treated as corrupt.
2. The new identity, which is kept in the `successor` directory, replaces the old identity.
3. The snapshot is installed.

A crash between any two steps is safe, because the old incarnation never has a usable log again and
the new incarnation has never voted.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.conf import database_arguments
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.system_tables.schema import AppliedState
from raftdjango.formats.wire.peer_pb2 import Join
from raftdjango.node.errors import LogLost, StartupError
from raftdjango.node.raft.watermarks import mark_entries_lost, remove_watermarks
from raftdjango.node.startup_checks import check_database_owner
from raftdjango.utils.advice import instruction
from raftdjango.utils.files import durable, unsynced

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftdjango.formats.data_dir.identity import Identity
    from raftdjango.formats.system_tables.members import MemberRow
    from raftdjango.node.context import Context


class Successor:
    """The new identity under which this machine rejoins the cluster."""

    def __init__(
        self, context: Context, applied: AppliedState, members: Sequence[MemberRow]
    ) -> None:
        """Create the new incarnation, or reuse the incarnation from an earlier attempt.

        `applied` and `members` are the values that `read_stored_state` read from the database.
        """
        self._context = context
        self.directory = context.directory / layout.SUCCESSOR_DIR
        self._has_taken_over = False
        self._quarantined_log: Path | None = None
        row = _find_member(members, context.machine)
        former_incarnation, self.cluster_id = self._find_former_identity(applied, row)
        self._prepare_new_identity(former_incarnation)
        is_observer = row is not None and row.role is MemberRole.OBSERVER
        self.join_request = Join(
            url=context.settings.url, observer=is_observer, replaces=former_incarnation
        )

    def take_over(self) -> Path | None:
        """Quarantine the log and switch to the new identity. Return the log's new path, if any.

        This method blocks and is idempotent, so the installation of the snapshot can be retried
        if the database is locked.
        """
        if self._has_taken_over:
            return self._quarantined_log
        group_dir = self._context.directory
        # The log files are moved one at a time. Mark the log as lost first, so that the files that
        # remain after a crash are not mistaken for a complete log.
        mark_entries_lost(group_dir)
        self._quarantined_log = quarantine_log(group_dir)
        write_identity(group_dir, self._open_identity(self.directory))
        durable.remove_tree(self.directory)
        remove_watermarks(group_dir)
        self._has_taken_over = True
        return self._quarantined_log

    def _find_former_identity(
        self, applied: AppliedState, row: MemberRow | None
    ) -> tuple[bytes, bytes]:
        """Return this machine's former incarnation and its cluster id.

        If the identity file is corrupt, fall back to the values in the database.
        """
        context = self._context
        try:
            identity = self._open_identity(context.directory)
        except LogLost as error:
            if row is None or not row.incarnation or applied.group_name != context.name:
                raise StartupError(
                    f"This node cannot start. {error.reason} The node's former identity cannot be "
                    f"determined from {context.database}. To join the cluster again, "
                    f"{instruction('set-aside', *database_arguments(context.name))}, and then "
                    f"{instruction('join')}."
                ) from error
            return row.incarnation, applied.cluster_id or b""
        check_database_owner(context.database, applied, identity, context.directory)
        return identity.incarnation, identity.cluster_id

    def _prepare_new_identity(self, former_incarnation: bytes) -> None:
        """Ensure that the successor directory contains an unused identity for this cluster."""
        identity = None
        with suppress(LogLost):
            identity = self._open_identity(self.directory)
        if identity is None or identity.incarnation == former_incarnation:
            # The identity file is corrupt, or a crash left behind a previously used identity.
            durable.remove_tree(self.directory)
            identity = self._open_identity(self.directory)
        write_identity(self.directory, with_cluster(identity, self.cluster_id))

    def _open_identity(self, directory: Path) -> Identity:
        return open_identity(directory, group=self._context.name, node_id=self._context.machine)


def _find_member(members: Sequence[MemberRow], name: str) -> MemberRow | None:
    """Return the member with the given name, ignoring members that are being removed."""
    for row in members:
        if member_name(row.node_id) == name and row.role is not MemberRole.LEAVING:
            return row
    return None


def quarantine_log(group_dir: Path) -> Path | None:
    """Move the log to a quarantine directory and delete the state files that depend on it.

    Return the quarantine directory, or None if there was no log.
    """
    log_dir = group_dir / layout.LOG_DIR
    log_files = sorted(path for path in log_dir.glob("*") if path.name != layout.LOG_LOCK)
    quarantine_dir = None
    if log_files:
        quarantine_dir = group_dir / layout.FIRST_CORRUPT_LOG_DIR
        if quarantine_dir.exists():
            quarantine_dir = group_dir / layout.LATEST_CORRUPT_LOG_DIR
            unsynced.remove_tree(quarantine_dir)
        # Move the files rather than the directory. The log directory may be a symbolic link to
        # another disk, and the new log must be created on that disk too.
        durable.make_directory(quarantine_dir)
        for path in log_files:
            durable.move_into(path, quarantine_dir)
        with suppress(OSError):
            identity = (group_dir / layout.IDENTITY).read_bytes()
            durable.write_atomically(quarantine_dir / layout.IDENTITY, identity)
    for name in (layout.PEERS, layout.REJECTIONS):
        durable.remove(group_dir / name)
    return quarantine_dir
