"""Proposes a connection's writes to the cluster, and raises an exception if they fail.

A blind write in autocommit mode is proposed immediately. All other writes are collected in the
journal until their transaction commits. Test databases use a subclass of `Committer`, which is
defined in `testing/testcase.py`.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from typing import TYPE_CHECKING

from raftdjango.backends.node_client import LockedOut
from raftdjango.backends.sqlite3 import footprint, large_inserts, row_requests, space_check
from raftdjango.backends.sqlite3.apply_errors import (
    GENERIC_CONFLICT_MESSAGE,
    integrity_error,
    raise_apply_error,
)
from raftdjango.backends.sqlite3.capture.packing import translating_memory_errors
from raftdjango.backends.sqlite3.modes import Mode
from raftdjango.conf import get_settings
from raftdjango.exceptions import TransactionConflict
from raftdjango.formats.entries import ApplyResultKind, ChangeWhere, Reads, WriteSet
from raftdjango.formats.sql.explain import ANY_TABLE
from raftdjango.formats.wire.application_pb2 import LockEvent
from raftdjango.utils.allocator import release_free_memory

if TYPE_CHECKING:
    from collections.abc import Sequence

    from raftdjango.backends.node_client import Outcome
    from raftdjango.backends.sqlite3.capture.triggers import Journal
    from raftdjango.backends.sqlite3.consistent_reads import ConsistencyTracker
    from raftdjango.backends.sqlite3.django_state import DjangoState
    from raftdjango.backends.sqlite3.executor import Executor
    from raftdjango.formats.entries import Operation

ATTEMPTS_MAX = 50
"""Maximum number of commit attempts for a transaction that keeps losing the write lock."""
RELEASE_PARTS_MIN = 16
"""Number of packed parts, of about 1 MiB of rows each, above which a rollback frees much memory."""
_FOREIGN_KEY_FAILED = "FOREIGN KEY constraint failed"


class Committer:
    """Commits the writes of one connection to the cluster."""

    def __init__(
        self, django: DjangoState, executor: Executor, consistency: ConsistencyTracker
    ) -> None:
        self.django = django
        self.executor = executor
        self.consistency = consistency
        self.state = executor.state
        self.local = executor.local
        self.lock = executor.lock
        self.proposer = executor.proposer

    # -- Writes in autocommit mode ----------------------------------------------------------------

    def propose_blind(self, write_set: WriteSet, operation: Operation) -> Outcome | None:
        """Propose a blind write. Return None if another transaction's lock blocks it."""
        with suppress(LockedOut):
            return self.proposer.propose(write_set, fail_if_locked=True)
        if not isinstance(operation, ChangeWhere):
            return None
        # A WHERE clause may match millions of rows, which a transaction would send individually.
        # To avoid that, wait for the write lock and then propose the same blind write again.
        lock = self.lock
        self.state.start_preparing()
        try:
            lock.acquire(Mode())
            # If the table has locked rows, fall back to a transaction. Only a transaction can
            # determine which rows it changes and wait for their locks.
            if lock.hold is not None and operation.table.name not in lock.hold.locked_tables:
                with suppress(LockedOut):
                    outcome = self.proposer.propose(write_set, lock.token, fail_if_locked=True)
                    lock.forget()
                    return outcome
        finally:
            lock.release_all()
        return None

    # -- Transactions -----------------------------------------------------------------------------

    def commit(self) -> None:
        """Propose the transaction until it succeeds, replaying it after each conflict."""
        executor = self.executor
        attempts = 0
        deadline = math.inf
        while True:
            try:
                conflict = self._try_commit()
            except LockedOut:
                timeout_s = self.lock.acquire_timeout_s
                if time.monotonic() >= deadline:
                    raise row_requests.kept_locked(timeout_s) from None
                deadline = min(deadline, time.monotonic() + timeout_s)
                self.state.require_capture()  # The leader needs the keys to find locked rows.
                executor.reserve_keys()
                # The leader grants the write lock once the conflicting row locks are released.
                executor.wait_for_lock(optional=False)
                continue
            if conflict is None:
                return
            if conflict.table:  # The appliers found different rows in the same snapshot.
                self.state.require_capture()
            # A conflict usually means that the write lock was lost because the leader or the
            # raftnode failed.
            self.state.record_outage()
            self.lock.report_event(LockEvent.LOST_OUTAGE)
            attempts += 1
            if attempts == ATTEMPTS_MAX:
                raise conflict

    def _try_commit(self) -> TransactionConflict | None:
        """Propose the transaction's changes once. Return the conflict if a replay is needed."""
        executor = self.executor
        state = self.state
        lock = self.lock
        # If the cluster was reset to an earlier state, the old file's log indexes are meaningless.
        self.consistency.check_file()
        plan = state.pop_blind_plan()
        # The row count of a blind write is only valid as long as the write lock is held.
        if plan is not None and lock.hold is not None:
            return self.propose(self._write_set_on_snapshot(plan.operations))
        if state.is_suspended:
            executor.prepare()
        with translating_memory_errors():
            journal = self.local.capture.read_journal()
        if self._should_send_in_chunks(journal):
            executor.close_local()
            if lock.hold and state.keys.reserve(self.proposer, lock.token):
                return self._commit_in_chunks(journal)
            executor.prepare()  # The keys could not be leased, so send a single entry instead.
            journal = self.local.capture.read_journal()
        return self._commit_journal(journal)

    def _should_send_in_chunks(self, journal: Journal) -> bool:
        state = self.state
        if state.was_sent_in_chunks:
            return False
        write = state.autocommit_write
        return large_inserts.should_stage(
            self.local, self.proposer, [write.statement] if write else state.history.steps, journal
        )

    def _commit_journal(self, journal: Journal) -> TransactionConflict | None:
        """Propose the changes in the journal as a single entry."""
        state = self.state
        lock = self.lock
        if self.local.capture.has_reassigned_orphan(journal):
            raise integrity_error(_FOREIGN_KEY_FAILED)
        write_set = self.build_write_set(journal)
        self._record_final_size(journal)
        self.executor.close_local()
        if len(journal.packed) > RELEASE_PARTS_MIN:
            release_free_memory()  # Make room for the entry where the changed pages have been.
        if lock.hold is not None and not state.history.changes_schema:
            operations = write_set.operations if write_set else ()
            state.keys.reserve_ignored(self.proposer, lock.token, operations)
        if write_set is not None:
            return self._propose_if_it_fits(write_set, journal)
        # No rows changed, so there is nothing to propose. However, a result such as "no match"
        # may be stale if the lock was granted by a deposed leader, so check the term, unless the
        # grant was a proof of current data.
        if lock.hold is not None and lock.hold.proven_index:
            return None
        lock.release_all()
        self.consistency.refresh(get_settings().commit_timeout_s)
        if self.local.snapshot().term == state.history.snapshot.term:
            return None
        return TransactionConflict(GENERIC_CONFLICT_MESSAGE)

    def _record_final_size(self, journal: Journal) -> None:
        """Measure the captured rows of a transaction that `space_check.py` covers."""
        local = self.local
        if local.steps or (local.is_migrating and journal.packed):
            local.steps.append(footprint.Step({}, footprint.used_bytes(local.connection)))

    def _propose_if_it_fits(
        self, write_set: WriteSet, journal: Journal
    ) -> TransactionConflict | None:
        if not self.local.steps:
            return self.propose(write_set)
        with space_check.proposing(
            self.django.alias,
            self.local,
            self.proposer.client,
            write_set.operations,
            journal.packed_bytes,
        ):
            return self.propose(write_set)

    def _commit_in_chunks(self, journal: Journal) -> TransactionConflict | None:
        """Commit a large insert without the write lock, so that it does not block other writes."""
        state = self.state
        self.lock.release_all()
        state.record_chunked_attempt()
        with large_inserts.staged(
            self.proposer, self.executor.packer.operations(journal)
        ) as final_operations:
            write_set = WriteSet(state.history.snapshot.schema_version, final_operations)
            while True:
                try:
                    return self.propose(write_set)
                except LockedOut:
                    self.lock.acquire(state.mode)

    def build_write_set(self, journal: Journal) -> WriteSet | None:
        """Build a write-set from the journal. Return None if no rows have changed."""
        if journal.foreign_keys_valid is False:
            raise integrity_error(_FOREIGN_KEY_FAILED)
        with translating_memory_errors():
            operations = self.executor.packer.operations(journal)
        if not operations:
            return None
        return self._write_set_on_snapshot(
            operations, foreign_keys_off=journal.can_disable_foreign_keys
        )

    def _write_set_on_snapshot(
        self, operations: Sequence[Operation], *, foreign_keys_off: bool = False
    ) -> WriteSet:
        snapshot = self.state.history.snapshot
        return WriteSet(
            snapshot.schema_version,
            operations,
            foreign_keys_off=foreign_keys_off or not self.local.capture.foreign_keys_enabled(),
            # Safety depends on this check rather than on the write lock: the applier rejects the
            # entry if any other write has been applied since the snapshot.
            reads=Reads(snapshot.index, (ANY_TABLE,), ()),
        )

    def propose(self, write_set: WriteSet) -> TransactionConflict | None:
        """Propose the write-set. This releases the write lock, unless `LockedOut` is raised."""
        if write := self.state.autocommit_write:  # It is not part of the history.
            self.state.history.note_assignment(write.statement.sql)
        assigned = self.state.history.assigned_columns(write_set.operations)
        outcome = self.proposer.propose(
            write_set, self.lock.token, fail_if_locked=True, assigned=assigned
        )
        if outcome.apply_result.kind is ApplyResultKind.APPLIED:
            self.lock.forget()
        else:
            self.lock.replace_token()
        return self.check_outcome(outcome, write_set)

    def check_outcome(self, outcome: Outcome, write_set: WriteSet) -> TransactionConflict | None:
        """Check the outcome of a proposal.

        Return None if the proposal succeeded, or the conflict if a replay may resolve it. Raise an
        exception for any other failure.
        """
        try:
            raise_apply_error(outcome, no_intervening_writes=write_set.reads is not None)
        except TransactionConflict as conflict:
            return conflict
        return None
