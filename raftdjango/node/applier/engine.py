"""Applies batches of log entries in SQLite transactions. No other code commits replicated rows.

Each node splits the log into batches differently, so an apply result must never depend on where a
transaction begins or ends. `commit_groups.py` determines which entries can safely share a COMMIT.

There are two entry points: the applier thread calls `apply_batch()`, and the event loop calls
`apply_inline()`. They differ only in their preliminary checks. Once a transaction has begun, both
run `_commit()` with the same connection settings. This must remain true, because any difference
could make two nodes compute different apply results.

A transaction never commits after a part of it was rolled back, so the applier uses no savepoints
and never continues after a failed write. SQLite before 3.50.2 can otherwise commit frames with
invalid checksums to its write-ahead log. The database looks intact until the next crash, when
recovery discards that commit and all later ones (see docs/internals/sqlite.md). If an entry is
rejected after it has begun to execute, the applier rolls back the whole transaction, repeats the
entries before it, records the rejection, and commits.
"""

from __future__ import annotations

import sqlite3
import time
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING

from raftdjango.formats.entries import (
    ApplyResult,
    ApplyResultKind,
    BindIncarnation,
    ChangeMember,
    Compare,
    FormCluster,
    Reject,
    Restore,
    TransferLeadership,
)
from raftdjango.formats.sql.computed_indexes import computed_indexes, is_index_mismatch, reindex
from raftdjango.formats.sql.pinning import Pinning
from raftdjango.formats.sql.virtual_tables import rebuild_index, virtual_tables
from raftdjango.formats.system_tables.changes import ALL_TABLES
from raftdjango.formats.system_tables.errors import EnvironmentFault
from raftdjango.formats.system_tables.schema import AppliedState, create_tables, has_system_tables
from raftdjango.formats.system_tables.statistics import delete_own_statistics, has_own_statistics
from raftdjango.node.applier import restoring
from raftdjango.node.applier.checkpoints import LONG_MIGRATION_THRESHOLD_S, Checkpoints
from raftdjango.node.applier.commit_groups import CommitGroup, commit_groups
from raftdjango.node.applier.errors import (
    Locked,
    OutOfOrder,
    RollbackRequired,
    environment_fault,
    is_corrupt_full_text_index,
    is_io_error,
)
from raftdjango.node.applier.file_check import DatabaseFileCheck
from raftdjango.node.applier.gate import ApplyGate
from raftdjango.node.applier.small_batches import has_large_row, small_batch
from raftdjango.node.applier.sqlite_lock import SqliteWriteLock
from raftdjango.node.applier.state_machine import StateMachine
from raftdjango.node.applier.statements import execute_restricted
from raftdjango.node.applier.time_zones import TimeZoneErrors

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
    from pathlib import Path

    from raftdjango.formats.entries import Body, Command, WriteSet
    from raftdjango.node.applier.checkpoints import CheckpointProgress
    from raftdjango.node.applier.log_entries import Applied, LogEntry

LOCK_TIMEOUT_S = 5.0
CACHE_RELEASE_INTERVAL_S = 1.0
INLINE_ATTEMPTS_MAX = 3
"""How often the event loop executes a batch before it leaves the rejections to the thread."""


