"""Records a transaction's statements and results, for replay without rerunning application code."""

from __future__ import annotations

import marshal
from dataclasses import dataclass, field
from hashlib import blake2b
from itertools import islice
from typing import TYPE_CHECKING, Any

from raftdjango.backends.sqlite3.local_transaction import Snapshot
from raftdjango.backends.sqlite3.parameters import VALUE_BYTES, estimate_memory
from raftdjango.conf import get_settings
from raftdjango.formats.entries import Update
from raftdjango.formats.entries.immutable import immutable
from raftdjango.formats.entries.origins import ALL_COLUMNS
from raftdjango.formats.entries.packed import PackedOperations
from raftdjango.formats.sql.classify import Assignment, StatementKind, assignment_of, parse
from raftdjango.formats.sql.schema import fold_case
from raftdjango.formats.sql.values import size_of

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from raftdjango.formats.entries import Operation, Table
    from raftdjango.formats.entries.origins import Assigned


STEPS_MAX = 200_000
"""Maximum number of statements that a history stores."""
BYTES_MAX = 256 * 1024 * 1024
"""Approximate memory limit of a history, or 4 * `TRANSACTION_BYTES_MAX` if that is larger."""
STEP_BYTES = 600
"""Approximate memory usage of one step, excluding its SQL and parameters."""
UNCOMPACTED_STEPS = 16
"""Number of initial steps that are stored without compaction, to keep short transactions fast."""
INTERNED_BYTES_MIN = 1_000
"""Minimum size of a parameter to deduplicate. This helps when a row is saved repeatedly."""
STEPS_WITH_ROWS_MAX = 10_000
"""Maximum number of steps that keep their result rows for use in conflict messages."""
SEARCHED_STEPS_MAX = 16
"""Number of recent steps to search for a statement.

The statement is not always the last step, because cursor wrappers may execute extra statements.
"""
STORED_RESULT_BYTES_MAX = 1_000
"""Maximum size of a result whose rows are stored. For larger results, only a hash is stored."""
DIGEST_BATCH_ROWS = 32
"""Number of rows to serialize at a time. It is small because each row may hold a large value."""


class ResultDigest:
    """A fingerprint of a query's result. Its memory usage is bounded."""

    __slots__ = ("hash", "rows")

    def __init__(self, rows: Iterable[tuple[Any, ...]]) -> None:
        digest = blake2b()
        size = 0
        kept_rows = []
        remaining_rows = iter(rows)
        while batch := list(islice(remaining_rows, DIGEST_BATCH_ROWS)):
            digest.update(b";")  # Otherwise, further columns could pass for further rows.
            for data in map(_serialize, zip(*batch, strict=True)):
                digest.update(data)
                size += len(data)
            if size <= STORED_RESULT_BYTES_MAX:
                kept_rows += batch
        self.hash = digest.digest()
        self.rows = kept_rows if size <= STORED_RESULT_BYTES_MAX else None
        """The rows, if the result is small. They are used to name the changed row in a conflict."""


def _serialize(column: tuple[Any, ...]) -> bytes:
    """Serialize values for a digest. Unlike `==`, the result distinguishes 1 from 1.0."""
    try:
        # Later versions of the format depend on which values are the same object.
        return marshal.dumps(column, 2)
    except ValueError:  # A converter has returned an object such as a `datetime`.
        return repr(column).encode("utf-8", "surrogatepass")


@dataclass(slots=True, eq=False)
class StatementResult:
    """The observable result of a statement: its rows, row count and last rowid, or its error."""

    digest: ResultDigest | None
    rowcount: int = -1
    lastrowid: int | None = None
    error: str = ""
    """The exception's class name and message, or an empty string if the statement succeeded."""
    rowcount_was_read: bool = False
    """Whether the application has read `rowcount`."""
    lastrowid_was_read: bool = False
    """Whether the application has read `lastrowid`."""

    def matches(self, replayed: StatementResult) -> bool:
        """Return whether `replayed` matches all the values that the application has seen."""
        original_hash = None if self.digest is None else self.digest.hash
        replayed_hash = None if replayed.digest is None else replayed.digest.hash
        return (
            original_hash == replayed_hash
            and self.error == replayed.error
            and (not self.rowcount_was_read or self.rowcount == replayed.rowcount)
            and (not self.lastrowid_was_read or self.lastrowid == replayed.lastrowid)
        )


@immutable
class HistoryStep:
    """A statement that the transaction has executed, together with its result."""

    sql: str
    params: Any
    many: bool
    as_statement: bool
    result: StatementResult

    @property
    def kind(self) -> StatementKind:
        return parse(self.sql).kind


