"""Notices that the files of a running group are damaged or lost, and has them replaced.

An error that looks like damage, be it the applier's or a worker's, is only a suspicion: equal nodes
may all have it, and none could give the others a copy. So SQLite first checks the whole file.

With a damaged database the group leaves service, but goes on voting and storing entries while it
fetches a copy. With a damaged log it stops at once, and `repair.py` takes over.
"""

from __future__ import annotations

import asyncio
import logging
import sqlite3
import threading
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from raftcore.errors import EntriesLost
from raftcore.storage.errors import LogDamaged
from raftdjango.applier import open_database
from raftdjango.applier.restoring import copy_into
from raftdjango.client.damage_report import drop_damage_report, is_damage_reported, report_damage
from raftdjango.client.lost_database import is_nearly_empty
from raftdjango.node.database.aside import is_lost, set_database_aside
from raftdjango.node.errors import DatabaseDamaged
from raftdjango.node.raft.marks import note_lost_entries
from raftdjango.sql.integrity import describe, find_damage, may_be_damage

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from raftdjango.node.database.applier_runner import ApplierRunner
    from raftdjango.node.raft.opening import OpenedGroup
    from raftdjango.node.raft.state import GroupState
    from raftdjango.node.status.faults import FaultHandler

logger = logging.getLogger("raftdjango.node")

CHECK_AGAIN_S = 10.0
"""The least pause after a check that found nothing. It is also ten times as long as that check."""
JOIN_S = 0.5
BEING_CHECKED = "its database may be damaged, and is being checked"
TAKES_A_COPY = "it takes a copy from another member"


