"""Detects committed entries that the rest of the cluster has lost, and preserves their data.

Committed entries are lost when disks are rolled back so that a majority no longer has them. To
detect this, each `MemberReport` includes the sender's most recent terms. The report also includes
the result of the sender's own comparison with the receiver, because only the member that is further
ahead may have enough terms to find the difference.

Members whose histories have diverged ignore each other. A member that is left without a majority
takes itself out of service and keeps its database until the operator resyncs it. The divergence is
not stored on disk, because the first reports after a restart reveal it again.

Before resyncing, the member saves its database to a separate file. `raftctl status` lists that file
until the operator moves it elsewhere.
"""

from __future__ import annotations

import glob
import logging
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.conf import database_arguments
from raftdjango.formats.entries import MemberRole, member_name
from raftdjango.formats.wire.peer_pb2 import History, MemberReport
from raftdjango.node.applier import copy_database, open_snapshot, remove_database
from raftdjango.node.applier.restoring import RestoreFileMissing
from raftdjango.node.context import Component
from raftdjango.node.database.stored_state import read_stored_state
from raftdjango.node.guards.history import decode, describe_row_recovery, first_difference
from raftdjango.node.link.calls import Declined, Resync
from raftdjango.node.problems import ProblemKind, join_sentences
from raftdjango.node.tasks import offload
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.durable import replacing

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.formats.system_tables.schema import AppliedState
    from raftdjango.formats.wire.status import Status
    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.member_context import MemberContext

logger = logging.getLogger("raftdjango.node")

TERMS_PER_REPORT = 4


class LostWritesGuard(Component):
    """Compares this member's history with those of its peers, and handles `raftctl resync`."""

    def __init__(self, state: MemberContext, resync: Callable[[], None]) -> None:
        """`resync` is a callback that replaces the database with another member's snapshot."""
        self._state = state
        self._resync = resync
        self._is_saving = False
        self._saved_files = _find_saved_files(state.database)
        state.problems.watch(ProblemKind.KEPT_WRITES, self._describe_saved_file)

    def handlers(self) -> Handlers:
        return {Resync: self._on_resync}

    def add_to_report(self, member: str, report: MemberReport) -> None:
        """Add this node's recent terms to a report for `member`.

        If the two histories have diverged, also add the first index at which they differ.
        """
        history = self._state.history
        report.history.last_index = history.last_index
        report.history.terms.extend(history.terms[-TERMS_PER_REPORT:])
        peer_report = self._state.peers[member].last(MemberReport)
        if peer_report is not None:
            report.diverged_at = first_difference(history, peer_report.history)
            report.compared_index = min(history.last_index, peer_report.history.last_index)

    def on_report(self, sender: str, report: MemberReport) -> None:
        """Compare the sender's history with this node's history."""
        state = self._state
        peer = state.peers[sender]
        had_diverged = bool(peer.diverged_at)
        peer.diverged_at = first_difference(state.history, report.history) or report.diverged_at
        if peer.diverged_at and not had_diverged:
            logger.critical(
                "Group %s: %s and %s have committed different entries, starting at index %d. A "
                "disk may have been rolled back to an earlier state. Do not wipe either machine. "
                "For instructions, %s.",
                state.name,
                state.machine,
                member_name(sender),
                peer.diverged_at,
                instruction("status"),
            )
        if peer.diverged_at or had_diverged:
            self._update_service_state()

    def status(self) -> Status:
        return {"other_history": sorted(map(member_name, self._divergence_index_by_peer()))}

    async def _on_resync(self, call: Resync, caller: object) -> None:
        state = self._state
        if state.problems[ProblemKind.LOST_WRITES]:
            if not self._is_saving:
                self._is_saving = True
                state.tasks.start(self._save_and_resync())
        elif not state.cluster_id:
            # A resync is unnecessary because the node will download a snapshot when it joins.
            raise Declined("The node has not joined a cluster yet.")
        elif state.is_alone:
            raise Declined("There is no other member that could provide a snapshot.")
        elif self._divergence_index_by_peer():
            names = " and ".join(self.status()["other_history"])
            raise Declined(
                f"The node has diverged from {names} and may hold the only copy of some writes."
            )
        else:
            self._resync()

    def _divergence_index_by_peer(self) -> dict[str, int]:
        """Return the index at which each diverged member's history differs from this node's."""
        state = self._state
        return {
            member: peer.diverged_at
            for member, peer in state.peers.items()
            if peer.diverged_at and member in state.roster.rows
        }

    def _update_service_state(self) -> None:
        """Keep the node in service only while a majority of the voters shares its history."""
        state = self._state
        diverged_peers = self._divergence_index_by_peer()
        voters = {row.node_id for row in state.roster.rows.values() if row.role is MemberRole.VOTER}
        if len(voters - diverged_peers.keys()) >= majority(len(voters)):
            if state.problems[ProblemKind.LOST_WRITES]:
                state.reopen()
        elif diverged_peers and not state.problems[ProblemKind.LOST_WRITES]:
            self._leave_service()

    def _leave_service(self, resync_failure: str = "") -> None:
        state = self._state
        diverged_at = min(self._divergence_index_by_peer().values())
        state.problems[ProblemKind.LOST_WRITES] = join_sentences(
            f"The node has writes that the cluster has lost, starting at entry {diverged_at}.",
            resync_failure,
            "Do not wipe this machine. To save these writes to a file for later recovery, "
            f"{instruction('resync', *database_arguments(state.name), state.machine)}.",
        )

    async def _save_and_resync(self) -> None:
        """Save the database, and then rejoin as a new member because the log has also diverged."""
        state = self._state
        path = _saved_file_path(state.database, state.applied_state)
        try:
            await offload(_save_database, state.database, path, state.apply_log_to)
            state.mark_log_as_lost()
        except Exception as error:
            self._is_saving = False
            self._leave_service(f"The resync failed because {path} could not be written: {error}.")
        else:
            state.reopen()

    def _describe_saved_file(self) -> str:
        state = self._state
        path = next(filter(Path.exists, self._saved_files), None)
        if path is None:
            return ""
        return (
            f"The cluster has lost some writes, but {state.machine} has saved them in {path}. "
            "Perform the following steps on that machine. "
            f"{describe_row_recovery(state.name, str(path), state.machine)} When you have "
            "finished, move the file to another directory."
        )