class Applier:
    """Applies entries to one database. Only one thread at a time may use it."""

    def __init__(
        self,
        connection: sqlite3.Connection,
        *,
        lock_timeout_s: float = LOCK_TIMEOUT_S,
        after_write_set: Callable[[WriteSet], None] | None = None,
    ) -> None:
        """Take ownership of a connection returned by `open_database()`.

        `lock_timeout_s` is the timeout for acquiring SQLite's write lock. See `StateMachine` for
        `after_write_set`.
        """
        self._connection = connection
        self._cursor = connection.cursor()
        pinning = Pinning(connection, require_pins=True)
        self._time_zone_errors = TimeZoneErrors(connection)
        self._machine = StateMachine(
            connection,
            execute_statement=partial(execute_restricted, connection, pinning),
            after_write_set=after_write_set,
            after_command=self._after_command,
        )
        self._file_check = DatabaseFileCheck(connection)
        self._lock = SqliteWriteLock(self._cursor, timeout_s=lock_timeout_s)
        self._checkpoints = Checkpoints(connection)
        self._cache_released_at = time.monotonic()
        self.gate = ApplyGate()
        """Determines which entries are rejected and which must wait for the members' decision."""
        self._state = AppliedState()
        self._foreign_keys_on: bool | None = None
        self.current: tuple[int, Command | None] | None = None
        """The index and command of the entry being applied, or of the entry that last failed.

        Any thread may read this attribute.
        """
        self.members_changed = False
        """Whether an entry has changed the table of members. The caller resets the flag."""
        self.hand_over_to = ""
        """The target of the latest `TransferLeadership` entry. The caller resets this value."""
        self.find_file: Callable[[bytes], Path | None] = lambda digest: None
        """Returns the path of the uploaded file for a `Restore` entry, or None if it is missing."""
        self.on_foreign_write: Callable[[], None] = lambda: None
        """Called when the applier detects that another program has committed to the database."""
        self.on_compare: Callable[[int], None] = lambda index: None
        """Called with the index of a `Compare` entry, before any later entry is applied."""
        self.on_restore: Callable[[int, Path], None] = lambda index, path: None
        """Called with the index of a `Restore` entry and the path of the restored database file."""
        self.on_stale_index: Callable[[], None] = lambda: None
        """Called when the computed indexes had to be rebuilt in order to apply an entry."""
        self.rebuild_errors_by_index: dict[str, str] = {}
        """The error message for each index that failed to rebuild. Any thread may read this."""

    @property
    def state(self) -> AppliedState:
        """The state of the database as of this applier's last COMMIT."""
        return self._state

    def take_changed_tables(self) -> set[str]:
        """Return the tables that entries may have changed since the previous call."""
        tables = self._machine.changed_tables
        self._machine.changed_tables = set()
        return tables

    def prepare(self) -> None:
        """Create the system tables if they are missing, and load the applied state from them."""
        if not has_system_tables(self._connection):
            self._set_foreign_keys(on=False)
            self._lock.begin()
            create_tables(self._connection)
            self._cursor.execute("COMMIT")
        self._state = self._machine.load_state()
        if has_own_statistics(self._connection):
            self._delete_own_statistics()

    def _delete_own_statistics(self) -> None:
        """Delete any `ANALYZE` statistics that earlier releases kept for raftdjango's tables."""
        try:
            self._lock.begin()
        except Locked:
            # The statistics only affect performance, so deleting them can wait until the next
            # start.
            return
        with self._connection:
            delete_own_statistics(self._connection)
        self._cursor.execute("PRAGMA writable_schema = RESET")  # This reloads the statistics.

    def rebuild_indexes(self, names: Collection[str] | None = None) -> list[str]:
        """Rebuild the given indexes and return the names of those rebuilt successfully.

        By default, rebuild all computed indexes. Call this before applying entries to a database
        that other software may have written to (see `formats/sql/computed_indexes.py`). Raise
        `EnvironmentFault` if the file cannot be written.
        """
        try:
            return self._reindex(computed_indexes(self._connection) if names is None else names)
        except sqlite3.Error as error:
            raise environment_fault(error, self._state.applied_index) from error

    def _reindex(self, names: Collection[str]) -> list[str]:
        failures: dict[str, str] = {}
        for name in sorted(set(names)):
            with self._transaction():
                if failure := reindex(self._connection, [name]):
                    failures |= failure
                    self._roll_back()
        # Any time zone errors are already reported in `failures` and must not fail the next entry.
        self._time_zone_errors.clear()
        other_failures = {
            name: error for name, error in self.rebuild_errors_by_index.items() if name not in names
        }
        self.rebuild_errors_by_index = other_failures | failures
        return sorted(set(names) - failures.keys())

    def _rebuild_full_text_indexes(self) -> None:
        for name in sorted(virtual_tables(self._connection)):
            with self._transaction():
                if not rebuild_index(self._connection, name):
                    self._roll_back()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        """Begin a transaction, and commit it unless the block has rolled it back or raised."""
        self._lock.begin()
        try:
            yield
            if self._connection.in_transaction:
                self._cursor.execute("COMMIT")
        except BaseException:
            self._roll_back()
            raise

    def apply_batch(self, entries: Sequence[LogEntry]) -> list[Applied]:
        """Apply and commit a batch of entries that directly follows the applied index.

        Raise `EnvironmentFault` if this node cannot continue. The exception's `applied` attribute
        lists the entries that were committed before the fault. The remaining entries have had no
        effect.
        """
        applied: list[Applied] = []
        try:
            self._release_page_cache()
            self._checkpoints.allow_at_commit(allowed=True)
            for group in commit_groups(self.gate.strip_rejected(entries)):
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

    def _release_page_cache(self) -> None:
        """Empty SQLite's page cache from time to time.

        The cache is sized for large entries. Small entries would slowly fill it too, in every
        database, with pages that the operating system has cached anyway.
        """
        now = time.monotonic()
        if now - self._cache_released_at >= CACHE_RELEASE_INTERVAL_S:
            self._cache_released_at = now
            self._cursor.execute("PRAGMA shrink_memory")

    def apply_inline(self, entries: Sequence[LogEntry]) -> list[Applied] | None:
        """Apply entries like `apply_batch()`, but only if this is fast and does not block.

        Otherwise, change nothing and return None. The caller must then pass the same entries to
        `apply_batch()`. This method never runs a checkpoint, so the caller must also call
        `apply_batch()` periodically.
        """
        # Applying entries on the event loop avoids a round trip to the applier thread. With three
        # nodes on two CPUs, this increases a single writer's commit rate by 10% in the `create`
        # benchmark, by 15% in `atomic`, and by up to 20% on a busy machine. With eight writers,
        # the gain is 4% to 7%.
        try:
            batch = small_batch(entries, self._machine.schema, self._machine.table_sql)
            if batch is None:
                return None
            self._checkpoints.allow_at_commit(allowed=False)
            self._set_foreign_keys(on=False)
            if not self._lock.try_begin():
                return None
            if batch.existing_rows and has_large_row(self._connection, batch.existing_rows):
                self._abandon_unused_transaction()
                return None
            return self._commit_small_group(batch.group)
        except Exception as error:
            if (len(entries) > 1 or is_index_mismatch(error)) and not self._may_have_committed:
                # `apply_batch()` will hit the same error, and can then isolate the failing entry
                # or rebuild the index.
                return None
            if isinstance(error, EnvironmentFault):
                raise
            raise environment_fault(error, self._state.applied_index) from error

    def _commit_small_group(self, group: CommitGroup) -> list[Applied] | None:
        """Commit the whole group, or return None if that takes too many attempts or a wait."""
        rejections: dict[int, RollbackRequired] = {}
        while True:
            try:
                return self._commit(group, rejections)
            except RollbackRequired as rejection:
                rejections[rejection.index] = rejection
            if len(rejections) >= INLINE_ATTEMPTS_MAX or not self._lock.try_begin():
                return None

    def _abandon_unused_transaction(self) -> None:
        """Roll back a transaction that has not written anything, without clearing the caches."""
        self._time_zone_errors.clear()
        if self._connection.in_transaction:  # SQLite rolls back automatically on some read errors.
            self._cursor.execute("ROLLBACK")

    def interrupt(self) -> None:
        """Abort the running SQL statement and prevent further commits. Any thread may call this."""
        # Close the gate first, so that the interrupted entry cannot be committed.
        self.gate.close_now()
        self._connection.interrupt()

    def finish_checkpoint(self) -> None:
        """Wait for any background checkpoint to finish and close its database connection."""
        self._checkpoints.wait()

    def truncate_wal(self) -> CheckpointProgress | None:
        """Truncate SQLite's write-ahead log, unless a checkpoint or another process is using it."""
        return self._checkpoints.truncate()

    @property
    def _may_have_committed(self) -> bool:
        """Whether a COMMIT reported an error but may nevertheless have taken effect."""
        return self.gate.passed_index > self._state.applied_index

    def _apply_group(self, group: CommitGroup) -> Iterator[Applied]:
        """Commit a group and yield its results.

        If the group fails, commit its entries one at a time, so that any fault can be attributed to
        the first unapplied entry.
        """
        self._set_foreign_keys(on=group.foreign_keys_on)
        if group.is_migration():
            self._checkpoints.finish_pending()
        while (applied := self._try_to_commit(group)) is not None:
            yield from applied
            if len(applied) == len(group.entries):
                return
            group = group._replace(entries=group.entries[len(applied) :])
        for entry in group.entries:
            yield from self._apply_group(group._replace(entries=[entry]))

    def _try_to_commit(self, group: CommitGroup) -> list[Applied] | None:
        """Call `_commit_through_rejection()`. Return None if one of several entries has failed."""
        try:
            return self._commit_through_rejection(group)
        except Exception as error:
            if self._may_have_committed or isinstance(error, Locked):
                raise
            if len(group.entries) > 1:
                return None
            is_mismatch = is_index_mismatch(error)
            if not is_mismatch and not is_corrupt_full_text_index(error):
                raise
        return self._repair_and_retry(group, is_mismatch=is_mismatch)

    def _repair_and_retry(self, group: CommitGroup, *, is_mismatch: bool) -> list[Applied]:
        """Rebuild the indexes that may have caused an entry to fail, and apply the entry again.

        If `is_mismatch` is true, rebuild the computed indexes. Otherwise, rebuild the full-text
        indexes.
        """
        if is_mismatch:
            # If the mismatch is not in a computed index, the entry fails again, which triggers an
            # integrity check of the file.
            self._reindex(computed_indexes(self._connection))
            applied = self._commit_through_rejection(group)
            self.on_stale_index()
            return applied
        # An apply result must not depend on a corrupt full-text index, so rebuild the index from
        # the table's rows.
        self._rebuild_full_text_indexes()
        return self._commit_through_rejection(group)

    def _commit_through_rejection(self, group: CommitGroup) -> list[Applied]:
        """Commit a group, but stop after the first entry whose rejection requires a rollback.

        Committing there ensures that a group with many rejections executes no entry a third time.
        """
        self._lock.begin()
        try:
            return self._commit(group, {})
        except RollbackRequired as error:
            # The traceback would keep the rows of a large entry in memory.
            rejection = RollbackRequired(error.index, error.result, error.leased_table)
        self._lock.begin()
        return self._commit(group.through(rejection.index), {rejection.index: rejection})

    def _commit(
        self, group: CommitGroup, rejections: Mapping[int, RollbackRequired]
    ) -> list[Applied]:
        """Apply a group in the transaction that the caller has begun, and commit it.

        `rejections` has the entries that earlier attempts rejected, by log index. Any exception
        rolls the transaction back.
        """
        started_at = time.monotonic()
        try:
            applied = self._apply_entries(group, rejections)
            self.gate.before_commit(group.entries[-1][0].index)
            is_long_migration = (
                group.is_migration() and time.monotonic() - started_at > LONG_MIGRATION_THRESHOLD_S
            )
            with self._checkpoints.in_background() if is_long_migration else nullcontext():
                self._execute_commit(group)
        except BaseException as error:
            # Rejections are common, and only statements can change the tables of the project.
            self._roll_back(
                keeps_schema=isinstance(error, RollbackRequired) and not group.is_exclusive
            )
            if not is_io_error(error):
                self.gate.rolled_back(self._state.applied_index)
            raise
        self.current = None
        self._state = self._machine.state
        return applied

    def _execute_commit(self, group: CommitGroup) -> None:
        try:
            self._cursor.execute("COMMIT")
        except sqlite3.IntegrityError as error:
            if not group.is_exclusive:
                raise
            # The entry's statements violated a deferred foreign key. The entry is alone in its
            # transaction, so every node gets the same error.
            result = ApplyResult(ApplyResultKind.INTEGRITY_ERROR, message=str(error))
            raise RollbackRequired(group.entries[0][0].index, result) from error

    def _apply_entries(
        self, group: CommitGroup, rejections: Mapping[int, RollbackRequired]
    ) -> list[Applied]:
        """Apply a group without committing it."""
        state_machine = self._machine
        if self._file_check.check(self._state):
            self.on_foreign_write()
            state_machine.schema.refresh()
        state_machine.begin(self._state, foreign_keys_on=group.foreign_keys_on)
        applied = []
        for index, (entry, command) in enumerate(group.entries, self._state.applied_index + 1):
            if entry.index != index:
                raise OutOfOrder(
                    f"Cannot apply entry {entry.index} out of order. Expected entry {index}."
                )
            self.current = index, command
            forced_result = self.gate.before_entry(index)
            if index in rejections:
                applied.append(state_machine.apply_rejected(entry, command, rejections[index]))
                continue
            try:
                applied.append(state_machine.apply(entry, command, forced_result))
            except RollbackRequired as error:
                self._check_rejection(group, error)
                raise
        self._time_zone_errors.check()
        state_machine.store(group.entries[-1][0])
        return applied

    def _check_rejection(self, group: CommitGroup, rejection: RollbackRequired) -> None:
        """Raise `EnvironmentFault` if other nodes might not record this rejection."""
        if not group.is_exclusive and not self._connection.in_transaction:
            # Every release stops here, so recording a result would need a new format version. The
            # message may be included in the reason of a `Reject` entry.
            raise EnvironmentFault(
                "An entry's SQL rolled back the transaction for the whole batch."
            ) from rejection
        self._time_zone_errors.check()

    def _roll_back(self, *, keeps_schema: bool = False) -> None:
        self._time_zone_errors.clear()
        self._machine.discard_uncommitted()
        if not keeps_schema:
            self._machine.schema.clear()
        if self._connection.in_transaction:
            self._cursor.execute("ROLLBACK")

    def _restore(self, group: CommitGroup, command: Command, digest: bytes) -> list[Applied]:
        """Replace the contents of the database with an uploaded file (see `restoring.py`)."""
        entry = group.entries[0][0]
        state_machine = self._machine
        self.current = entry.index, command
        self.gate.before_entry(entry.index)
        if state_machine.earlier_result(entry, command) is not None:
            return list(self._apply_group(group))
        self._file_check.check(self._state)
        state_machine.schema.refresh()
        # Drop the change triggers, because the restored file might not contain their tables.
        state_machine.recorder.drop_triggers()
        path = self.find_file(digest)
        if path is None:
            raise restoring.RestoreFileMissing(entry.index)
        with (
            self._checkpoints.in_background(file_to_remove=path),
            restoring.with_system_tables(
                self._connection, state_machine.schema, path
            ) as restored_connection,
        ):
            restored_applier = Applier(restored_connection)
            restored_applier.prepare()
            # The file's computed indexes were built on another machine and may be stale.
            restored_applier._reindex(computed_indexes(restored_connection))
            applied = list(restored_applier._apply_group(group))
            self.on_restore(entry.index, path)
            self.gate.before_commit(entry.index)
            try:
                restoring.copy_into(self._connection, restored_connection, self._lock.timeout_s)
            except (sqlite3.Error, Locked) as error:
                if isinstance(error, Locked) or error.sqlite_errorcode == sqlite3.SQLITE_FULL:
                    self.gate.rolled_back(self._state.applied_index)
                raise
        self.current = None
        self.rebuild_errors_by_index = restored_applier.rebuild_errors_by_index
        state_machine.changed_tables.add(ALL_TABLES)
        state_machine.discard_uncommitted()
        state_machine.schema.clear()
        self._state = state_machine.load_state()
        return applied

    def _set_foreign_keys(self, *, on: bool) -> None:
        """Enable or disable SQLite's foreign key checks. This only works between transactions."""
        if self._foreign_keys_on is not on:
            self._cursor.execute(f"PRAGMA foreign_keys = {int(on)}")
            self._foreign_keys_on = on

    def _after_command(self, body: Body) -> None:
        if isinstance(body, TransferLeadership):
            self.hand_over_to = body.to
        self.members_changed |= isinstance(
            body, FormCluster | BindIncarnation | ChangeMember | Reject
        )
