"""Record every row that a connection changes in a journal, using TEMP triggers.

The journal is a TEMP table, so its rows are undone together with the changes they describe when a
transaction or savepoint is rolled back or a statement fails. TEMP triggers are private to their
connection, so they never fire in the applier and are not stored in the database file.

Each journal row deliberately violates a deferred foreign key constraint. As a result, once a
connection has changed a row, SQLite rejects any COMMIT and any RELEASE of an outermost savepoint.
This guarantees that captured changes are never committed directly to the local file.
"""

from __future__ import annotations

import re
import sqlite3
import weakref
from contextlib import suppress
from functools import partial
from itertools import count
from operator import methodcaller
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.functional import cached_property

from raftdjango.backends.sqlite3 import last_write
from raftdjango.backends.sqlite3.capture import negative_zeros
from raftdjango.backends.sqlite3.capture.guard import JOURNAL, Guard
from raftdjango.backends.sqlite3.capture.project_triggers import (
    DELETE_MARKER_SQL,
    INSERT_MARKER_SQL,
    ProjectTriggers,
    read_triggers,
    replaces_rows,
)
from raftdjango.backends.sqlite3.capture.table_specs import TableSpec, read_spec
from raftdjango.exceptions import NotReplicable
from raftdjango.formats.entries import pack_row
from raftdjango.formats.sql import schema
from raftdjango.formats.sql.pinning import Pinning
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import read_any_text
from raftdjango.formats.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, MutableSequence, Sequence

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.formats.entries import Pins, Row, Table, Value
    from raftdjango.formats.entries.packed import Part

    JournalRow = tuple[int | None, str, Row]
    """A journal row, consisting of the table's spec number, the kind of row, and the values."""

JOURNAL_PARENT = "raftdjango_journal_parent"
"""The empty table referenced by the journal's deliberately violated foreign key."""
TRIGGER_PREFIX = "raftdjango_capture_"
_NEVER_SPILL_SQL = f"PRAGMA temp.cache_spill = -{2**31 - 1}"
"""Keeps a journal in memory although `PRAGMA temp_store` is FILE."""
_SCHEMA_COOKIE_SQL = "PRAGMA main.schema_version"
"""The query that reads SQLite's schema cookie. The value is specific to each machine."""
WIDTH_MIN = 32
"""Initial number of value columns in the journal. More are added for wider tables."""
_METADATA_COLUMNS = 4
"""Number of journal columns that precede the values: `seq`, `spec`, `op` and `guard`."""
_STATEMENT_WIDTH = 4
"""Number of value columns that a `STATEMENT` row uses."""
TRIGGER_DEPTH = 1_000
"""SQLite's default limit on the nesting depth of triggers."""
KEPT_TABLES_MAX = 24
"""Maximum number of tables that keep their capture triggers between transactions.

The number is limited because a connection with many triggers is slow.
"""

# The kinds of journal rows, as stored in the `op` column. An update is recorded as an OLD row
# followed by a NEW row.
INSERTED = "I"
OLD = "O"
NEW = "N"
DELETED = "D"
STATEMENT = "S"
UPDATE_BEGINS = "B"
"""Marks the start of an update of the row with the recorded primary key."""
ASSIGNED = "A"
"""Records that an update assigned a column. The column's position is appended to this letter."""
MOVES_TO = "E"
"""Records the new primary key of an update that may replace another row with that key."""
REPLACING = "R"
"""Records the conflict clause of the next change, which may have replaced uncaptured rows."""
ORPHAN = "K"
"""Records that an update set a possibly dangling foreign key to its existing value.

The rowid is appended to this letter so that it is still available in `PackedRows.origins` after
packing.
"""
NEEDS_SQL = "T"
"""A pseudo-kind that `Journal.origins()` reports if `Journal.needs_sql` is true."""
UNCAPTURED = "U"
"""A pseudo-kind in `PackedRows.origins` for a change that was not captured row by row."""
PACKED = "P"
"""A placeholder for the packed rows. It stores the number of valid items in `Capture._packed`.

Only the first row of the journal can be of this kind.
"""

