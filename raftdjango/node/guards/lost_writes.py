"""Detects that a member has committed entries which the others have lost, and saves its database.

This happens when disks are rolled back, so that a majority no longer has those entries. Each
`MemberReport` carries the sender's most recent terms. It also carries the result of the sender's own
comparison with the receiver, since only the member that is further ahead may know enough terms.

Members whose histories have diverged ignore each other. A member that is left without a majority
leaves service, and keeps its database until the operator resyncs it. The divergence is not stored,
because the next reports after a restart reveal it again.

The resync saves the database in a file, which the status names until the operator moves it away.
"""

from __future__ import annotations

import glob
import logging
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from raftcore.quorum import majority
from raftdjango.applier import copy_database, open_snapshot, remove_database
from raftdjango.applier.restoring import FileMissing
from raftdjango.conf import raftctl
from raftdjango.entries import MemberRole, member_name
from raftdjango.fileio.durable import replacing
from raftdjango.node.context import Part
from raftdjango.node.database.stored_state import survey
from raftdjango.node.guards.history import decode, first_difference, how_to_bring_back
from raftdjango.node.link.calls import Declined, Resync
from raftdjango.node.problems import Kind
from raftdjango.node.tasks import offload
from raftdjango.wire.peer_pb2 import History, MemberReport

if TYPE_CHECKING:
    from collections.abc import Callable

    from raftdjango.node.context import Handlers
    from raftdjango.node.guards.member_context import MemberContext
    from raftdjango.system_tables.schema import AppliedState
    from raftdjango.wire.status import Status

logger = logging.getLogger("raftdjango.node")

TERMS_PER_REPORT = 4


class LostWrites(Part):
    """Compares this member's history with the others', and answers `raftctl resync`."""

    def __init__(self, state: MemberContext, resync: Callable[[], None]) -> None:
        """`resync` replaces the database with a snapshot from another member."""
        self._state = state
        self._resync = resync
        self._is_saving = False
        self._kept = _kept_beside(state.database)
        state.problems.watch(Kind.KEPT_WRITES, self._describe_kept)

    def handlers(self) -> Handlers:
        return {Resync: self._on_resync}

    def describe(self, member: str, report: MemberReport) -> None:
        """Add this node's history to a report, and the result of comparing it with the receiver's."""
        mine = self._state.history
        report.history.last_index = mine.last_index
        report.history.terms.extend(mine.terms[-TERMS_PER_REPORT:])
        if (theirs := self._state.peers[member].last(MemberReport)) is not None:
            report.diverged_at = first_difference(mine, theirs.history)
            report.compared_index = min(mine.last_index, theirs.history.last_index)

    def on_report(self, sender: str, report: MemberReport) -> None:
        """Compare the sender's history with this node's."""
        state = self._state
        peer = state.peers[sender]
        before = peer.diverged_at
        peer.diverged_at = first_difference(state.history, report.history) or report.diverged_at
        if peer.diverged_at and not before:
            logger.critical(
                "Group %s: %s and %s have committed different entries from index %d on. Was a disk "
                "put back to a snapshot? Wipe neither, and see: manage.py raftctl status.",
                state.name,
                state.machine,
                member_name(sender),
                peer.diverged_at,
            )
        if peer.diverged_at or before:
            self._judge()

    def status(self) -> Status:
        return {"other_history": sorted(map(member_name, self._differing()))}

    async def _on_resync(self, call: Resync, caller: object) -> None:
        state = self._state
        if state.problems[Kind.LOST_WRITES]:
            if not self._is_saving:
                self._is_saving = True
                state.tasks.start(self._save_and_resync())
        elif not state.cluster_id:
            # The node gets a snapshot when it is admitted, and must not wait for a second snapshot.
            raise Declined("it is in no cluster yet")
        elif state.is_alone:
            raise Declined("there is no other member to take a copy from")
        elif self._differing():
            names = " and ".join(self.status()["other_history"])
            raise Declined(f"it has other writes than {names}, and may be the only one with them")
        else:
            self._resync()

    def _differing(self) -> dict[str, int]:
        state = self._state
        return {
            member: peer.diverged_at
            for member, peer in state.peers.items()
            if peer.diverged_at and member in state.roster.rows
        }

    def _judge(self) -> None:
        state = self._state
        differing = self._differing()
        voters = {row.node_id for row in state.roster.rows.values() if row.role is MemberRole.VOTER}
        if len(voters - differing.keys()) >= majority(len(voters)):
            if state.problems[Kind.LOST_WRITES]:
                state.reopen()
        elif differing and not state.problems[Kind.LOST_WRITES]:
            self._leave_service()

    def _leave_service(self, more: str = "") -> None:
        state = self._state
        state.problems[Kind.LOST_WRITES] = (
            f"it has writes that the cluster has lost, from entry {min(self._differing().values())} "
            f"on{more}. Do not wipe it. Have it keep them in a file, from which they can be brought "
            f"back: {raftctl('resync', state.name)} {state.machine}"
        )

    async def _save_and_resync(self) -> None:
        """Save the database, and then rejoin as a new member, since the log has diverged too."""
        state = self._state
        kept = _path_for_saving(state.database, state.applied_state)
        try:
            await offload(_save, state.database, kept, state.apply_log_to)
            state.mark_log_as_lost()
        except Exception as error:
            self._is_saving = False
            self._leave_service(f", and is not resynced because {kept} cannot be written ({error})")
        else:
            state.reopen()

    def _describe_kept(self) -> str:
        state = self._state
        if not (kept := next(filter(Path.exists, self._kept), None)):
            return ""
        return (
            f"{state.machine} has kept writes that the cluster has lost, in {kept}. On "
            f"{state.machine}: {how_to_bring_back(state.name, str(kept))} Then move the file to "
            "another folder."
        )


