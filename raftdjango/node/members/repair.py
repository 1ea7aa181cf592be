"""Replaces the files of a group that cannot be opened with a copy from the other members.

A damaged or lost database needs only a snapshot. A node whose log or identity is damaged has also
forgotten votes and acknowledgements, so that member must never speak again. The machine joins under
a new incarnation in its place, which a majority of the other voters has to commit. The leader gives
it a vote once it has caught up.

Nothing is moved until the copy is here. The process may end between any two of the steps that
follow, since the old incarnation never gets a usable log again, and the new one has never voted:

1. The log is moved away. An identity without a log counts as damaged.
2. The new identity, which has waited in the folder `successor`, replaces the old one.
3. The snapshot is installed.
"""

from __future__ import annotations

import shutil
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftdjango.applier import EnvironmentFault
from raftdjango.client.local_database import connect_read_only
from raftdjango.entries import MemberRole, member_name
from raftdjango.node.data_dir import open_identity, with_cluster, write_identity
from raftdjango.node.database.aside import is_lost, set_log_aside
from raftdjango.node.database.damage import TAKES_A_COPY
from raftdjango.node.errors import DatabaseDamaged, LogLost, StartRefused
from raftdjango.node.members.fetching import SnapshotReceiver
from raftdjango.node.raft.marks import note_lost_entries, read_marks, remove_marks
from raftdjango.node.startup_checks import check_owner
from raftdjango.system_tables.members import read_members
from raftdjango.system_tables.schema import AppliedState, read_state
from raftdjango.wire.peer_pb2 import Join

if TYPE_CHECKING:
    from pathlib import Path

    from raftdjango.conf import Settings
    from raftdjango.node.data_dir import Identity
    from raftdjango.node.errors import NeedsCopy
    from raftdjango.system_tables.members import MemberRow

SUCCESSOR = "successor"
JOINS_ANEW = (
    "it does not vote, and joins as a new member, which a majority of the members has to allow "
    "without it"
)


class Repair:
    """One attempt to replace what a group lacks. `install` blocks, so run it in a thread."""

    def __init__(
        self, settings: Settings, name: str, database: Path, need: NeedsCopy, *, index_min: int = 0
    ) -> None:
        """Raise `need` itself if no other member is known, which could give a copy."""
        self.need = need
        self._settings, self._name = settings, name
        self._group_dir = settings.group_dir(name)
        self.state, members = _survey(database)
        """What the database says of itself, as far as it can be read."""
        if len(members or settings.nodes) <= 1:
            raise need
        self.applied_index = 0
        """The last entry that workers have seen. The new database must not be older."""
        self._kept_log: Path | None = None
        self._successor: Identity | None = None
        if isinstance(need, LogLost):
            join = self._prepare_successor(database, members)
            self.snapshot = SnapshotReceiver(
                settings, name, database, join=join, members=members, identity_dir=self._waiting_dir
            )
        else:
            self.applied_index = read_marks(self._group_dir).applied_index
            index_min = max(index_min, need.index_min, 1)
            self.snapshot = SnapshotReceiver(
                settings, name, database, index_min=index_min, members=members
            )

    @property
    def reason(self) -> str:
        """The line for log and status: what is wrong, and what the node does or waits for."""
        remedy = JOINS_ANEW if isinstance(self.need, LogLost) else TAKES_A_COPY
        return f"{self.need.why}; {remedy}{self.snapshot.waits_for()}"

    @property
    def kept(self) -> tuple[Path | None, Path | None]:
        """Where `install` has put the damaged files."""
        return self._kept_log, self.snapshot.kept

    def install(self) -> None:
        """Put the downloaded snapshot in place. It is safe to call this again after an error."""
        if self._successor is not None:
            # The log's files go one by one, and what is left of them must not pass for a log.
            note_lost_entries(self._group_dir)
            self._kept_log = set_log_aside(self._group_dir)
            write_identity(self._group_dir, self.snapshot.identity)
            self._successor = None
            shutil.rmtree(self._waiting_dir)
            remove_marks(self._group_dir)
        is_damaged = isinstance(self.need, DatabaseDamaged)
        self.snapshot.install(self.applied_index, is_damaged=is_damaged)

    @property
    def _waiting_dir(self) -> Path:
        return self._group_dir / SUCCESSOR

    def _prepare_successor(self, database: Path, members: tuple[MemberRow, ...]) -> Join:
        """Draw the new incarnation, unless an earlier attempt has, and return its request."""
        node_id = self._settings.node_id
        rows = [row for row in members if member_name(row.node_id) == node_id]
        row = next((row for row in rows if row.role is not MemberRole.LEAVING), None)
        try:
            former = open_identity(self._group_dir, group=self._name, node_id=node_id)
        except LogLost as lost:
            if row is None or not row.incarnation or self.state.group_name != self._name:
                raise StartRefused(
                    f"This node cannot start: {lost.why}, and {database} does not say which member "
                    f"it was. Move that file and {self._group_dir} away, and let this machine join "
                    "anew: manage.py raftnode --join."
                ) from lost
            incarnation, cluster_id = row.incarnation, self.state.cluster_id or b""
        else:
            check_owner(database, self.state, former, self._group_dir)
            incarnation, cluster_id = former.incarnation, former.cluster_id
        with suppress(LogLost):
            self._successor = open_identity(self._waiting_dir, group=self._name, node_id=node_id)
        if self._successor is None or self._successor.incarnation == incarnation:
            # The file is damaged, or a crash has left it behind after it was used.
            shutil.rmtree(self._waiting_dir)
            self._successor = open_identity(self._waiting_dir, group=self._name, node_id=node_id)
        write_identity(self._waiting_dir, with_cluster(self._successor, cluster_id))
        is_observer = row is not None and row.role is MemberRole.OBSERVER
        return Join(url=self._settings.url, observer=is_observer, replaces=incarnation)


def _survey(database: Path) -> tuple[AppliedState, tuple[MemberRow, ...]]:
    """Return the database's state and members, or empty ones if they cannot be read."""
    with suppress(sqlite3.Error, EnvironmentFault, ValueError):
        if not is_lost(database):
            with closing(connect_read_only(database)) as connection:
                if (state := read_state(connection)) is not None:
                    return state, read_members(connection)
    return AppliedState(), ()
