"""Applies batches of log entries in SQLite transactions. Nothing else commits replicated rows.

Nodes cut the log into batches at different places, so no verdict may depend on where a transaction
begins or ends. `commit_groups.py` says which entries can therefore share a COMMIT.

There are two entry points. The applier's thread calls `apply_batch()`, and the event loop calls
`apply_at_once()`. They differ only in what they check beforehand. Once a transaction has begun,
both run `_commit()` with the same settings of the connection. Keep it so: any difference there lets
two nodes reach different verdicts.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.applier import restoring
from raftdjango.applier.checkpoints import LONG_S, Checkpoints
from raftdjango.applier.commit_groups import CommitGroup, commit_groups
from raftdjango.applier.errors import (
    Locked,
    OutOfOrder,
    TransactionLost,
    environment_fault,
    is_corrupt_full_text_index,
    is_io_error,
)
from raftdjango.applier.file_check import DatabaseFileCheck
from raftdjango.applier.gate import Gate
from raftdjango.applier.small_batches import has_long_row, small_batch
from raftdjango.applier.sqlite_lock import SqliteWriteLock
from raftdjango.applier.state_machine import StateMachine
from raftdjango.applier.statements import execute_restricted
from raftdjango.applier.time_zones import TimeZoneErrors
from raftdjango.entries import (
    ApplyResult,
    ApplyResultKind,
    BindIncarnation,
    ChangeMember,
    Compare,
    FormCluster,
    HandOver,
    Reject,
    Restore,
)
from raftdjango.sql.computed_indexes import computed_indexes, is_index_mismatch, reindex
from raftdjango.sql.pinning import Pinning
from raftdjango.sql.virtual_tables import rebuild_indexes
from raftdjango.system_tables.errors import EnvironmentFault
from raftdjango.system_tables.schema import AppliedState, create_tables, has_system_tables
from raftdjango.system_tables.statistics import delete_own_statistics, has_own_statistics

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence
    from pathlib import Path

    from raftdjango.applier.log_entries import Applied, LogEntry
    from raftdjango.entries import Body, Command, WriteSet

LOCK_TIMEOUT_S = 5.0


class Applier:
    """Applies entries to one database. Only one thread at a time may use it."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        lock_timeout_s: float = LOCK_TIMEOUT_S,
        after_write_set: Callable[[WriteSet], None] | None = None,
    ) -> None:
        """Take over a connection from `open_database()`.

        `SqliteWriteLock` explains the timeout, and `StateMachine` explains `after_write_set`.
        """
        self._connection = connection
        self._cursor = connection.cursor()
        pinning = Pinning(connection, outside="refused")
        self._time_zone_errors = TimeZoneErrors(connection)
        self._machine = StateMachine(
            connection,
            execute_statement=partial(execute_restricted, connection, pinning),
            after_write_set=after_write_set,
            after_command=self._note_command,
        )
        self._file_check = DatabaseFileCheck(connection)
        self._lock = SqliteWriteLock(self._cursor, timeout_s=lock_timeout_s)
        self._checkpoints = Checkpoints(connection)
        self.gate = Gate()
        """Says which entries are rejected, and which must wait for the members' decision."""
        self._state = AppliedState()
        self._foreign_keys_on: bool | None = None
        self.current: tuple[int, Command | None] | None = None
        """The index and command of the entry that is being applied, or that has stopped the
        applier. Any thread may read this.
        """
        self.members_changed = False
        """Whether an entry has changed the table of members. The caller resets the flag."""
        self.hand_over_to = ""
        """The member that the latest `HandOver` entry wants as leader. The caller resets it."""
        self.find_file: Callable[[bytes], Path | None] = lambda digest: None
        """Returns the uploaded file that a `Restore` entry names, or None if this node lacks it."""
        self.on_foreign_write: Callable[[], None] = lambda: None
        """Called when the applier notices that another program has committed to the database."""
        self.on_compare: Callable[[int], None] = lambda index: None
        """Called with the index of a `Compare` entry, before any later entry is applied."""
        self.on_restore: Callable[[int, Path], None] = lambda index, path: None
        """Called with the index of a `Restore` entry and a file that is the database as of it."""
        self.on_stale_index: Callable[[], None] = lambda: None
        """Called when an entry has been applied only after the computed indexes were rebuilt."""
        self.unbuilt_indexes: dict[str, str] = {}
        """SQLite's error for each index that could not be rebuilt. Any thread may read this."""

    @property
    def state(self) -> AppliedState:
        """The state of the database as of this applier's last COMMIT."""
        return self._state

    def prepare(self) -> None:
        """Create the system tables if they are missing, and read the applied state from them."""
        if not has_system_tables(self._connection):
            self._switch_foreign_keys(on=False)
            self._lock.begin()
            create_tables(self._connection)
            self._cursor.execute("COMMIT")
        self._state = self._machine.load_state()
        if has_own_statistics(self._connection):
            self._delete_own_statistics()

    def _delete_own_statistics(self) -> None:
        """Delete the statistics of our tables that `ANALYZE` has left under an earlier release."""
        try:
            self._lock.begin()
        except Locked:
            return  # They only cost time, so they can wait until the next start.
        with self._connection:
            delete_own_statistics(self._connection)
        self._cursor.execute("PRAGMA writable_schema = RESET")  # This reloads the statistics.

    def rebuild_indexes(self, names: Collection[str] | None = None) -> list[str]:
        """Rebuild these indexes, by default all computed ones, and return those that succeeded.

        Call this before applying entries to a database that other software may have written: see
        `sql/computed_indexes.py`. Raise `EnvironmentFault` if the file cannot be written.
        """
        try:
            return self._reindex(computed_indexes(self._connection) if names is None else names)
        except sqlite3.Error as error:
            raise environment_fault(error, self._state.applied_index) from error

    def _reindex(self, names: Collection[str]) -> list[str]:
        if not names:
            return []
        self._lock.begin()
        try:
            failures = reindex(self._connection, names)
            self._cursor.execute("COMMIT")
        except BaseException:
            self._roll_back()
            raise
        self._time_zone_errors.clear()  # They are among the failures, and concern no entry.
        others = {name: error for name, error in self.unbuilt_indexes.items() if name not in names}
        self.unbuilt_indexes = others | failures
        return sorted(set(names) - failures.keys())

    def apply_batch(self, entries: Sequence[LogEntry]) -> list[Applied]:
        """Apply and commit the entries that follow the applied index.

        Raise `EnvironmentFault` if this node cannot go on. The fault's `applied` lists the entries
        that were committed before it. The other entries have left no trace.
        """
        applied: list[Applied] = []
        try:
            self._checkpoints.allow_at_commit(allowed=True)
            for group in commit_groups(self.gate.emptied(entries)):
                entry, command = group.entries[0]
                if command is not None and isinstance(command.body, Restore):
                    applied += self._restore(group, command, command.body.digest)
                else:
                    is_large = group.inserts_staged_rows()
                    with self._checkpoints.in_background() if is_large else nullcontext():
                        applied += self._apply_group(group)
                if command is not None and isinstance(command.body, Compare):
                    self.on_compare(entry.index)
        except EnvironmentFault as fault:
            fault.applied = applied
            raise
        except Exception as error:
            failure = environment_fault(error, self._state.applied_index)
            failure.applied = applied
            raise failure from error
        return applied

    def apply_at_once(self, entries: Sequence[LogEntry]) -> list[Applied] | None:
        """Apply entries like `apply_batch()`, but only if that is little work and needs no waiting.

        Otherwise change nothing and return None; the caller then passes the same entries to
        `apply_batch()`. This method makes no checkpoints, so the caller must also use
        `apply_batch()` from time to time.
        """
        # This entry point spares the event loop the switch to the applier's thread and back. With
        # three nodes on two processors, one writer gets up to 15 % more commits from it (`create`
        # 10 %, `atomic` 15 %), and up to 20 % on a busy machine. Eight writers get 4 to 7 % more.
        try:
            batch = small_batch(entries, self._machine.schema, self._machine.table_sql)
            if batch is None:
                return None
            self._checkpoints.allow_at_commit(allowed=False)
            self._switch_foreign_keys(on=False)
            if not self._lock.try_begin():
                return None
            if batch.existing_rows and has_long_row(self._connection, batch.existing_rows):
                self._time_zone_errors.clear()
                if self._connection.in_transaction:  # SQLite ends it after some errors of reading.
                    self._cursor.execute("ROLLBACK")
                return None
            return self._commit(batch.group)
        except Exception as error:
            if (len(entries) > 1 or is_index_mismatch(error)) and not self._may_have_committed:
                return None  # `apply_batch()` meets the same error, and finds the entry or repairs.
            if isinstance(error, EnvironmentFault):
                raise
            raise environment_fault(error, self._state.applied_index) from error

    def interrupt(self) -> None:
        """Abort the SQL statement that is running, and commit nothing more. Any thread may call."""
        # Whichever entry the interruption hits must not be committed.
        self.gate.close_now()
        self._connection.interrupt()

    def finish_checkpoint(self) -> None:
        """Wait for the end of a background checkpoint, whose thread has the database open."""
        self._checkpoints.wait()

    def truncate_wal(self) -> None:
        """Give back the space of SQLite's write-ahead log, unless a checkpoint or a worker uses it."""
        self._checkpoints.truncate()

    @property
    def _may_have_committed(self) -> bool:
        """Whether a COMMIT has failed in a way that leaves its outcome open."""
        return self.gate.passed_index > self._state.applied_index

    def _apply_group(self, group: CommitGroup) -> Iterator[Applied]:
        """Commit a group and yield its results. If that fails, commit its entries one by one.

        So a fault is always that of the entry after the applied index.
        """
        self._switch_foreign_keys(on=group.foreign_keys_on)
        if group.is_migration():
            self._checkpoints.make_room()
        self._lock.begin()
        try:
            yield from self._commit(group)
        except Exception as error:
            is_mismatch = is_index_mismatch(error)
            is_repairable = is_mismatch or is_corrupt_full_text_index(error)
            if self._may_have_committed or not (len(group.entries) > 1 or is_repairable):
                raise
        else:
            return
        if len(group.entries) > 1:
            for entry in group.entries:
                yield from self._apply_group(group._replace(entries=[entry]))
            return
        if is_mismatch:
            # If the index is not a computed one, the entry fails again, and the file is checked.
            self._reindex(computed_indexes(self._connection))
            self._lock.begin()
            yield from self._commit(group)
            self.on_stale_index()
            return
        # A verdict must not depend on a corrupt full-text index, so that is rebuilt from the rows.
        self._lock.begin()
        try:
            rebuild_indexes(self._connection)
        except BaseException:
            self._roll_back()
            raise
        yield from self._commit(group)

    def _commit(self, group: CommitGroup) -> list[Applied]:
        """Apply a group in the transaction that the caller has begun, and commit it."""
        began = time.monotonic()
        try:
            try:
                applied = self._apply_entries(group)
            except TransactionLost as lost:
                if not group.is_exclusive:
                    raise
                self._lock.begin()
                applied = self._apply_entries(group, lost.verdict)
            self.gate.before_commit(group.entries[-1][0].index)
            is_long = group.is_migration() and time.monotonic() - began > LONG_S
            try:
                with self._checkpoints.in_background() if is_long else nullcontext():
                    self._cursor.execute("COMMIT")
            except sqlite3.IntegrityError as error:
                if not group.is_exclusive:
                    raise
                # The entry's statements have violated a deferred foreign key. No other entry is in
                # the transaction, so this error is the same on every node.
                self._roll_back()
                self._lock.begin()
                verdict = ApplyResult(ApplyResultKind.INTEGRITY_ERROR, message=str(error))
                applied = self._apply_entries(group, verdict)
                self._cursor.execute("COMMIT")
        except BaseException as error:
            self._roll_back()
            if not is_io_error(error):
                self.gate.rolled_back(self._state.applied_index)
            raise
        self.current = None
        self._state = self._machine.state
        return applied

    def _apply_entries(
        self, group: CommitGroup, verdict: ApplyResult | None = None
    ) -> list[Applied]:
        """Apply a group without committing. With a `verdict`, only record that for its entry."""
        machine = self._machine
        if self._file_check.check(self._state):
            self.on_foreign_write()
            machine.schema.refresh()
        machine.begin(self._state, foreign_keys_on=group.foreign_keys_on)
        applied = []
        for index, (entry, command) in enumerate(group.entries, self._state.applied_index + 1):
            if entry.index != index:
                raise OutOfOrder(
                    f"Entry {entry.index} was to be applied where entry {index} belongs."
                )
            self.current = index, command
            applied.append(machine.apply(entry, command, self.gate.before_entry(index) or verdict))
        self._time_zone_errors.check()
        machine.store(group.entries[-1][0])
        return applied

    def _roll_back(self) -> None:
        self._time_zone_errors.clear()
        self._machine.forget_uncommitted()
        self._machine.schema.clear()
        if self._connection.in_transaction:
            self._cursor.execute("ROLLBACK")

    def _restore(self, group: CommitGroup, command: Command, digest: bytes) -> list[Applied]:
        """Replace the content of the database with an uploaded file; see `restoring.py`."""
        entry, machine = group.entries[0][0], self._machine
        self.current = entry.index, command
        self.gate.before_entry(entry.index)
        if machine.earlier_verdict(entry, command) is not None:
            return list(self._apply_group(group))
        self._file_check.check(self._state)
        machine.schema.refresh()
        machine.recorder.drop_triggers()  # The file may lack their tables.
        path = self.find_file(digest)
        if path is None:
            raise restoring.FileMissing(entry.index)
        with (
            self._checkpoints.in_background(remove=path),
            restoring.with_system_tables(self._connection, machine.schema, path) as new,
        ):
            applier = Applier(new)
            applier.prepare()
            applier._reindex(computed_indexes(new))  # Another machine has prepared the file.
            applied = list(applier._apply_group(group))
            self.on_restore(entry.index, path)
            self.gate.before_commit(entry.index)
            try:
                restoring.copy_into(self._connection, new, self._lock.timeout_s)
            except (sqlite3.Error, Locked) as error:
                if isinstance(error, Locked) or error.sqlite_errorcode == sqlite3.SQLITE_FULL:
                    self.gate.rolled_back(self._state.applied_index)
                raise
        self.current = None
        self.unbuilt_indexes = applier.unbuilt_indexes
        machine.forget_uncommitted()
        machine.schema.clear()
        self._state = machine.load_state()
        return applied

    def _switch_foreign_keys(self, *, on: bool) -> None:
        """Switch SQLite's own checks of foreign keys, which works only between transactions."""
        if self._foreign_keys_on is not on:
            self._cursor.execute(f"PRAGMA foreign_keys = {int(on)}")
            self._foreign_keys_on = on

    def _note_command(self, body: Body) -> None:
        if isinstance(body, HandOver):
            self.hand_over_to = body.to
        self.members_changed |= isinstance(
            body, FormCluster | BindIncarnation | ChangeMember | Reject
        )
