"""Carries out a plan that the operator has accepted, while the site keeps writing.

The archive is too slow to consult while other writers wait. Each transaction therefore goes through
these steps:

1. It takes the write lock.
2. It reads the newest entries from the raftnode into the journal. If they concern the
   plan, it makes the plan again.
3. It stops unless the operator has accepted every write and every conflict of that plan.
4. It writes. If it has lost the lock meanwhile, and a new entry concerns the plan, it starts over.
5. It commits. If it loses the lock at that very moment, the applier rejects the commit after any
   write that has changed a table. A save that changes nothing can only be reported afterward.

The undo's own commits reach the journal in the same way, after which their rows count as done. A
large undo thus continues exactly as a repeated command would after an interruption.
"""

from __future__ import annotations

import sqlite3
import time
from collections import defaultdict
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from hashlib import blake2b
from typing import TYPE_CHECKING, NamedTuple

from django.db import DatabaseError, IntegrityError, connections
from django.utils.translation import gettext

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.backends.node_client.origins import originating
from raftdjango.backends.node_client.socket import SocketClient
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import database_path, main_alias
from raftdjango.exceptions import CommitUncertain, TransactionConflict, TransactionTooLarge
from raftdjango.formats.entries.origins import OriginKind
from raftdjango.formats.system_tables.schema import CHANGES, STATE
from raftdjango.formats.wire.replica_pb2 import Entries
from raftdjango.node.replica.applied import decode_entries
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.audit_trail import record_event
from raftdjango.ops.history.changes import ChangeId, undo_name
from raftdjango.ops.missing_rows.writing import batch_bytes_max
from raftdjango.ops.restore.caches import discard_cached_values
from raftdjango.ops.restore.pending import restore_lock
from raftdjango.ops.undo.references import auto_now_columns
from raftdjango.ops.undo.rows import Action, Counts
from raftdjango.ops.undo.uploads import exchange_contents, upload_purged_chunks
from raftdjango.ops.undo.writing import (
    locked_transaction,
    project_triggers,
    take_batch,
    write_steps,
    written_tables,
)
from raftdjango.storage.tables import FILE_TABLE
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.progress import no_progress

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.ops.undo.plan import UndoPlan
    from raftdjango.ops.undo.references import Reference
    from raftdjango.ops.undo.rows import Row, RowId, Step
    from raftdjango.utils.files.progress import ProgressCallback

ATTEMPTS_MAX = 10
"""How often a transaction starts over before the undo gives up."""
POLITE_ATTEMPTS = 3
"""How many attempts release the write lock rather than keep it for slow planning."""
QUICK_PLAN_S = 1.0
"""How long planning may take without counting as slow."""
ENTRIES_TIMEOUT_S = 1.0
"""How long to wait for the raftnode to return recent entries."""
AFTER_THE_ARCHIVE_MS = 2**62
"""The time of the raftnode's entries, which have none. It only has to be later than the change."""


class PlanChanged(OperationAborted):
    """A write since the preview has added a conflict or a write to the plan."""


class _StartOver(Exception):
    """The transaction must not commit, because the plan may be out of date."""


@dataclass(slots=True)
class UndoResult:
    """What an undo has committed."""

    first_commits: dict[str, int] = field(default_factory=dict)
    """The log index of the undo's first commit in each database."""
    counts: Counts = field(default_factory=Counts)
    altered: int = 0
    """The number of written rows that differ from their earlier values because of triggers."""
    emptied_caches: list[str] = field(default_factory=list)
    cache_errors: dict[str, str] = field(default_factory=dict)
    """The reason for each cache that could not be emptied, by alias."""

    @property
    def id(self) -> ChangeId | None:
        """The undo's own change, or None if nothing was left to write."""
        alias = main_alias()
        if alias not in self.first_commits:
            alias = next(iter(self.first_commits), "")
        return ChangeId(alias, self.first_commits[alias]) if alias else None

    @property
    def whole(self) -> int:
        """The number of rows that are completely as they would be without the change."""
        return self.counts.writes - self.counts.incomplete - self.altered

    def cache_cleared(self, alias: str) -> None:
        """See `CacheListener`."""
        self.emptied_caches.append(alias)

    def cache_not_cleared(self, alias: str, error: Exception) -> None:
        """See `CacheListener`."""
        self.cache_errors[alias] = str(error)