def keep_if_lost(database: Path, terms: bytes, *, has_joined: bool) -> None:
    """Save a database whose last entry is not among the `terms` of the snapshot that will replace it.

    A node whose database is closed receives no reports, so it cannot detect lost writes in the usual
    way. If the node `has_joined` to get this snapshot, the snapshot includes everything that the
    cluster had committed by then, so a database that is further ahead has lost writes. This blocks.
    """
    applied, _ = survey(database)
    theirs = decode(terms)
    mine = History(last_index=applied.applied_index)
    mine.terms.add(index=applied.applied_index, term=applied.applied_term)
    is_further = has_joined and 0 < theirs.last_index < mine.last_index
    kept = _path_for_saving(database, applied)
    if (is_further or first_difference(mine, theirs)) and not kept.exists():
        _save(database, kept)


def _kept_beside(database: Path) -> list[Path]:
    database = database.resolve()
    return sorted(database.parent.glob(f"{glob.escape(database.name)}.lost-writes-*[0-9]"))


def _path_for_saving(database: Path, applied: AppliedState) -> Path:
    database = database.resolve()  # The next deployment may remove a symlink's directory.
    end = f"lost-writes-{applied.applied_term}-{applied.applied_index}"
    return database.with_name(f"{database.name}.{end}")


def _save(database: Path, kept: Path, apply_log: Callable[[Path], None] | None = None) -> None:
    """Copy the database and apply the rest of the log, since any entry may have been acknowledged."""
    with replacing(kept, kept.with_name(f"{kept.name}.part")) as part:
        remove_database(part)
        with closing(open_snapshot(database)) as source:
            copy_database(source, part, progress=lambda done, total: None)
        if apply_log is not None:
            # Stop at an entry that restores a backup, since the rows before it are worth keeping.
            with suppress(FileMissing):
                apply_log(part)
    logger.critical("%s has writes that the cluster has lost. They are kept in %s.", database, kept)