def save_if_writes_lost(database: Path, encoded_history: bytes, *, has_joined: bool) -> None:
    """Save a copy of the database if installing the snapshot would discard any writes.

    A node receives no reports while its database is closed, so it cannot detect lost writes in the
    usual way. Instead, this function compares the last applied entry with the snapshot's
    history, `encoded_history`. This function blocks.

    `has_joined` means that the node joined the cluster to obtain the snapshot. The snapshot then
    includes all entries committed before the join, so any later entry in the database was lost.
    """
    applied_state, _ = read_stored_state(database)
    snapshot_history = decode(encoded_history)
    own_history = History(last_index=applied_state.applied_index)
    own_history.terms.add(index=applied_state.applied_index, term=applied_state.applied_term)
    is_ahead = has_joined and 0 < snapshot_history.last_index < own_history.last_index
    path = _saved_file_path(database, applied_state)
    if (is_ahead or first_difference(own_history, snapshot_history)) and not path.exists():
        _save_database(database, path)


def _find_saved_files(database: Path) -> list[Path]:
    database = database.resolve()
    return sorted(database.parent.glob(f"{glob.escape(database.name)}.lost-writes-*[0-9]"))


def _saved_file_path(database: Path, applied_state: AppliedState) -> Path:
    # Resolve symlinks, because the next deployment may delete the directory that contains the link.
    database = database.resolve()
    suffix = f"lost-writes-{applied_state.applied_term}-{applied_state.applied_index}"
    return database.with_name(f"{database.name}.{suffix}")


def _save_database(
    database: Path, destination: Path, apply_log: Callable[[Path], None] | None = None
) -> None:
    """Copy the database to `destination`, and apply the rest of the log to the copy if possible.

    The unapplied entries matter because any of them may have been acknowledged to a client.
    """
    with replacing(destination, destination.with_name(f"{destination.name}.part")) as partial_file:
        remove_database(partial_file)
        with closing(open_snapshot(database)) as source:
            copy_database(source, partial_file, progress=lambda done, total: None)
        if apply_log is not None:
            # Stop at an entry that restores a backup. The earlier rows are still worth saving.
            with suppress(RestoreFileMissing):
                apply_log(partial_file)
    logger.critical(
        "%s contains writes that the cluster has lost. A copy of the database was saved as %s.",
        database,
        destination,
    )