def apply_plan(
    plan: UndoPlan,
    *,
    skip_conflicts: bool = False,
    user: str = "",
    asked_by: str = "",
    empties_cache: bool = False,
    progress: Callable[[str], ProgressCallback] = lambda title: no_progress,
) -> UndoResult:
    """Write the plan as one new change, or raise `OperationAborted`.

    `user` is the key that the history shows. `asked_by` is for the audit trail, and defaults to the
    user who runs this process.
    """
    if plan.total.left and not skip_conflicts:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because some rows have conflicts. Resolve the conflicts, or "
                "skip them to undo only the other rows."
            )
        )
    with ExitStack() as locks:
        for alias in plan.aliases:
            locks.enter_context(restore_lock(alias))
        undo = _Undo(plan, user, progress)
        try:
            undo.run()
        except (OperationAborted, DatabaseError, sqlite3.Error, KeyboardInterrupt) as error:
            error_class = PlanChanged if isinstance(error, PlanChanged) else OperationAborted
            raise error_class(undo.describe_failure(error)) from error
        finally:
            # Even a failure may have written rows.
            undo.record_events(asked_by)
            if empties_cache and (undo.result.id or undo.is_commit_uncertain):
                discard_cached_values(undo.result)
    return undo.result


class _Undo:
    """One run of `apply_plan()`."""

    def __init__(
        self, plan: UndoPlan, user: str, progress: Callable[[str], ProgressCallback]
    ) -> None:
        self._plan = plan
        self._progress = progress
        self._total_rows = plan.total.writes
        self._auto_now_columns = auto_now_columns()
        self._accepted = set(map(self._fingerprint, plan.rows()))
        """The writes that have yet to be committed, and the conflicts, as the preview had them."""
        self._is_partial = bool(plan.models or plan.total.left)
        self._origin = originating(OriginKind.UNDO, "", user, plan.origin_ids)
        self._is_stale = False
        """Whether the journal has entries that the plan does not reflect."""
        self._planning_s = 0.0
        self.is_commit_uncertain = False
        self.result = UndoResult()

    def run(self) -> None:
        plan = self._plan
        self._catch_up_from_archive()
        # These commits are invisible, so they must not mark the change as undone.
        upload_purged_chunks(plan, self._progress)
        report = self._progress(gettext("Writing the rows"))
        with self._origin:
            for stage in order_stages(plan.counts, plan.references, plan.rows(FILE_TABLE)):
                has_more = True
                while has_more:
                    has_more = self._commit_with_retries(stage)
                    report(self.result.counts.writes, self._total_rows)
        self.result.counts = self.result.counts._replace(left=plan.total.left)

    # Writing

    def _commit_with_retries(self, stage: Stage) -> bool:
        """Commit the stage's next transaction. Return whether the stage has more rows."""
        for attempt in range(ATTEMPTS_MAX):
            if not self._read_recent_entries():
                self._catch_up_from_archive()
            self._update_plan()
            may_plan = attempt >= POLITE_ATTEMPTS or self._planning_s < QUICK_PLAN_S
            try:
                return self._commit(stage, may_plan=may_plan)
            except (_StartOver, TransactionConflict):
                continue
        raise OperationAborted(
            gettext(
                "The site kept writing to the same tables, so the undo could not be checked "
                "against the latest writes. Run it again when the site is less busy."
            )
        )

    def _commit(self, stage: Stage, *, may_plan: bool) -> bool:
        plan = self._plan
        alias = stage.alias
        tables = written_tables(plan.counts, alias)
        with locked_transaction(alias, plan.copy(alias), tables) as cursor:
            self._verify_plan(alias, may_plan=may_plan)
            steps = filter(stage.includes, plan.steps(alias))
            # A trigger could change a row that an earlier transaction has written.
            has_triggers = bool(project_triggers(plan.copy(alias), tables))
            batch = list(steps) if has_triggers else take_batch(steps, batch_bytes_max(alias))
            has_more = next(steps, None) is not None
            altered = write_steps(cursor, batch, has_triggers=has_triggers)
            rows = [step.row for step in batch if not step.is_temporary]
            exchange_contents(cursor, rows)
            # If the lock was lost, someone may have saved the same values, which changes no table.
            if not self._read_locked_database(alias) or self._is_stale:
                raise _StartOver
            # After an interruption, the history must not claim that the whole change is undone.
            self._origin.name = undo_name(
                plan.changes,
                is_partial=self._is_partial,
                is_finished=len(rows) == plan.total.writes,
            )
        self._count_commit(alias, rows, altered)
        if rows:
            self._check_unseen_saves(alias, rows)
        return has_more

    def _count_commit(self, alias: str, rows: list[Row], altered: int) -> None:
        result = self.result
        if rows:
            result.first_commits.setdefault(alias, replication_of(connections[alias]).last_index)
        actions = [row.action for row in rows]
        written = Counts(
            restore=actions.count(Action.RESTORE),
            revert=actions.count(Action.REVERT),
            remove=actions.count(Action.REMOVE),
            incomplete=sum(row.is_incomplete for row in rows),
        )
        result.counts = result.counts.plus(written)
        result.altered += altered
        self._accepted.difference_update(map(self._fingerprint, rows))

    def _check_unseen_saves(self, alias: str, rows: list[Row]) -> None:
        """Fail if an entry between the last check and the commit has made a conflict of a row."""
        plan = self._plan
        last = replication_of(connections[alias]).last_index - 1
        if not self._read_entries(alias, last):
            self._is_stale |= plan.read_archive(alias, self._progress, last)
        if not self._is_stale:
            return
        plan.replan()
        if not {row.id for row in rows}.isdisjoint(conflict.row for conflict in plan.conflicts()):
            raise OperationAborted(
                gettext(
                    "Someone saved one of these rows at the moment when the undo lost the write "
                    "lock, so the undo has reverted values that may have been chosen on purpose. "
                    "To get them back, %(advice)s. You can then undo the change again, which "
                    "shows the conflict."
                )
                % {"advice": instruction("undo", str(self.result.id))}
            )

    # Keeping the plan current

    def _verify_plan(self, alias: str, *, may_plan: bool) -> None:
        """Take the write lock, and make sure that the plan reflects every write before it."""
        checked_tables = self._plan_tables()
        if not self._read_recent_entries(alias) or (self._is_stale and not may_plan):
            raise _StartOver
        self._update_plan()
        if not self._plan_tables() <= checked_tables:
            raise _StartOver

    def _plan_tables(self) -> set[tuple[str, str]]:
        plan = self._plan
        return {(alias, table) for alias in plan.indexes for table in plan.tables(alias)}

    def _catch_up_from_archive(self) -> None:
        self._plan.catch_up(self._progress)
        self._check_accepted()

    def _read_recent_entries(self, locked_alias: str | None = None) -> bool:
        """Bring the journals up to date. Return False if that requires the archive."""
        if locked_alias and not self._read_locked_database(locked_alias):
            return False
        return all(
            self._read_entries(alias, replication_of(connections[alias]).refresh())
            for alias in self._plan.indexes
            if alias != locked_alias
        )

    def _read_locked_database(self, alias: str) -> bool:
        _hold_tables(alias, self._plan.tables(alias))
        # Entries that write nothing advance this index even under the lock, so reading it in the
        # transaction would cause needless conflicts.
        state = local_state(database_path(alias))
        return state is not None and self._read_entries(alias, state.applied_index)

    def _read_entries(self, alias: str, last: int) -> bool:
        while (index := self._plan.indexes[alias]) < last:
            entries = [entry for entry in recent_entries(alias, index) if entry.index <= last]
            if not entries:
                return False
            self._is_stale |= self._plan.advance(alias, entries)
        return True

    def _update_plan(self) -> None:
        if self._is_stale:
            started_at = time.monotonic()
            self._plan.replan()
            self._is_stale = False
            self._check_accepted()
            self._planning_s = time.monotonic() - started_at

    def _check_accepted(self) -> None:
        if not self._accepted.issuperset(map(self._fingerprint, self._plan.rows())):
            raise PlanChanged(
                gettext(
                    "A write since the preview has changed what the undo would do. Run it again to "
                    "see a new preview."
                )
            )

    def _fingerprint(self, row: Row) -> bytes:
        """Identify what happens to a row.

        Each later `save()` takes the `auto_now` columns out of a revert, which only writes less.
        """
        write = None
        if not row.conflict:
            ignored = self._auto_now_columns.get(row.id.table, ())
            write = [item for item in (row.before or {}).items() if item[0] not in ignored]
        return blake2b(repr((row.id, row.action, write)).encode(), digest_size=16).digest()

    # Reporting

    def describe_failure(self, error: BaseException) -> str:
        self.is_commit_uncertain = isinstance(error, CommitUncertain | KeyboardInterrupt)
        if self.is_commit_uncertain:
            summary = gettext("The undo stopped after writing at least %(done)s of %(total)s rows.")
        elif self.result.id:
            summary = gettext("The undo stopped after writing %(done)s of %(total)s rows.")
        else:
            summary = gettext("Nothing was undone.")
        summary %= {"done": f"{self.result.counts.writes:,}", "total": f"{self._total_rows:,}"}
        reason = str(error).rstrip(".") or gettext("The command was interrupted")
        if isinstance(error, OperationAborted | TransactionTooLarge):  # These have their advice.
            return f"{summary} {reason}."
        advice = gettext("Run the undo again to finish it.")
        if isinstance(error, IntegrityError):  # The trial does not fire the project's triggers.
            advice = gettext(
                "Change the data that the trigger objects to, or drop the trigger, and run the "
                "undo again."
            )
        return f"{summary} {reason}. {advice}"

    def record_events(self, asked_by: str) -> None:
        ids = ", ".join(str(change.id) for change in self._plan.changes)
        rows = self.result.counts.writes
        text = f"Change {ids} was undone by change {self.result.id}. Rows written: {rows:,}."
        if self._is_partial or rows < self._total_rows:
            text = f"Change {self.result.id} undid a part of change {ids}. Rows written: {rows:,}."
        for alias in self.result.first_commits:
            record_event(alias, "restore", text, asked_by=asked_by)