_CONFLICT_FUNCTION = "raftdjango_conflict"
"""The name of the SQL function through which the capture triggers read `Guard.replace_clause`."""
_GROWTH_FUNCTION = "raftdjango_grown"
"""The name of the SQL function through which the capture triggers call `Capture.on_growth`."""
GROWTH_CHECK_ROWS = 509
"""Number of journal rows between calls to `Capture.on_growth`.

A change can write two or three journal rows at once. The interval is prime so that a series of such
changes cannot skip every check.
"""
GROWTH_CHECK_BYTES = 8 * 1024
"""Capturing a value larger than this many bytes causes an immediate call to `Capture.on_growth`."""
_SHORT_TYPES = re.compile("INT|REAL|FLOA|DOUB|BOOL|DATE|TIME|DECIMAL")
"""Column types whose values are assumed to be small, so the triggers do not check their size."""


class PackedRows(NamedTuple):
    """Consecutive journal rows that `packing.py` has replaced with their encoded operations."""

    part: Part
    last_seq: int
    """The sequence number of the last journal row in this part."""
    cumulative_bytes: int
    """The total size of this part and all preceding parts."""
    origins: frozenset[tuple[int | None, str]]
    """The result of `Journal.origins()` for these rows before they were packed."""


class Journal(NamedTuple):
    """An in-memory copy of a transaction's journal, which remains valid after the rollback."""

    rows: Sequence[JournalRow]
    """The rows that have not been packed. They follow the packed rows in the journal."""
    specs: dict[int, TableSpec]
    needs_sql: bool = False
    """Whether some row has a value that only a statement can replicate. See `row_statements.py`."""
    packed: Sequence[PackedRows] = ()
    positions: Mapping[Table, int] = {}
    """Maps each table to the number that identifies it in the packed operations."""
    foreign_keys_valid: bool | None = None
    """The result of the local foreign key check, or None if the check is left to the applier."""
    may_miss_cascades: bool = False
    """Whether a statement that is replicated as SQL may have caused foreign key actions."""

    @property
    def length(self) -> int:
        """The total number of rows, including packed rows."""
        return len(self.rows) + (self.packed[-1].last_seq if self.packed else 0)

    @property
    def packed_bytes(self) -> int:
        """The encoded size of the packed rows in the log entry."""
        return self.packed[-1].cumulative_bytes if self.packed else 0

    def origins(self, *, packed: bool = True) -> set[tuple[int | None, str]]:
        """Return the distinct (spec number, kind) pairs that occur in the journal.

        Packed rows are included unless `packed` is false.
        """
        origins = {(spec_number, op) for spec_number, op, _ in self.rows}
        if self.needs_sql:
            origins.add((None, NEEDS_SQL))
        if packed:
            for packed_rows in self.packed:
                origins.update(packed_rows.origins)
        return origins

    @property
    def can_disable_foreign_keys(self) -> bool:
        """Whether foreign keys were checked locally and all cascading changes were captured."""
        return bool(self.foreign_keys_valid) and not self.may_miss_cascades


