"""Captures every changed row of a connection in a journal, by means of TEMP triggers.

The journal is a TEMP table, so a rollback, a savepoint or a failed statement undoes it along with
the rows. TEMP triggers belong to their connection, so the applier never fires them and the database
file does not contain them.

Each journal row also violates a deferred foreign key. SQLite therefore refuses a COMMIT, or the
RELEASE of an outermost savepoint, on a connection that has changed a row.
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

from raftdjango.backends.sqlite3.capture.guard import JOURNAL, Guard
from raftdjango.backends.sqlite3.capture.project_triggers import (
    END_CONDITION,
    MEET_CONDITION,
    ProjectTriggers,
    read_triggers,
    replaces_rows,
)
from raftdjango.backends.sqlite3.capture.table_specs import TableSpec, read_spec
from raftdjango.entries import pack_row
from raftdjango.exceptions import NotReplicable
from raftdjango.sql import schema
from raftdjango.sql.pinning import Pinning
from raftdjango.sql.quoting import quote
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.values import INTEGER_MAX

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Mapping, Sequence

    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.entries import Pins, Row, Table, Value
    from raftdjango.entries.packed import Part

    JournalRow = tuple[int | None, str, Row]
    """The number of the table's spec, the kind of the row, and its values."""

PARENT = "raftdjango_journal_parent"
TRIGGER_PREFIX = "raftdjango_capture_"
_RELOAD = "raftdjango_reload"
_COOKIE = "PRAGMA main.schema_version"
"""SQLite's schema counter, which has a meaning only on this machine."""
WIDTH_MIN = 32
TRIGGER_DEPTH = 1_000
"""SQLite's default limit of nested triggers."""
KEPT_TABLES_MAX = 24
"""The most tables that keep their capture triggers between transactions. Many triggers are slow."""

# The kinds of journal rows. An update is an OLD row followed by a NEW row.
INSERTED, OLD, NEW, DELETED, STATEMENT = "I", "O", "N", "D", "S"
# These hold only a key: its row's update begins, assigns a column, or moves a row to this key.
UPDATE_BEGINS, ASSIGNED, MOVES_TO = "B", "A", "E"
REPLACING = "R"
"""The next change may have replaced rows that the journal lacks. Its conflict clause is noted."""
ORPHAN = "K"
"""An update has assigned a foreign key its own value, whose parent seems to be missing.

The row's rowid follows this letter, so that the origins of packed rows keep it.
"""
RAW_TEXT = "T"
"""No row is of this kind. Among the origins of rows it stands for text that is not valid UTF-8."""
_CONFLICT = "raftdjango_conflict"
"""The name of the SQL function that gives the capture triggers this conflict clause."""
PACKED = "P"
"""Only the first row can be of this kind. It stands for so many items of `Capture._packed`."""
_GROWN = "raftdjango_grown"
"""The name of the SQL function by which the capture triggers call `Capture.on_growth`."""
LOOK_ROWS, LOOK_BYTES = 509, 8 * 1024
"""The triggers call it after so many journal rows, and after a row with a value of this size.

The number is a prime, so that changes of two or three journal rows each cannot always skip it.
"""
_SHORT_TYPES = re.compile("INT|REAL|FLOA|DOUB|BOOL|DATE|TIME|DECIMAL")
"""The triggers do not measure values in columns of such types."""


class PackedRows(NamedTuple):
    """Consecutive journal rows that `packing.py` has replaced by their encoded operations."""

    part: Part
    last: int
    """The number of the last row."""
    size: int
    """The bytes of this part and of all before it."""
    origins: frozenset[tuple[int | None, str]]
    """What `Journal.origins()` gave for them."""