class DamageWatch:
    """Watches the files of one group. Used only on the event loop."""

    def __init__(
        self,
        state: GroupState,
        opened: OpenedGroup,
        applier: ApplierRunner,
        faults: FaultHandler,
        *,
        on_other_fault: Callable[[BaseException], None],
        step_down: Callable[[], None],
        fetch_snapshot: Callable[[], None],
        reopen: Callable[[], None],
    ) -> None:
        """`on_other_fault` gets the applier's errors that are no damage, and `faults` the core's.

        `reopen` reopens the group with the same database, `fetch_snapshot` with another member's.
        """
        self._state = state
        self._opened = opened
        self._applier = applier
        self._faults = faults
        self._on_other_fault = on_other_fault
        self._step_down = step_down
        self._fetch_snapshot = fetch_snapshot
        self._reopen = reopen
        self._loop = asyncio.get_running_loop()
        self._database = opened.database.resolve()
        self._inodes = {end: _inode(self._database, end) for end in ("", "-wal", "-shm")}
        self._must_reopen = self._is_checking = self._is_stopped = False
        self._check_at = 0.0
        self._applier_error: BaseException | None = None
        self._rescue: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Keep the group from being ready while a report from before its start is unanswered."""
        if is_damage_reported(self._opened.group_dir):
            self._state.damage = BEING_CHECKED
            self._begin_check()

    async def stop(self) -> None:
        """Begin nothing more, and wait until a deleted database has been written anew."""
        self._is_stopped = True
        if self._rescue is not None:
            await asyncio.wait([self._rescue])

    def tick(self) -> None:
        """Look for lost files and for reports, or go on healing. Call this once a second."""
        if self._must_reopen:
            self._reopen()
        elif self._state.database_damage:
            self._heal()
        elif (
            not self._notice_loss()
            and self._state.now() >= self._check_at
            and is_damage_reported(self._opened.group_dir)
        ):
            self._begin_check()

    def on_applier_fault(self, error: BaseException) -> None:
        """Handle the error that has stopped the applier."""
        state = self._state
        if state.database_damage or self._notice_loss():
            state.applier_fault = f"{error}"
        elif may_be_damage(error):
            state.applier_fault, self._applier_error = f"{error}", error
            state.damage = f"{BEING_CHECKED} ({describe(error)})"
            self._faults.leave_service(state.damage)
            report_damage(self._opened.group_dir)
            self._begin_check()
        else:
            self._on_other_fault(error)

    def on_core_failure(self, error: BaseException) -> None:
        """Handle the error that has stopped the Raft core."""
        # A machine that waits to be let in gets the messages for the member that it replaces.
        if self._opened.roster.is_left_out or not isinstance(error, LogDamaged | EntriesLost):
            self._faults.on_core_failure(error)
            return
        # Opening the log again reads all of it, and says what is wrong.
        self._must_reopen = True
        self._state.damage = "its log is damaged"
        self._step_down()
        if isinstance(error, EntriesLost):
            try:
                note_lost_entries(self._opened.group_dir)
            except OSError:
                self._faults.on_core_failure(error)
        self._reopen()

    def on_damage(self, finding: str) -> None:
        """Leave service and heal, because a check has found this damage in the database."""
        self._on_found(f"its database is damaged ({finding})")

    def _on_found(self, why: str) -> None:
        if self._state.database_damage or self._is_stopped:
            return
        self._state.database_damage = why
        if self._is_alone:
            # Without the report, a restart brings back what still works.
            drop_damage_report(self._opened.group_dir)
            self._state.damage = f"{why}. {DatabaseDamaged.remedy(self._database)}"
        else:
            report_damage(self._opened.group_dir)
            self._heal()
        self._faults.leave_service(self._state.damage)

    def _heal(self) -> None:
        if not self._is_alone:
            state = self._state
            state.damage = f"{state.database_damage}; {TAKES_A_COPY}{state.copy_waits_for()}"
            self._fetch_snapshot()

    @property
    def _is_alone(self) -> bool:
        return len(self._opened.roster.members) <= 1

    # -- lost files ------------------------------------------------------------------------------

    def _notice_loss(self) -> bool:
        """Begin to heal if one of SQLite's files was deleted, and return whether one was."""
        if self._rescue is not None or self._must_reopen:
            return True
        if (name := self._lost_file()) is None:
            return False
        why = f"its database file {name} was deleted or emptied"
        if not self._opened.identity.cluster_id:  # The file had no data yet.
            self._must_reopen = True
        elif self._is_alone and not self._is_stopped:
            self._rescue = self._loop.create_task(self._write_anew(why))
        else:
            self._on_found(why)
        return True

    def _lost_file(self) -> Path | None:
        database = self._database
        if is_lost(database) or _inode(database, "") != self._inodes[""]:
            # If a person has put another database there, that person decides: see `file_check.py`.
            return database if is_nearly_empty(database) else None
        for end in ("-wal", "-shm"):
            if _inode(database, end) != self._inodes[end]:
                return database.with_name(database.name + end)
        return None

    async def _write_anew(self, why: str) -> None:
        """Save the only node's database from the deleted files, which the applier has open."""
        self._state.damage = f"{why}; it writes the file anew from the one that it still has open"
        self._faults.leave_service(self._state.damage)
        self._applier.stop()
        while not await asyncio.to_thread(self._applier.join, JOIN_S):
            pass
        try:
            await asyncio.to_thread(self._copy_open_database)
        except (sqlite3.Error, OSError) as error:
            self._on_found(f"{why}, and could not be written anew ({error})")
        else:
            report_damage(self._opened.group_dir)  # An emptied file reads as zeros.
            self._must_reopen = True
            self._reopen()

    def _copy_open_database(self) -> None:
        self._opened.applier.finish_checkpoint()
        set_database_aside(self._database)
        with closing(open_database(self._database)) as new:
            copy_into(new, self._opened.connection, float("inf"))

    # -- checking --------------------------------------------------------------------------------

    def _begin_check(self) -> None:
        if not self._is_checking:
            self._is_checking = True
            # Nothing waits for this thread, since SQLite cannot be interrupted in all of the check.
            threading.Thread(target=self._check, name="raft-check", daemon=True).start()

    def _check(self) -> None:
        began = self._state.now()
        try:
            finding = check_file(self._database)
        except (sqlite3.Error, ValueError, MemoryError) as error:
            logger.warning("%s could not be checked for damage: %s", self._database, error)
            finding = ""
        with suppress(RuntimeError):  # The node has stopped and closed its event loop.
            self._loop.call_soon_threadsafe(self._on_checked, finding, began)

    def _on_checked(self, finding: str, began: float) -> None:
        self._is_checking = False
        if self._state.database_damage or self._is_stopped or self._notice_loss():
            return
        if finding:
            self.on_damage(finding)
            return
        logger.info("Damage to %s was reported, but SQLite finds none.", self._database)
        drop_damage_report(self._opened.group_dir)
        now = self._state.now()
        self._check_at = now + max(CHECK_AGAIN_S, 10 * (now - began))
        self._state.damage = ""
        error, self._applier_error = self._applier_error, None
        if error is not None:
            self._on_other_fault(error)


def check_file(database: Path) -> str:
    """Return the first damage in a database file, or "" if it is sound."""
    try:
        with closing(open_database(database, for_applier=False)) as connection:
            return find_damage(connection)
    except (sqlite3.Error, UnicodeDecodeError) as error:
        if not may_be_damage(error):
            raise
        return describe(error)


def file_identities(database: Path) -> list[int | None]:
    """Return which files have the names of the database, its `-wal` and its `-shm` now."""
    return [_inode(database.resolve(), end) for end in ("", "-wal", "-shm")]


def _inode(database: Path, end: str) -> int | None:
    try:
        return database.with_name(database.name + end).stat().st_ino
    except FileNotFoundError:
        return None