class Capture:
    """The journal and the capture triggers of one connection."""

    def __init__(self, connection: LockedConnection) -> None:
        self.connection = connection
        self.captured_tables: dict[str, Table] = {}
        """The tables that have capture triggers. The guard denies writes to other tables."""
        self.guard = Guard(self.captured_tables, connection.lock)
        self.specs: dict[int, TableSpec] = {}
        """Table specs keyed by spec number. A table can have several specs during a migration."""
        self._spec_cache: dict[str, TableSpec] = {}
        self._schema_version: int | None = None
        """The replicated schema version as of the last refresh of the specs, or None if unknown.

        The specs may reflect a newer version, but never an older version.
        """
        self.derived_cache: dict[Hashable, Any] = {}
        """A cache for values derived from specs, cleared whenever the schema may have changed."""
        self.on_growth: Callable[[], bool] = bool
        """Called periodically as the journal grows. Returning True aborts the current statement."""
        self.positions: dict[Table, int] = {}
        """Maps each table to its identifying number in this transaction's packed operations."""
        self.may_miss_cascades = False
        """The value of `Journal.may_miss_cascades` for this transaction."""
        self._packed: Sequence[PackedRows] = ()
        """The packed rows. After a rollback to a savepoint, only a prefix may still be valid."""
        self._used_bytes = 0
        self._project: ProjectTriggers | None = None
        self._written_tables: MutableSequence[str] = []
        self._width = WIDTH_MIN
        self._schema_cookie: list[Any] = []
        self._changed_in_transaction = False
        self._has_functions = False
        self._has_journal = False
        self._has_created_triggers = False
        self._temp_store = "MEMORY"
        self._spec_numbers = count(1)

    @cached_property
    def pinning(self) -> Pinning:
        """The SQL function overrides that make `random()` and `'now'` deterministic."""
        return Pinning(self.connection)

    def _create_functions(self) -> None:
        # A bound method or a closure would keep the connection alive.
        get_replace_clause = partial(getattr, self.guard, "replace_clause")
        on_growth = partial(methodcaller("on_growth"), weakref.proxy(self))
        with self.connection.lock:
            # Call the base class method so that these functions are not tracked as user-defined.
            sqlite3.Connection.create_function(
                self.connection, _CONFLICT_FUNCTION, 0, get_replace_clause
            )
            sqlite3.Connection.create_function(self.connection, _GROWTH_FUNCTION, 0, on_growth)
        self._has_functions = True

    def _create_journal(self) -> None:
        """Create the journal. This is done lazily because most connections only read."""
        # SQLite cannot replace a function while a query is partially read.
        if not self._has_functions:
            self._create_functions()
        if self._temp_store == "FILE":
            self.connection.unguarded(_NEVER_SPILL_SQL)
        columns = ", ".join(f"c{position}" for position in range(self._width))
        self.connection.unguarded(
            # Some SQLite builds zero out deleted data by default. That is wasted work on this
            # connection, whose changes stay in memory.
            "PRAGMA secure_delete = OFF",
            f"CREATE TEMP TABLE {JOURNAL_PARENT} (id INTEGER PRIMARY KEY)",
            f"CREATE TEMP TABLE {JOURNAL} (seq INTEGER PRIMARY KEY, spec INTEGER, op,"
            f" guard INTEGER REFERENCES {JOURNAL_PARENT} (id) DEFERRABLE INITIALLY DEFERRED,"
            f" {columns})",
            last_write.CREATE_TABLE_SQL,
        )
        self._has_journal = True

    # -- Between transactions -------------------------------------------------------------------

    def allow_changes(self) -> None:
        """Allow statements to change captured tables. The transaction must hold the write lock."""
        self._set_trigger_depth(TRIGGER_DEPTH)

    def forbid_changes(self) -> None:
        """Make any statement fail if it would fire a trigger, including a capture trigger.

        This sets the trigger depth limit to zero. SQLite checks the limit at run time, so it also
        applies to statements from the driver's cache. `PRAGMA query_only` is not used because it
        forces every statement to be recompiled, which takes several times as long as executing it.
        """
        self._set_trigger_depth(0)

    def explain(self, sql: str, parameters: Sequence[Value]) -> list[Any]:
        """Execute an EXPLAIN statement and return its rows, even while changes are forbidden.

        The trigger depth limit is lifted temporarily, because newer versions of SQLite also check
        it at compile time.
        """
        with self.connection.lock:
            previous_depth = self._set_trigger_depth(TRIGGER_DEPTH)
            try:
                return self.connection.rows(sql, parameters)
            finally:
                self._set_trigger_depth(previous_depth)

    def explain_for_application(self, execute: Callable[[], None]) -> None:
        """Like `explain()`, but call `execute` to run the statement on the application's cursor."""
        guard = self.guard
        with self.connection.lock:
            guard.reset()
            previous_depth = self._set_trigger_depth(TRIGGER_DEPTH)
            try:
                guard.is_explaining = True
                execute()
            except sqlite3.Error as error:
                if guard.error is not None:
                    raise guard.error from error
                raise
            finally:
                guard.is_explaining = False
                self._set_trigger_depth(previous_depth)

    def _set_trigger_depth(self, depth: int) -> int:
        # Call the base class method, because `LockedConnection` does not allow changing this limit.
        limit = sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH
        return sqlite3.Connection.setlimit(self.connection, limit, depth)

    def invalidate_statement_cache(self) -> None:
        """Force SQLite to recompile all statements if the guard has allowed an uncaptured write.

        Otherwise, the write could be executed again from the driver's cache, bypassing both the
        guard and the capture triggers.
        """
        if self.guard.compiled_uncaptured_write:
            self.guard.compiled_uncaptured_write = False
            self.connection.unguarded("PRAGMA query_only = OFF")

    def foreign_keys_enabled(self) -> bool:
        """Return whether `PRAGMA foreign_keys` is enabled."""
        guard = self.guard
        if guard.foreign_keys_may_be_off:
            guard.foreign_keys_may_be_off = not self.connection.rows("PRAGMA foreign_keys")[0][0]
        return not guard.foreign_keys_may_be_off

    # -- Schema changes -------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether the triggers and specs match the schema of the current snapshot."""
        return self.connection.rows(_SCHEMA_COOKIE_SQL) == self._schema_cookie

    def sync_schema(self) -> None:
        """If the schema has changed, drop all triggers and specs, and possibly the journal.

        Call this outside a transaction.
        """
        if not self.is_current:
            self._reset_schema_state()

    def prepare_journal(self) -> None:
        """Create the journal. Call this outside a transaction, so that it survives the rollback."""
        if not self._has_journal:
            self.sync_schema()
            self._create_journal()

    def prepare_triggers(self, written_tables: MutableSequence[str]) -> None:
        """Create the capture triggers for the tables that the next transaction will probably write.

        Call this outside a transaction, so that the triggers survive the next rollback. Any other
        table that the transaction writes is added to `written_tables`.
        """
        self._written_tables = written_tables
        is_full = len(self.captured_tables) >= KEPT_TABLES_MAX
        if is_full or self.captured_tables.keys() >= set(written_tables):
            return
        # Without the write lock, the schema may change at any time. A lasting error is reported by
        # the transaction's own statements.
        with suppress(sqlite3.OperationalError):
            self.sync_schema()
            self.prepare_journal()
            self._create_missing_triggers(written_tables)

    def _create_missing_triggers(self, tables: MutableSequence[str]) -> None:
        # If this method is interrupted, a table may have only some of its triggers. The invalid
        # cookie then makes the next write drop them all.
        schema_cookie = self._schema_cookie
        self._schema_cookie = []
        missing_tables = sorted(set(tables).difference(self.captured_tables))
        for name in missing_tables[: KEPT_TABLES_MAX - len(self.captured_tables)]:
            try:
                spec = self.spec(name)
            except NotReplicable:
                spec = None
            if spec is not None and spec.name == name:
                self._create_triggers(spec)
            else:
                # The table has been dropped or renamed. Another thread may have noticed it first.
                with suppress(ValueError):
                    tables.remove(name)
        self._schema_cookie = schema_cookie

    def _reset_schema_state(self) -> None:
        """Drop all triggers and specs, for example after another connection changed the schema."""
        if self._has_created_triggers:
            self._drop_temp_database()
        self.captured_tables.clear()
        self.specs.clear()
        self._clear_spec_cache()
        self._schema_cookie = self.connection.rows(_SCHEMA_COOKIE_SQL)

    def _drop_temp_database(self) -> None:
        """Drop the triggers and the journal by changing `PRAGMA temp_store`.

        DROP TRIGGER cannot find a TEMP trigger whose table was dropped or renamed by another
        connection. Nor can the trigger be deleted from the catalog, because Apple's SQLite runs in
        defensive mode.
        """
        self.connection.unguarded(
            "PRAGMA temp_store = DEFAULT", f"PRAGMA temp_store = {self._temp_store}"
        )
        self._has_journal = False
        self._width = WIDTH_MIN
        self._has_created_triggers = False

    def set_temp_store(self, storage: str) -> None:
        """Set `PRAGMA temp_store` to "MEMORY" or "FILE". This drops the journal and triggers."""
        self._temp_store = storage
        self._drop_temp_database()
        self._reset_schema_state()

    def _clear_spec_cache(self) -> None:
        self._spec_cache.clear()
        self._project = None
        self.guard.replicable_tables.clear()
        self.derived_cache.clear()
        self._schema_version = None

    def sync_schema_version(self, version: int) -> int:
        """Ensure that no spec is older than the replicated schema `version`, and return `version`.

        Call this outside a transaction, after reading the version. A spec may then be newer than
        `version`. This is safe, because the applier rejects any write with an outdated version as a
        conflict.
        """
        if version != self._schema_version:
            self.sync_schema()
            self._schema_version = version
        return version

    # -- Capture triggers -----------------------------------------------------------------------

    def spec(self, name: str) -> TableSpec:
        """Return the table's spec for the current schema, or raise `NotReplicable`."""
        spec = self._spec_cache.get(name)
        if spec is None:
            with self.connection.lock:  # Prevent the watchdog from rolling back between queries.
                self.connection.reject_local_functions(name)
                spec = read_spec(self.connection, name)
                self._spec_cache[name] = spec
        return spec

    def install(self, name: str) -> None:
        """Start capturing changes to a table in the open transaction.

        Inside `Guard.uncaptured()`, only verify that the table is replicable.
        """
        spec = self.spec(name)
        if self.guard.skips_capture:
            self.guard.replicable_tables.add(spec.name)
            return
        self._changed_in_transaction = True
        self._create_triggers(spec)
        if spec.name not in self._written_tables:
            self._written_tables.append(spec.name)

    def _create_triggers(self, spec: TableSpec) -> None:
        """Create the capture triggers for a table, adding columns to the journal if necessary."""
        while self._width < len(spec.table.columns):
            self.connection.unguarded(f"ALTER TABLE temp.{JOURNAL} ADD COLUMN c{self._width}")
            self._width += 1
        spec_number = next(self._spec_numbers)
        self.specs[spec_number] = spec
        self._has_created_triggers = True
        for name, (event, body) in _TriggerBuilder(spec_number, spec).build().items():
            self.connection.unguarded(
                f"CREATE TEMP TRIGGER {TRIGGER_PREFIX}{spec_number}_{name} {event}"
                f" ON main.{quote(spec.name)} BEGIN {body} END"
            )
        self.captured_tables[spec.name] = spec.table

    def uninstall(self, spec: TableSpec) -> int:
        """Stop capturing a table until a statement needs its triggers. Return its spec number."""
        self._changed_in_transaction = True
        if self.captured_tables.pop(spec.name, None):
            for trigger in schema.objects(self.connection, "trigger", database="temp"):
                if trigger.table == spec.name:
                    self.connection.unguarded(f"DROP TRIGGER temp.{quote(trigger.name)}")
        numbers = [number for number, known_spec in self.specs.items() if known_spec is spec]
        spec_number = numbers[0] if numbers else next(self._spec_numbers)
        self.specs[spec_number] = spec
        return spec_number

    def drop_triggers(self) -> None:
        """Drop the capture triggers, which could interfere with DDL or be invalidated by it."""
        self.schema_changed()
        if self.captured_tables:
            names = schema.names(self.connection, "trigger", database="temp")
            self.connection.unguarded(*[f"DROP TRIGGER temp.{quote(name)}" for name in names])
            self.captured_tables.clear()

    def schema_changed(self) -> None:
        """Invalidate the cached specs after DDL in the open transaction."""
        self._clear_spec_cache()
        self._changed_in_transaction = True

    def sync_after_rollback(self) -> None:
        """Determine which triggers and journal columns survived a full or partial rollback."""
        self._used_bytes = 0
        if not self.connection.in_transaction:
            self._packed = ()
            self.positions = {}
            self.may_miss_cascades = False
        if not self._changed_in_transaction:
            return
        self._clear_spec_cache()
        self.captured_tables.clear()
        for name in schema.names(self.connection, "trigger", database="temp"):
            match = re.fullmatch(rf"{TRIGGER_PREFIX}(\d+)_insert", name)
            if match:
                spec = self.specs[int(match[1])]
                self.captured_tables[spec.name] = spec.table
        if self._has_journal:
            cursor = self.connection.execute(f"SELECT * FROM temp.{JOURNAL}")
            self._width = len(cursor.description) - _METADATA_COLUMNS
        if not self.connection.in_transaction:
            self._changed_in_transaction = False
            self.specs = {
                spec_number: spec
                for spec_number, spec in self.specs.items()
                if self.captured_tables.get(spec.name) is spec.table
            }

    # -- User-defined triggers ------------------------------------------------------------------

    @property
    def project(self) -> ProjectTriggers:
        """The project's triggers and virtual tables in the current schema."""
        if self._project is None:
            with self.connection.lock:
                self._project = read_triggers(self.connection)
                self.guard.project = self._project
        return self._project

    def prepare_triggers_for_capture(self, sql: str) -> None:
        """Configure the project's triggers for a write whose rows will be captured."""
        project = self.project
        if project.shadow_table_pattern and (match := project.shadow_table_pattern.search(sql)):
            raise NotReplicable(
                f'The table "{match[0]}" is a shadow table of a virtual table and cannot be used '
                "in a replicated write. Write to the virtual table instead."
            )
        if project.has_conditional_triggers:
            self.connection.unguarded(INSERT_MARKER_SQL)
        self._prepare_for_replace(project, sql)

    def _prepare_for_replace(self, project: ProjectTriggers, sql: str) -> None:
        """Decide how to replicate any rows that the statement deletes through REPLACE.

        Such deletions fire triggers only if `recursive_triggers` is enabled. The capture triggers
        need to see them, but the project's triggers must not, to match plain SQLite. If both kinds
        of trigger may fire, recursion stays disabled and each node performs the REPLACE itself.
        """
        guard = self.guard
        guard.replace_clause = None
        recursive = not project.tables or guard.wants_recursion
        if not recursive:
            is_explicit = replaces_rows(sql)
            if is_explicit or project.has_replace_clause:
                if project.may_fire(sql):
                    guard.replace_clause = " OR REPLACE" if is_explicit else ""
                else:
                    recursive = True
        if recursive is not guard.is_recursive:
            self._set_recursion(enabled=recursive)

    def _set_recursion(self, *, enabled: bool) -> None:
        self.connection.unguarded(f"PRAGMA recursive_triggers = {int(enabled)}")
        self.guard.is_recursive = enabled

    def prepare_triggers_for_statement(self) -> None:
        """Disable the project's conditional triggers for a statement that is replicated as SQL."""
        self.guard.replace_clause = None
        if self.project.tables and self.guard.is_recursive:
            self._set_recursion(enabled=False)
        if self.project.has_conditional_triggers:
            self.connection.unguarded(DELETE_MARKER_SQL)
            self.pinning.install()  # Otherwise, the triggers would fire as on plain SQLite.

    # -- The journal ----------------------------------------------------------------------------

    def record_statement(self, sql: str, parameters: Sequence[Value], pins: Pins) -> None:
        """Append an SQL statement to the journal, to be executed on every node."""
        self.connection.unguarded(
            f"INSERT INTO temp.{JOURNAL} (spec, op, guard, c0, c1, c2, c3)"
            f" VALUES (0, '{STATEMENT}', 1, ?, ?, ?, ?)",
            parameters=(sql, pack_row(parameters), pins.random_seed, pins.now),
        )
        if self.on_growth():
            raise sqlite3.OperationalError(_GROWTH_FUNCTION)

    def length(self) -> int:
        """Return the number of journal rows, including packed rows. Rows are numbered from 1."""
        if not self._has_journal:
            return 0
        return self.connection.rows(f"SELECT max(seq) FROM temp.{JOURNAL}")[0][0] or 0

    def has_grown_by(self, size: int) -> bool:
        """Return whether the journal has grown by `size` bytes since growth was last reported."""
        pages, free_pages, page_size = (
            self.connection.rows(f"PRAGMA temp.{name}")[0][0]
            for name in ("page_count", "freelist_count", "page_size")
        )
        used_bytes = (pages - free_pages) * page_size
        has_grown = bool(used_bytes >= self._used_bytes + size)
        self._used_bytes = used_bytes if has_grown else min(used_bytes, self._used_bytes)
        return has_grown

    def replace_rows(self, packed: Sequence[PackedRows]) -> None:
        """Replace the journal rows that have been packed with a single `PACKED` row.

        If this method raises an exception, the transaction must be aborted.
        """
        self._packed = packed
        self._used_bytes = 0
        self.connection.unguarded(
            f"DELETE FROM temp.{JOURNAL} WHERE seq <= ?",
            f"INSERT INTO temp.{JOURNAL} (seq, spec, op, guard, c0)"
            f" VALUES (?, 0, '{PACKED}', 1, {len(packed)})",
            parameters=(packed[-1].last_seq,),
        )

    def read_journal(self) -> Journal:
        """Return a copy of the journal to commit, checking foreign keys if the applier cannot."""
        journal = self.read()
        origins = journal.origins()
        sql_ops = {op for _, op in origins} & {REPLACING, STATEMENT, NEEDS_SQL}
        if not (sql_ops and self.foreign_keys_enabled()):
            return journal
        written_tables = {
            self.specs[spec_number].name.lower() for spec_number, _ in origins if spec_number
        }
        return journal._replace(
            foreign_keys_valid=self._check_foreign_keys(written_tables),
            may_miss_cascades=self.may_miss_cascades,
        )

    def _check_foreign_keys(self, written_tables: set[str]) -> bool | None:
        """Return whether the foreign keys that involve the given tables are satisfied.

        Return None if the check can be left to the applier. For SQL statements, the applier relies
        on SQLite's own foreign key checks, which are unsuitable in two cases. If any foreign key
        has an ON UPDATE action, the applier defers those checks and then discards them. Otherwise,
        they run after each captured row, so they can reject a valid transaction.
        """
        keys = schema.foreign_keys(self.connection)
        is_required = any(key.on_update in schema.ROW_CHANGING_ACTIONS for key in keys)
        if not (is_required or any(self._may_fail_early(key, written_tables) for key in keys)):
            return None
        children = {
            key.child for key in keys if written_tables & {key.child.lower(), key.parent.lower()}
        }
        if any(schema.orphan_rowids(self.connection, name) for name in children):
            # The applier's checks are more precise, because they ignore older violations.
            return False if is_required else None
        return True

    def _may_fail_early(self, key: schema.ForeignKey, written_tables: set[str]) -> bool:
        """Return whether captured rows may violate an immediate foreign key temporarily.

        SQLite checks such a key at the end of a statement, so one statement can delete a parent
        before its children. That takes a table that refers to itself, or a trigger.
        """
        tables = {key.child.lower(), key.parent.lower()}
        if not tables <= written_tables:
            return False
        child = schema.find_table_or_view(self.connection, key.child)
        assert child is not None
        # No pragma reports whether a key is deferred. All keys that Django creates are.
        key_count = len(schema.foreign_keys(self.connection, child=key.child))
        if child.sql.upper().count("INITIALLY DEFERRED") == key_count:
            return False
        ((is_deferred_by_pragma,),) = self.connection.rows("PRAGMA defer_foreign_keys")
        refers_to_itself = len(tables) == 1
        return refers_to_itself or bool(self.project.tables or is_deferred_by_pragma)

    def has_reassigned_orphan(self, journal: Journal) -> bool:
        """Return whether any row recorded as `ORPHAN` really violates a foreign key.

        SQLite checks every foreign key that an update assigns, whereas the applier checks only the
        foreign keys whose values changed.
        """
        suspects = {
            (self.specs[spec_number].name, op)
            for spec_number, op in journal.origins()
            if spec_number and op[0] == ORPHAN
        }
        return any(
            (table, f"{ORPHAN}{rowid}") in suspects
            for table in {table for table, _ in suspects}
            if self.foreign_keys_enabled() and schema.has_table(self.connection, table)
            for rowid in schema.orphan_rowids(self.connection, table)
        )

    def read(self, after: int = 0, until: int = INTEGER_MAX) -> Journal:
        """Return a copy of the journal rows numbered from `after + 1` through `until`.

        Packed rows cannot be split, so the result may also include earlier rows.
        """
        if not self._has_journal:
            return Journal(rows=[], specs={})
        sql = self._select_rows_sql()
        with self.connection.lock:
            records, has_raw_text = read_any_text(
                self.connection, lambda: self.connection.rows(sql, (after + 1, until))
            )
        packed: Sequence[PackedRows] = ()
        # Each record consists of the spec number, the kind of row, and the values.
        if records and records[0][1] == PACKED:
            part_count = records.pop(0)[2]
            packed = self._packed[:part_count]
        if after:
            packed = [packed_rows for packed_rows in packed if packed_rows.last_seq > after]
        rows = [(record[0], record[1], record[2:]) for record in records]
        return Journal(
            rows=rows,
            specs=dict(self.specs),
            needs_sql=has_raw_text or negative_zeros.occur_in(rows, self.specs, {OLD, DELETED}),
            packed=packed,
            positions=self.positions,
        )

    def _select_rows_sql(self) -> str:
        # Select only the value columns that are in use. The journal has at least `WIDTH_MIN`
        # columns, and fetching all of them is slow.
        width = max([_STATEMENT_WIDTH, *[len(spec.table.columns) for spec in self.specs.values()]])
        columns = ", ".join([f"c{position}" for position in range(min(width, self._width))])
        return (
            f"SELECT spec, op, {columns} FROM temp.{JOURNAL} WHERE seq BETWEEN ? AND ? ORDER BY seq"
        )

    def clear(self) -> None:
        """Empty the journal without rolling back the transaction."""
        if self._has_journal:
            self.connection.unguarded(f"DELETE FROM temp.{JOURNAL}")