class Journal(NamedTuple):
    """A copy of a transaction's journal, which stays valid after the rollback."""

    entries: Sequence[JournalRow]
    """The rows that follow the packed ones."""
    specs: dict[int, TableSpec]
    has_raw_text: bool = False
    packed: Sequence[PackedRows] = ()
    positions: Mapping[Table, int] = {}
    """The numbers by which the packed rows refer to their tables."""
    foreign_keys_hold: bool | None = None
    """The result of the worker's own check of foreign keys, or None if the applier checks them."""

    @property
    def length(self) -> int:
        """The number of rows, including the packed ones."""
        return len(self.entries) + (self.packed[-1].last if self.packed else 0)

    @property
    def packed_bytes(self) -> int:
        """The size that the packed rows have in the entry."""
        return self.packed[-1].size if self.packed else 0

    def origins(self, *, packed: bool = True) -> set[tuple[int | None, str]]:
        """Return the distinct pairs of spec number and kind among all rows, or the unpacked ones."""
        found = {(number, op) for number, op, _ in self.entries}
        if self.has_raw_text:
            found.add((None, RAW_TEXT))
        return found.union(*[each.origins for each in self.packed if packed])

    @property
    def needs_no_foreign_keys(self) -> bool:
        """Whether foreign keys were checked here and all their actions were captured."""
        return bool(self.foreign_keys_hold) and all(op != STATEMENT for _, op in self.origins())