def _hold_tables(alias: str, tables: frozenset[str]) -> None:
    """Wait for the write lock. Make the transaction fail if someone else changes these tables.

    That can only happen if the lock is lost. The backend then repeats the transaction's queries,
    and raises `TransactionConflict` if this one has another result.
    """
    sql = (
        f"SELECT schema_version, (SELECT max(log_index) FROM {CHANGES}"
        f" WHERE name IN ({', '.join(['%s'] * len(tables))})) FROM {STATE}"
    )
    with connections[alias].cursor() as cursor:
        cursor.execute(sql, sorted(tables)).fetchall()


def recent_entries(alias: str, after: int) -> list[FeedEntry]:
    """Return the next applied entries after a log index, or none if they are unavailable."""
    # A replica's source may run an earlier release, which closes the connection in response. That
    # would release the write lock if the request used the transaction's connection.
    with closing(SocketClient(alias)) as client:
        try:
            encoded = client.encoded_entries(after, timeout_s=ENTRIES_TIMEOUT_S)
        except DatabaseError:
            return []
    entries = decode_entries(Entries.FromString(encoded))
    return [replace(entry, time_ms=AFTER_THE_ARCHIVE_MS) for entry in entries]


class Stage(NamedTuple):
    """The writes to one database that are committed together if they fit."""

    alias: str
    postponed_files: frozenset[RowId] = frozenset()
    """The files that a later stage removes."""

    def includes(self, step: Step) -> bool:
        """Return whether a step of the stage's database belongs to this stage."""
        return step.row.id not in self.postponed_files