class _TriggerBuilder:
    """Generates the SQL for the capture triggers of one table."""

    def __init__(self, spec_number: int, spec: TableSpec) -> None:
        self._spec_number = spec_number
        self._spec = spec
        self._table = spec.table
        self._old = self._column_references("OLD")
        self._new = self._column_references("NEW")
        self._old_key = {position: self._old[position] for position in spec.table.key}
        self._new_key = {position: self._new[position] for position in spec.table.key}

    def build(self) -> dict[str, tuple[str, str]]:
        """Return the event and body of each trigger, keyed by the suffix of the trigger's name."""
        old = self._old
        new = self._new
        record_clause, before_update = self._replace_statements()
        if self._spec.update_of:
            before_update += self._record_sql(UPDATE_BEGINS, self._old_key)
        after_insert = record_clause + self._record_sql(INSERTED, new) + self._growth_check_sql(new)
        after_update = record_clause + self._record_sql(OLD, old) + self._record_sql(NEW, new)
        triggers = {
            "insert": ("AFTER INSERT", after_insert),
            "update": ("AFTER UPDATE", after_update + self._growth_check_sql(old, new)),
            "delete": (
                "AFTER DELETE",
                self._record_sql(DELETED, old) + self._growth_check_sql(old),
            ),
        }
        if before_update:
            triggers["begin"] = ("BEFORE UPDATE", before_update)
        for position in self._spec.update_of or ():
            triggers[f"of_{position}"] = (
                f"AFTER UPDATE OF {quote(self._table.columns[position])}",
                self._record_sql(f"{ASSIGNED}{position}", self._old_key),
            )
        for index, (positions, orphan_condition) in enumerate(self._spec.orphan_conditions):
            triggers[f"orphan_{index}"] = self._orphan_trigger(positions, orphan_condition)
        return triggers

    def _column_references(self, image: str) -> dict[int, str]:
        columns = enumerate(self._table.columns)
        return {position: f"{image}.{quote(column)}" for position, column in columns}

    def _record_sql(self, op: str, values: dict[int, str], where: str | None = None) -> str:
        """Return a statement that appends a row to the journal, optionally under a condition."""
        names = ", ".join(f"c{position}" for position in values)
        row = f"{self._spec_number}, '{op}', 1, {', '.join(values.values())}"
        source = f"VALUES ({row})" if where is None else f"SELECT {row} WHERE {where}"
        return f"INSERT INTO {JOURNAL} (spec, op, guard, {names}) {source};"

    def _growth_check_sql(self, *images: dict[int, str]) -> str:
        """Return a statement that calls `Capture.on_growth` when a size check is due."""
        long_columns = [
            position
            for position, name in enumerate(self._table.columns)
            if not _SHORT_TYPES.search(self._spec.types[name])
        ]
        conditions = [f"last_insert_rowid() % {GROWTH_CHECK_ROWS} = 0"]
        conditions += [
            f"length(CAST({image[position]} AS BLOB)) > {GROWTH_CHECK_BYTES}"
            for image in images
            for position in long_columns
        ]
        # Use IN because a chain of ORs would exceed SQLite's expression depth limit on wide tables.
        is_due = f"1 IN ({', '.join(conditions)})"
        return (
            f"SELECT RAISE(ABORT, '{_GROWTH_FUNCTION}')"
            f" WHERE CASE WHEN {is_due} THEN {_GROWTH_FUNCTION}() END;"
        )

    def _replace_statements(self) -> tuple[str, str]:
        """Return the SQL that records a REPLACE whose deletions cannot be captured.

        The first string runs after an insert or update, and the second runs before an update.
        """
        if not self._spec.database_has_triggers:
            return "", ""
        clause = f"{_CONFLICT_FUNCTION}()"
        may_replace = f"{clause} NOT NULL" if self._spec.resolves_conflicts else f"{clause} != ''"
        key_changed = " OR ".join(
            f"{self._old[position]} IS NOT {self._new[position]}" for position in self._table.key
        )
        record_clause = self._record_sql(REPLACING, {0: clause}, may_replace)
        before_update = self._record_sql(UPDATE_BEGINS + REPLACING, self._old_key, may_replace)
        before_update += self._record_sql(
            MOVES_TO, self._new_key, f"{may_replace} AND ({key_changed})"
        )
        return record_clause, before_update

    def _orphan_trigger(self, positions: tuple[int, ...], orphan_condition: str) -> tuple[str, str]:
        """Return the event and body of the trigger that records `ORPHAN` rows for a foreign key."""
        columns = ", ".join(quote(self._table.columns[position]) for position in positions)
        is_unchanged = " AND ".join(
            f"{self._old[position]} IS {self._new[position]}" for position in positions
        )
        body = (
            f"INSERT INTO {JOURNAL} (spec, op, guard)"
            f" SELECT {self._spec_number}, '{ORPHAN}' || _rowid_, 1"
            f" FROM main.{quote(self._table.name)}"
            f" WHERE _rowid_ = NEW._rowid_ AND {is_unchanged} AND {orphan_condition};"
        )
        return f"AFTER UPDATE OF {columns}", body
