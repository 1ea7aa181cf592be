"""Gives a machine whose log or identity is damaged a new incarnation.

Such a node has forgotten votes and acknowledgements, so that member must never speak again. The
machine joins under a new incarnation in its place, which a majority of the other voters has to
commit. The leader gives it a vote once it has caught up.

Nothing is moved until the copy is here. The process may end between any two of the steps that
follow, since the old incarnation never gets a usable log again, and the new one has never voted:

1. The log is moved away. An identity without a log counts as damaged.
2. The new identity, which has waited in the folder `successor`, replaces the old one.
3. The copy is installed.
"""

from __future__ import annotations

import shutil
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.data_dir import layout
from raftdjango.data_dir.identity import open_identity, with_cluster, write_identity
from raftdjango.entries import MemberRole, member_name
from raftdjango.fileio.durable import sync_folder
from raftdjango.node.errors import LogLost, StartRefused
from raftdjango.node.raft.marks import note_lost_entries, remove_marks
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
    """The identity with which this machine takes the place of its former self."""

    def __init__(
        self, context: Context, applied: AppliedState, members: Sequence[MemberRow]
    ) -> None:
        """Draw the new incarnation, unless an earlier attempt has. The rest is from `survey`."""
        self._context, self.folder = context, context.folder / layout.SUCCESSOR_DIR
        rows = [row for row in members if member_name(row.node_id) == context.machine]
        row = next((row for row in rows if row.role is not MemberRole.LEAVING), None)
        try:
            former = self._identity_in(context.folder)
        except LogLost as lost:
            if row is None or not row.incarnation or applied.group_name != context.name:
                raise StartRefused(
                    f"This node cannot start: {lost.why}, and {context.database} does not say "
                    f"which member it was. Move that file and {context.folder} away, and let this "
                    "machine join anew: manage.py raftnode --join."
                ) from lost
            incarnation, self.cluster_id = row.incarnation, applied.cluster_id or b""
        else:
            check_owner(context.database, applied, former, context.folder)
            incarnation, self.cluster_id = former.incarnation, former.cluster_id
        new = None
        with suppress(LogLost):
            new = self._identity_in(self.folder)
        if new is None or new.incarnation == incarnation:
            # The file is damaged, or a crash has left it behind after it was used.
            shutil.rmtree(self.folder)
            new = self._identity_in(self.folder)
        write_identity(self.folder, with_cluster(new, self.cluster_id))
        is_observer = row is not None and row.role is MemberRole.OBSERVER
        self.join = Join(url=context.settings.url, observer=is_observer, replaces=incarnation)

    def take_over(self) -> Path | None:
        """Take the first two steps, and return where the log is kept. This blocks."""
        group_dir = self._context.folder
        # The log's files go one by one, and what is left of them must not pass for a log.
        note_lost_entries(group_dir)
        kept = set_log_aside(group_dir)
        write_identity(group_dir, self._identity_in(self.folder))
        shutil.rmtree(self.folder)
        remove_marks(group_dir)
        return kept

    def _identity_in(self, folder: Path) -> Identity:
        return open_identity(folder, group=self._context.name, node_id=self._context.machine)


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
        sync_folder(kept)
        sync_folder(log)
    for name in (layout.PEERS, layout.REJECTIONS):
        (group_dir / name).unlink(missing_ok=True)
    sync_folder(group_dir)
    return kept