@dataclass(slots=True, weakref_slot=True, eq=False)
class StatementHistory:
    """The statements that a transaction has executed so far."""

    steps: list[HistoryStep] = field(default_factory=list)
    count: int = 0
    """The number of executed statements, including any that were discarded to save memory."""
    snapshot: Snapshot = Snapshot()  # noqa: RUF009 - a tuple is immutable
    """The snapshot for which the recorded results are valid."""
    savepoints: list[str] = field(default_factory=list)
    """The names of the open savepoints, from outermost to innermost."""
    has_writes: bool = False
    """Whether the transaction has attempted a write."""
    changes_schema: bool = False
    assignments: dict[Assignment, None] = field(default_factory=dict)
    """The distinct SET clauses of all statements, including the discarded ones."""
    _size_bytes: int = 0
    _interned_values: dict[tuple[type, Any], Any] = field(default_factory=dict)

    @property
    def is_complete(self) -> bool:
        """Whether all steps are still stored. A replay requires a complete history."""
        return self.count == len(self.steps)

    def add(self, step: HistoryStep) -> None:
        """Append a step. If the history is too large, discard all steps and keep only the count."""
        self.note_assignment(step.sql)
        should_store = self.is_complete and self.count < STEPS_MAX
        if should_store and self.count >= UNCOMPACTED_STEPS:
            step = self._compact(step)
            should_store = self._size_bytes <= max(
                BYTES_MAX, 4 * get_settings().transaction_bytes_max
            )
        if should_store:
            self.steps.append(step)
        else:
            self.steps.clear()
            self._interned_values.clear()
        self.count += 1

    def note_assignment(self, sql: str) -> None:
        """Remember a statement's SET clause, if it has one."""
        if assignment := assignment_of(sql):
            self.assignments[assignment] = None

    def assigned_columns(self, operations: Sequence[Operation]) -> Assigned:
        """Return the value of `Origin.assigned` for the write-set with these operations."""
        if not self.assignments:
            return ()
        tables = _updated_tables(operations)
        assigned: list[tuple[str, str]] = []
        saved_tables = []
        for name, columns in self.assignments:
            table = tables.get(name)  # Handwritten SQL can spell the name differently.
            if table is None or len(columns) < len(table.columns) - len(table.key):
                assigned += columns
            else:
                saved_tables.append(fold_case(name))
        if assigned and saved_tables:
            named_tables = dict(assigned)
            assigned += [(name, ALL_COLUMNS) for name in saved_tables if name in named_tables]
        return tuple(dict.fromkeys(assigned))

    def _compact(self, step: HistoryStep) -> HistoryStep:
        """Return the step with its SQL and large parameters deduplicated, and track its size."""
        self._size_bytes += STEP_BYTES
        if step.result.digest is not None and self.count >= STEPS_WITH_ROWS_MAX:
            step.result.digest.rows = None
        params = step.params
        if type(params) is tuple and size_of(params) >= INTERNED_BYTES_MIN:
            params = tuple([self._intern(value, INTERNED_BYTES_MIN) for value in params])
            self._size_bytes += VALUE_BYTES * len(params)
        else:
            self._size_bytes += sum(
                map(estimate_memory, params if type(params) is list else [params])
            )
        sql = self._intern(step.sql)
        return HistoryStep(sql, params, step.many, step.as_statement, step.result)

    def _intern(self, value: Any, length_min: int = 0) -> Any:
        """Deduplicate a string or blob. If the value is new, add its length to the total size."""
        if type(value) is not str and type(value) is not bytes:
            return value
        if len(value) < length_min:
            self._size_bytes += len(value)
            return value
        key = type(value), value
        if key not in self._interned_values:
            self._size_bytes += len(value)
        return self._interned_values.setdefault(key, value)

    def track_savepoint(self, kind: StatementKind, name: str) -> bool:
        """Update the savepoint stack for a statement. Return False if the savepoint is unknown."""
        names = self.savepoints
        if kind is StatementKind.SAVEPOINT:
            names.append(name)
            return True
        if name not in names:
            return False
        position = len(names) - 1 - names[::-1].index(name)
        if kind is StatementKind.RELEASE:
            del names[position:]
        else:
            del names[position + 1 :]  # ROLLBACK TO leaves the savepoint itself open.
        return True

    def forget(self, result: StatementResult) -> None:
        """Remove a query on whose result the application does not rely."""
        for position in self._recent_positions():
            if self.steps[position].result is result:
                del self.steps[position]
                self.count -= 1
                return

    def forget_queries(self, is_irrelevant: Callable[[HistoryStep], bool], start: int) -> None:
        """Remove the matching queries, except for any among the first `start` steps."""
        if self.is_complete:
            self.steps[start:] = [
                step
                for step in self.steps[start:]
                if step.kind is not StatementKind.READ or not is_irrelevant(step)
            ]
            self.count = len(self.steps)

    def rewrite(self, old_sql: str, rewrite: Callable[[HistoryStep], HistoryStep]) -> None:
        """Replace the latest step that contains `old_sql` with the return value of `rewrite`."""
        for position in self._recent_positions():
            if old_sql in self.steps[position].sql:  # A tracing tool may have added a SQL comment.
                self.steps[position] = rewrite(self.steps[position])
                return

    def _recent_positions(self) -> range:
        """Return the positions of the last few steps, newest first."""
        return range(len(self.steps))[::-1][:SEARCHED_STEPS_MAX]


def _updated_tables(operations: Sequence[Operation]) -> dict[str, Table]:
    """Return at least the tables that have an `Update`, by name."""
    if type(operations) is PackedOperations:
        return {table.name: table for table in operations.tables}
    return {item.table.name: item.table for item in operations if type(item) is Update}
