"""Gives a new incarnation to a machine whose log or identity is corrupt.

Such a node may have forgotten votes and acknowledgements, so it must never again act as the member
that it was. The machine replaces that member by joining under a new incarnation, which a majority of
the other voters has to commit. The leader makes it a voter once it has caught up.

No file is moved until the snapshot has been downloaded. The process may crash between any two of the
following steps, since the old incarnation never gets a usable log again, and the new incarnation has
never voted:

1. The log is moved aside. An identity without a log counts as corrupt.
2. The new identity, which was kept in the directory `successor`, replaces the old identity.
3. The snapshot is installed.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.entries import MemberRole, member_name
from raftdjango.fileio.durable import sync_directory
from raftdjango.node.errors import LogLost, StartupError
from raftdjango.node.problems import with_reason
from raftdjango.node.raft.watermarks import mark_entries_lost, remove_watermarks
from raftdjango.node.startup_checks import check_owner
from raftdjango.system_tables.schema import AppliedState
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from raftdjango.data_dir.identity import Identity
    from raftdjango.node.context import Context
    from raftdjango.system_tables.members import MemberRow


class Successor:
    """The new identity under which this machine replaces the member that it was."""

    def __init__(
        self, context: Context, applied: AppliedState, members: Sequence[MemberRow]
    ) -> None:
        """Create the new incarnation, or reuse the one from an earlier attempt.

        `applied` and `members` are what `survey` has read from the database.
        """
        self._context = context
        self.directory = context.directory / layout.SUCCESSOR_DIR
        self._has_taken_over = False
        self._kept_log: Path | None = None
        rows = [row for row in members if member_name(row.node_id) == context.machine]
        row = next((row for row in rows if row.role is not MemberRole.LEAVING), None)
        try:
            former = self._identity_in(context.directory)
        except LogLost as lost:
            if row is None or not row.incarnation or applied.group_name != context.name:
                raise StartupError(
                    f"{with_reason('This node cannot start.', lost.reason)} "
                    f"{context.database} does not say "
                    f"which member it was. Move that file and {context.directory} away, and let this "
                    "machine join anew: manage.py raftnode --join."
                ) from lost
            incarnation, self.cluster_id = row.incarnation, applied.cluster_id or b""
        else:
            check_owner(context.database, applied, former, context.directory)
            incarnation, self.cluster_id = former.incarnation, former.cluster_id
        new = None
        with suppress(LogLost):
            new = self._identity_in(self.directory)
        if new is None or new.incarnation == incarnation:
            # The file is damaged, or a crash has left it behind after it was used.
            shutil.rmtree(self.directory)
            new = self._identity_in(self.directory)
        write_identity(self.directory, with_cluster(new, self.cluster_id))
        is_observer = row is not None and row.role is MemberRole.OBSERVER
        self.join = Join(url=context.settings.url, observer=is_observer, replaces=incarnation)

    def take_over(self) -> Path | None:
        """Perform steps 1 and 2, and return where the old log is kept. This blocks.

        A second call changes nothing, so step 3 can be retried while the database is locked.
        """
        if self._has_taken_over:
            return self._kept_log
        group_dir = self._context.directory
        # The log's files are moved one by one. After a crash, the rest must not look like a log.
        mark_entries_lost(group_dir)
        self._kept_log = set_log_aside(group_dir)
        write_identity(group_dir, self._identity_in(self.directory))
        shutil.rmtree(self.directory)
        remove_watermarks(group_dir)
        self._has_taken_over = True
        return self._kept_log

    def _identity_in(self, directory: Path) -> Identity:
        return open_identity(directory, group=self._context.name, node_id=self._context.machine)


def set_log_aside(group_dir: Path) -> Path | None:
    """Move the log and what belongs to it away. Return where, if there was a log."""
    log, kept = group_dir / layout.LOG_DIR, None
    if files := sorted(path for path in log.glob("*") if path.name != layout.LOG_LOCK):
        kept = group_dir / layout.FIRST_CORRUPT_LOG_DIR
        if kept.exists():
            kept = group_dir / layout.LATEST_CORRUPT_LOG_DIR
            shutil.rmtree(kept, ignore_errors=True)
        # If `log` is a link to another disk, the next log has to be on that disk, too.
        kept.mkdir()
        for path in files:
            shutil.move(path, kept)
        with suppress(OSError):
            shutil.copy(group_dir / layout.IDENTITY, kept)
        sync_directory(kept)
        sync_directory(log)
    for name in (layout.PEERS, layout.REJECTIONS):
        (group_dir / name).unlink(missing_ok=True)
    sync_directory(group_dir)
    return kept