class Capture:
    """The journal and the capture triggers of one connection."""

    def __init__(self, connection: LockedConnection) -> None:
        self.connection = connection
        self.installed: dict[str, Table] = {}
        """The tables that have capture triggers now. The guard lets only these be written."""
        self.guard = Guard(self.installed, connection.lock)
        self.specs: dict[int, TableSpec] = {}
        """The specs by the number in journal rows. A migration gives a table several specs."""
        self._spec_cache: dict[str, TableSpec] = {}
        self._version: int | None = None
        """A replicated schema version that no spec is older than, or None if not yet known."""
        self.derived: dict[Hashable, Any] = {}
        """What others have derived from specs. It is cleared when the schema may have changed."""
        self.on_growth: Callable[[], bool] = bool
        """Called now and then while the journal grows. If it returns True, the statement fails."""
        self.positions: dict[Table, int] = {}
        """The numbers by which this transaction's packed rows refer to their tables."""
        self._packed: Sequence[PackedRows] = ()
        """After a rollback to a savepoint, the journal counts only the first of these."""
        self._used_bytes = 0
        self._project: ProjectTriggers | None = None
        self._recently_written: dict[str, None] = {}
        self._width = WIDTH_MIN
        self._cookie: list[Any] = []
        self._changed_in_transaction = False
        self._has_journal = False
        self._made_triggers = False
        self._numbers = count(1)

    @cached_property
    def pinning(self) -> Pinning:
        """The replacements that make `random()` and `'now'` give the values of an entry."""
        return Pinning(self.connection)

    def _create_journal(self) -> None:
        """Create the journal. This waits until it is needed, since most connections only read."""
        columns = ", ".join(f"c{position}" for position in range(self._width))
        # A bound method or closure would keep the connection alive.
        conflict = partial(getattr, self.guard, "replace_clause")
        grown = partial(methodcaller("on_growth"), weakref.proxy(self))
        with self.connection.lock:
            # The driver's own method is called, so that this is not taken for a project's function.
            sqlite3.Connection.create_function(self.connection, _CONFLICT, 0, conflict)
            sqlite3.Connection.create_function(self.connection, _GROWN, 0, grown)
        self.connection.unguarded(
            # Some builds overwrite deleted values. In a worker that only fills memory with zeros.
            "PRAGMA secure_delete = OFF",
            f"CREATE TEMP TABLE {PARENT} (id INTEGER PRIMARY KEY)",
            f"CREATE TEMP TABLE {JOURNAL} (seq INTEGER PRIMARY KEY, spec INTEGER, op,"
            f" guard INTEGER REFERENCES {PARENT} (id) DEFERRABLE INITIALLY DEFERRED, {columns})",
        )
        self._has_journal = True

    # -- between transactions -------------------------------------------------------------------

    def allow_changes(self) -> None:
        """Let statements change captured tables. The transaction must hold the write lock."""
        self._set_trigger_depth(TRIGGER_DEPTH)

    def forbid_changes(self) -> None:
        """Make every statement fail that would fire a trigger, including a capture trigger.

        SQLite checks this limit at run time, so statements from the driver's cache fail too.
        `PRAGMA query_only` would recompile every statement, which costs several times its
        execution.
        """
        self._set_trigger_depth(0)

    def explained(self, sql: str, parameters: Sequence[Value]) -> list[Any]:
        """Return the rows of an EXPLAIN, also while changes are forbidden.

        Newer versions of SQLite check the depth of triggers as soon as they compile a statement.
        """
        with self.connection.lock:
            depth = self._set_trigger_depth(TRIGGER_DEPTH)
            try:
                return self.connection.rows(sql, parameters)
            finally:
                self._set_trigger_depth(depth)

    def _set_trigger_depth(self, depth: int) -> int:
        # The backend's subclass of the connection refuses this limit to the project's code.
        limit = sqlite3.SQLITE_LIMIT_TRIGGER_DEPTH
        return sqlite3.Connection.setlimit(self.connection, limit, depth)

    def forget_statements(self) -> None:
        """Have SQLite recompile all statements if the guard has let an uncaptured write pass.

        No trigger would stop that write if it came again from the driver's cache.
        """
        if self.guard.compiled_uncaptured_write:
            self.guard.compiled_uncaptured_write = False
            self.connection.unguarded("PRAGMA query_only = OFF")

    def forget_last_write(self) -> None:
        """Have `last_insert_rowid()` and `changes()` give 0, as they do on a new connection."""
        clear = f"DELETE FROM temp.{PARENT}"
        self.connection.unguarded(f"INSERT INTO temp.{PARENT} VALUES (0)", clear, clear)

    def foreign_keys_enabled(self) -> bool:
        """Return whether `PRAGMA foreign_keys` is on."""
        guard = self.guard
        if guard.may_lack_foreign_keys:
            guard.may_lack_foreign_keys = not self.connection.rows("PRAGMA foreign_keys")[0][0]
        return not guard.may_lack_foreign_keys

    # -- the schema -----------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """Whether the triggers and specs were made for the schema of the current snapshot."""
        return self.connection.rows(_COOKIE) == self._cookie

    def follow_schema(self) -> None:
        """Drop triggers and specs if the schema has changed. Call this outside a transaction."""
        if not self.is_current:
            self._forget_schema()

    def renew(self) -> None:
        """Create the journal, and triggers for recently written tables, outside a transaction.

        Otherwise its rollback would remove them.
        """
        if self._has_journal and not self._recently_written:
            return
        self.follow_schema()
        if not self._has_journal:
            self._create_journal()
        wanted = [name for name in self._recently_written if name not in self.installed]
        self._recently_written.clear()
        for name in wanted[: max(0, KEPT_TABLES_MAX - len(self.installed))]:
            with suppress(NotReplicable):  # The table's creation may have been rolled back.
                self._create_triggers(self.spec(name))
        self._changed_in_transaction = False

    def _forget_schema(self) -> None:
        """Drop all triggers and specs, after another connection has changed the schema.

        DROP TRIGGER cannot find a TEMP trigger whose table was dropped or renamed elsewhere. So the
        triggers are deleted from the catalogue directly.
        """
        if self._made_triggers:
            self.connection.unguarded(
                "PRAGMA writable_schema = ON",
                "DELETE FROM temp.sqlite_master WHERE type = 'trigger'",
                "PRAGMA writable_schema = OFF",
                f"SAVEPOINT {_RELOAD}",
            )
            # SQLite reads its catalogue anew when DDL is undone. `writable_schema = RESET` would
            # say that more clearly, but old versions ignore it.
            try:
                self.connection.unguarded(f"CREATE TEMP TABLE {_RELOAD} (nothing_at_all)")
            finally:
                self.connection.unguarded(f"ROLLBACK TO {_RELOAD}", f"RELEASE {_RELOAD}")
            self._made_triggers = False
        self.installed.clear()
        self.specs.clear()
        self._forget_specs()
        self._recently_written.clear()
        self._cookie = self.connection.rows(_COOKIE)

    def set_temp_store(self, place: str) -> None:
        """Keep temporary data in "MEMORY" or in a "FILE". SQLite drops journal and triggers."""
        self._forget_schema()
        self.connection.unguarded(f"PRAGMA temp_store = {place}")
        self._has_journal, self._width = False, WIDTH_MIN

    def _forget_specs(self) -> None:
        self._spec_cache.clear()
        self._project = None
        self.guard.replicable.clear()
        self.derived.clear()
        self._version = None

    def follow_version(self, version: int) -> int:
        """Make sure that no spec is older than this replicated schema version, and return it.

        Call this outside a transaction, after reading the version. A spec may then be newer than
        the version, which the applier rejects as a conflict, but it is never older.
        """
        if version != self._version:
            self.follow_schema()
            self._version = version
        return version

    # -- triggers -------------------------------------------------------------------------------

    def spec(self, name: str) -> TableSpec:
        """Return the table's spec under the current schema, or raise `NotReplicable`."""
        spec = self._spec_cache.get(name)
        if spec is None:
            with self.connection.lock:  # The watchdog must not roll back between the queries.
                self.connection.refuse_own_functions(name)
                spec = self._spec_cache[name] = read_spec(self.connection, name)
        return spec

    def install(self, name: str) -> None:
        """Start capturing a table in the open transaction, unless the guard is `uncaptured()`."""
        spec = self.spec(name)
        if self.guard.keeps_rows:
            self.guard.replicable.add(spec.name)
            return
        self._changed_in_transaction = True
        self._create_triggers(spec)
        self._recently_written[name] = None

    def _create_triggers(self, spec: TableSpec) -> None:
        """Create the table's triggers, and give the journal at least as many value columns."""
        while self._width < len(spec.table.columns):
            self.connection.unguarded(f"ALTER TABLE temp.{JOURNAL} ADD COLUMN c{self._width}")
            self._width += 1
        number = next(self._numbers)
        self.specs[number], self._made_triggers = spec, True
        for name, (event, body) in _triggers(number, spec).items():
            self.connection.unguarded(
                f"CREATE TEMP TRIGGER {TRIGGER_PREFIX}{number}_{name} {event}"
                f" ON main.{quote(spec.name)} BEGIN {body} END"
            )
        self.installed[spec.name] = spec.table

    def drop_triggers(self) -> None:
        """Drop the capture triggers before DDL, which would rename, orphan or trip over them."""
        self.schema_changed()
        if self.installed:
            names = schema.names(self.connection, "trigger", database="temp")
            self.connection.unguarded(*[f"DROP TRIGGER temp.{quote(name)}" for name in names])
            self.installed.clear()

    def schema_changed(self) -> None:
        """Forget the specs after DDL in the open transaction."""
        self._forget_specs()
        self._changed_in_transaction = True

    def undone(self) -> None:
        """After ROLLBACK or ROLLBACK TO, find out which triggers and journal columns remain."""
        self._used_bytes = 0
        if not self.connection.in_transaction:
            self._packed, self.positions = (), {}
        if not self._changed_in_transaction:
            return
        self._forget_specs()
        self.installed.clear()
        for name in schema.names(self.connection, "trigger", database="temp"):
            number = re.fullmatch(rf"{TRIGGER_PREFIX}(\d+)_insert", name)
            if number:
                spec = self.specs[int(number[1])]
                self.installed[spec.name] = spec.table
        if self._has_journal:
            journal = self.connection.execute(f"SELECT * FROM temp.{JOURNAL}")
            self._width = len(journal.description) - 4
        if not self.connection.in_transaction:
            self._changed_in_transaction = False
            self.specs = {
                number: spec
                for number, spec in self.specs.items()
                if self.installed.get(spec.name) is spec.table
            }

    # -- the project's own triggers --------------------------------------------------------------

    @property
    def project(self) -> ProjectTriggers:
        """The project's triggers and virtual tables under the current schema."""
        if self._project is None:
            with self.connection.lock:
                self._project = self.guard.project = read_triggers(self.connection)
        return self._project

    def prepare_triggers_for_capture(self, sql: str) -> None:
        """Set up the project's triggers for a write whose rows are captured."""
        project, guard = self.project, self.guard
        if project.shadow_table_pattern and (shadow := project.shadow_table_pattern.search(sql)):
            raise NotReplicable(
                f'Not replicable: "{shadow[0]}" belongs to a virtual table. Write that one.'
            )
        if project.conditional:
            self.connection.unguarded(MEET_CONDITION)
        # Triggers see the rows that a REPLACE deletes only if `recursive_triggers` is on. Capture
        # triggers need to see them, but the project's must not, as on stock SQLite. If both kinds
        # may fire, recursion stays off and each node does the REPLACE itself.
        recursive, guard.replace_clause = not project.tables or guard.wants_recursion, None
        if not recursive and ((is_explicit := replaces_rows(sql)) or project.has_replace_clause):
            recursive = not project.may_fire(sql)
            guard.replace_clause = None if recursive else " OR REPLACE" if is_explicit else ""
        if recursive is not guard.is_recursive:
            self._set_recursion(on=recursive)

    def _set_recursion(self, *, on: bool) -> None:
        self.connection.unguarded(f"PRAGMA recursive_triggers = {int(on)}")
        self.guard.is_recursive = on

    def prepare_triggers_for_statement(self) -> None:
        """Let only those of the project's triggers fire that fire on every node."""
        self.guard.replace_clause = None
        if self.project.tables and self.guard.is_recursive:
            self._set_recursion(on=False)
        if self.project.conditional:
            self.connection.unguarded(END_CONDITION)

    # -- the journal ----------------------------------------------------------------------------

    def note_statement(self, sql: str, parameters: Sequence[Value], pins: Pins) -> None:
        """Append a statement that every node will execute."""
        self.connection.unguarded(
            f"INSERT INTO temp.{JOURNAL} (spec, op, guard, c0, c1, c2, c3)"
            f" VALUES (0, '{STATEMENT}', 1, ?, ?, ?, ?)",
            parameters=(sql, pack_row(parameters), pins.random_seed, pins.now),
        )
        if self.on_growth():
            raise sqlite3.OperationalError(_GROWN)

    def length(self) -> int:
        """Return the number of journal rows. They are numbered from 1, and packed ones count."""
        if not self._has_journal:
            return 0
        return self.connection.rows(f"SELECT max(seq) FROM temp.{JOURNAL}")[0][0] or 0

    def has_grown_by(self, size: int) -> bool:
        """Return whether the journal has grown by `size` bytes since this last returned True."""
        pages, free, page_size = (
            self.connection.rows(f"PRAGMA temp.{name}")[0][0]
            for name in ("page_count", "freelist_count", "page_size")
        )
        used = (pages - free) * page_size
        has_grown = bool(used >= self._used_bytes + size)
        self._used_bytes = used if has_grown else min(used, self._used_bytes)
        return has_grown

    def replace_rows(self, packed: Sequence[PackedRows]) -> None:
        """Delete the rows that are now packed. If this raises, the transaction must end."""
        self._packed, self._used_bytes = packed, 0
        self.connection.unguarded(
            f"DELETE FROM temp.{JOURNAL} WHERE seq <= ?",
            f"INSERT INTO temp.{JOURNAL} (seq, spec, op, guard, c0)"
            f" VALUES (?, 0, '{PACKED}', 1, {len(packed)})",
            parameters=(packed[-1].last,),
        )

    def read_journal(self) -> Journal:
        """Return a copy of the journal for the commit, whose foreign keys it may have checked."""
        journal = self.read()
        origins = journal.origins()
        as_sql = {op for _, op in origins} & {REPLACING, STATEMENT, RAW_TEXT}
        if not (as_sql and self.foreign_keys_enabled()):
            return journal
        written = {self.specs[number].name.lower() for number, _ in origins if number}
        return journal._replace(foreign_keys_hold=self._foreign_keys_hold(written))

    def _foreign_keys_hold(self, written: set[str]) -> bool | None:
        """Check the foreign keys from and to these tables, or return None if the applier can.

        For statements the applier relies on SQLite's own checks. But if any foreign key has an
        ON UPDATE action, it defers these checks and then drops them.
        """
        keys = schema.foreign_keys(self.connection)
        if not any(key.on_update in schema.ROW_CHANGING_ACTIONS for key in keys):
            return None
        children = {key.child for key in keys if written & {key.child.lower(), key.parent.lower()}}
        return not any(schema.orphans(self.connection, name) for name in children)

    def has_kept_orphan(self, journal: Journal) -> bool:
        """Return whether SQLite finds a parent missing for a row that is noted as `ORPHAN`.

        SQLite checks each foreign key that an update assigns. The applier checks only changed ones.
        """
        noted = {
            (self.specs[at].name, op) for at, op in journal.origins() if at and op[0] == ORPHAN
        }
        return any(
            (table, f"{ORPHAN}{rowid}") in noted
            for table in {table for table, _ in noted}
            if self.foreign_keys_enabled() and schema.has_table(self.connection, table)
            for rowid in schema.orphans(self.connection, table)
        )

    def read(self, after: int = 0, until: int = INTEGER_MAX) -> Journal:
        """Return a copy of the rows with these numbers. Packed ones may include earlier rows."""
        if not self._has_journal:
            return Journal([], {})
        # The journal has at least `WIDTH_MIN` columns, and fetching unused ones is slow.
        width = max([4, *[len(spec.table.columns) for spec in self.specs.values()]])
        columns = ", ".join([f"c{position}" for position in range(min(width, self._width))])
        sql = (
            f"SELECT spec, op, {columns} FROM temp.{JOURNAL} WHERE seq BETWEEN ? AND ? ORDER BY seq"
        )
        with self.connection.lock:
            rows, is_raw = read_any_text(
                self.connection, lambda: self.connection.rows(sql, (after + 1, until))
            )
        packed = self._packed[: rows.pop(0)[2]] if rows and rows[0][1] == PACKED else ()
        if after:
            packed = [each for each in packed if each.last > after]
        entries = [(row[0], row[1], row[2:]) for row in rows]
        return Journal(entries, dict(self.specs), is_raw, packed, self.positions)

    def clear(self) -> None:
        """Empty the journal without a rollback."""
        if self._has_journal:
            self.connection.unguarded(f"DELETE FROM temp.{JOURNAL}")