def order_stages(
    counts: Mapping[tuple[str, str], Counts], references: Iterable[Reference], files: Iterable[Row]
) -> list[Stage]:
    """Return the stages in order, given a plan's counts, references and rows of files.

    A parent returns before its children, and goes after them. If two databases need both, the first
    rule wins, because a repeated undo would remove the dangling children anyway. Files are the
    common case of that, since an edit replaces one upload with another. They get two transactions
    instead.
    """
    aliases = _order_aliases({key: item for key, item in counts.items() if item.writes}, references)
    removed = frozenset(row.id for row in files if row.action is Action.REMOVE)
    final_stages = [
        Stage(alias) for alias in aliases[:-1] if counts.get((alias, FILE_TABLE), Counts()).remove
    ]
    stages = [Stage(alias, removed) for alias in aliases[:-1]]
    return [*stages, *map(Stage, aliases[-1:]), *final_stages]


def _order_aliases(
    counts: Mapping[tuple[str, str], Counts], references: Iterable[Reference]
) -> list[str]:
    # For each database, the databases whose parents must return first, and the databases whose
    # references should go first.
    needs = defaultdict(set)
    waits = defaultdict(set)
    for child_alias, parent_alias, link in references:
        if child_alias != parent_alias and (child_alias, link.child) in counts:
            parent = counts.get((parent_alias, link.parent), Counts())
            if parent.restore + parent.revert:
                needs[child_alias].add(parent_alias)
            if parent.remove:
                waits[parent_alias].add(child_alias)
    remaining = {alias for alias, _ in counts}
    ordered = []
    while remaining:
        *_, alias = min(
            (len(needs[alias] & remaining), len(waits[alias] & remaining), alias)
            for alias in remaining
        )
        remaining.remove(alias)
        ordered.append(alias)
    return ordered