def _triggers(number: int, spec: TableSpec) -> dict[str, tuple[str, str]]:
    """Return the event and body of each capture trigger of a table, by the suffix of its name."""
    table = spec.table

    def note(op: str, values: dict[int, str], where: str = "") -> str:
        names, row = ", ".join(f"c{at}" for at in values), ", ".join(values.values())
        row = f"{number}, '{op}', 1, {row}"
        source = f"SELECT {row} WHERE {where}" if where else f"VALUES ({row})"
        return f"INSERT INTO {JOURNAL} (spec, op, guard, {names}) {source};"

    def look(*images: dict[int, str]) -> str:
        long = [
            at for at, name in enumerate(table.columns) if not _SHORT_TYPES.search(spec.types[name])
        ]
        conditions = [f"last_insert_rowid() % {LOOK_ROWS} = 0"] + [
            f"length(CAST({image[at]} AS BLOB)) > {LOOK_BYTES}" for image in images for at in long
        ]
        # A list has no limit of depth, which a chain of ORs would pass in a wide table.
        is_due = f"1 IN ({', '.join(conditions)})"
        return f"SELECT RAISE(ABORT, '{_GROWN}') WHERE CASE WHEN {is_due} THEN {_GROWN}() END;"

    old, new = (
        {at: f"{image}.{quote(column)}" for at, column in enumerate(table.columns)}
        for image in ("OLD", "NEW")
    )
    old_key, new_key = ({at: image[at] for at in table.key} for image in (old, new))
    clause = before = ""
    if spec.database_has_triggers:
        unseen = f"{_CONFLICT}() NOT NULL" if spec.resolves_conflicts else f"{_CONFLICT}() != ''"
        moves = " OR ".join(f"{old[at]} IS NOT {new[at]}" for at in table.key)
        clause = note(REPLACING, {0: f"{_CONFLICT}()"}, unseen)
        before = note(UPDATE_BEGINS + REPLACING, old_key, unseen)
        before += note(MOVES_TO, new_key, f"{unseen} AND ({moves})")
    triggers = {
        "insert": ("AFTER INSERT", clause + note(INSERTED, new) + look(new)),
        "update": ("AFTER UPDATE", clause + note(OLD, old) + note(NEW, new) + look(old, new)),
        "delete": ("AFTER DELETE", note(DELETED, old) + look(old)),
        "begin": (
            "BEFORE UPDATE",
            before + (note(UPDATE_BEGINS, old_key) if spec.update_of else ""),
        ),
    }
    for at in spec.update_of or ():
        event = f"AFTER UPDATE OF {quote(table.columns[at])}"
        triggers[f"of_{at}"] = event, note(f"{ASSIGNED}{at}", old_key)
    for key, (positions, is_orphan) in enumerate(spec.orphan_conditions):
        is_kept = " AND ".join(f"{old[at]} IS {new[at]}" for at in positions)
        triggers[f"orphan_{key}"] = (
            f"AFTER UPDATE OF {', '.join(quote(table.columns[at]) for at in positions)}",
            f"INSERT INTO {JOURNAL} (spec, op, guard) SELECT {number}, '{ORPHAN}' || _rowid_, 1 FROM"
            f" main.{quote(table.name)} WHERE _rowid_ = NEW._rowid_ AND {is_kept} AND {is_orphan};",
        )
    return {name: trigger for name, trigger in triggers.items() if trigger[1]}
