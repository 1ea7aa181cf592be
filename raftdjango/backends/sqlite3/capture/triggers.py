"""The journal: TEMP triggers of one connection note every changed row, in order.

The journal is a TEMP table, so it shares the fate of transaction, savepoint and failed statement.  TEMP
triggers belong to their connection: the applier never fires them, and the user's file holds nothing of
them.  Each row of the journal also breaks a DEFERRABLE foreign key, so SQLite itself refuses COMMIT,
and the RELEASE of an outermost savepoint, on a connection that changed something.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from raftdjango.backends.sqlite3.capture.guard import JOURNAL, Guard
from raftdjango.backends.sqlite3.capture.project_triggers import (
    END_CONDITION,
    MEET_CONDITION,
    ProjectTriggers,
    read_triggers,
    replaces,
    replicable,
)
from raftdjango.backends.sqlite3.capture.tables import TableSpec, quote, read_spec
from raftdjango.exceptions import NotReplicable
from raftdjango.sql.pinning import Pinning
from raftdjango.sql.raw_text import read_any_text
from raftdjango.sql.row_statements import foreign_keys_hold

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from raftdjango.backends.sqlite3.blind.by_key import Quoted
    from raftdjango.backends.sqlite3.connection import LockedConnection
    from raftdjango.backends.sqlite3.local_transaction import Snapshot
    from raftdjango.entries import Row, Value

PARENT = "raftdjango_journal_parent"
TRIGGER_PREFIX = "raftdjango_capture_"
WIDTH_MIN = 32
TRIGGER_DEPTH = 1_000
"""SQLite's own default."""
KEPT_TABLES_MAX = 24
"""Tables whose triggers outlive a transaction; with very many, opening a connection would be slow."""

INSERTED, OLD, NEW, DELETED, STATEMENT = "I", "O", "N", "D", "S"
BEGUN, ASSIGNED, ENTERS = "B", "A", "E"
"""Notes of a key: an update of its row begins, assigns a column, or is about to move a row there."""
REPLACING = "R"
"""The next row may have replaced others that the journal does not know.  The note holds its conflict clause."""
_CONFLICT = "raftdjango_conflict"
"""The SQL function that tells capture triggers this clause."""


class Journal(NamedTuple):
    """What a transaction has noted, apart from the connection."""

    entries: Sequence[tuple[int | None, str, Row]]
    specs: dict[int, TableSpec]
    has_raw_text: bool = False
    keys_hold: bool | None = None
    """Whether foreign keys hold, in the rare case that the appliers cannot tell."""

    @property
    def needs_no_foreign_keys(self) -> bool:
        """Whether they are checked, and all that their actions did is noted."""
        return bool(self.keys_hold) and all(op != STATEMENT for _, op, _ in self.entries)


class Capture:
    """The journal and the capture triggers of one connection."""

    def __init__(self, connection: LockedConnection) -> None:
        self.connection = connection
        self.installed: dict[str, TableSpec] = {}
        """Tables with triggers at present; the guard lets statements write these alone."""
        self.guard = Guard(self.installed, connection.lock)
        self.specs: dict[int, TableSpec] = {}
        """Specs by the number that journal rows carry; a table has several over a migration."""
        self._spec_cache: dict[str, TableSpec] = {}
        self._version: int | None = None
        """A replicated schema version that no spec is older than; None: not asked yet."""
        self.unexecuted: dict[tuple[str, str], Quoted | None] = {}
        """By verb and table, whether such writes may travel unexecuted under the present specs."""
        self._project: ProjectTriggers | None = None
        self._wanted: dict[str, None] = {}
        self._width = WIDTH_MIN
        self._cookie = -1
        self._changed = False
        self._prepared = False
        self._made_triggers = False
        self._next_number = 1
        self._pinning: Pinning | None = None

    @property
    def pinning(self) -> Pinning:
        """What makes a statement draw from its entry instead of this machine."""
        if self._pinning is None:
            self._pinning = Pinning(self.connection, outside="real")
        return self._pinning

    # -- the connection's life ------------------------------------------------------------------

    def _prepare(self) -> None:
        """Make the journal; not before it is needed, since most connections only read."""
        columns = ", ".join(f"c{position}" for position in range(self._width))
        # The function must not keep the connection alive.
        conflict = partial(getattr, self.guard, "conflict")
        with self.guard.unlocked():
            # By the driver's own method, so that it does not count as one of the project's.
            sqlite3.Connection.create_function(self.connection, _CONFLICT, 0, conflict)
            self.connection.execute(f"CREATE TEMP TABLE {PARENT} (id INTEGER PRIMARY KEY)")
            self.connection.execute(
                f"CREATE TEMP TABLE {JOURNAL} (seq INTEGER PRIMARY KEY, spec INTEGER, op,"
                f" guard INTEGER REFERENCES {PARENT} (id) DEFERRABLE INITIALLY DEFERRED, {columns})"
            )
        self._prepared = True

    # -- between transactions -------------------------------------------------------------------

    def allow_changes(self) -> None:
        """A transaction of ours has the write lock."""
        self.connection.set_trigger_depth(TRIGGER_DEPTH)

    def forbid_changes(self) -> None:
        """Have every statement fail that fires a trigger, ours included.

        Looked at when a statement runs, so that those from the driver's cache fail too; and, other
        than `query_only`, it makes no statement be compiled anew, which would cost several times
        as much as executing it.
        """
        self.connection.set_trigger_depth(0)

    def forget_statements(self) -> None:
        """Have everything be compiled anew, so that the guard sees it again.

        Needed after statements that it let pass without capture: no trigger would stop them.
        """
        if self.guard.let_pass:
            self.guard.let_pass = False
            with self.guard.unlocked():
                self.connection.execute("PRAGMA query_only = OFF")

    def minds_foreign_keys(self) -> bool:
        """Whether `PRAGMA foreign_keys` is on, as it nearly always is."""
        guard = self.guard
        if guard.may_lack_foreign_keys:
            (on,) = self.connection.execute("PRAGMA foreign_keys").fetchone()
            guard.may_lack_foreign_keys = not on
        return not guard.may_lack_foreign_keys

    # -- the schema -----------------------------------------------------------------------------

    def cookie(self) -> int:
        """SQLite's own schema counter, a local cache key and nothing more."""
        return int(self.connection.rows("PRAGMA main.schema_version")[0][0])

    @property
    def is_current(self) -> bool:
        """Whether triggers and specs belong to the schema of the present snapshot."""
        return self.cookie() == self._cookie

    def follow_schema(self) -> None:
        """Outside a transaction: forget what was known of an older schema."""
        if not self.is_current:
            self._forget_schema()

    def renew(self) -> None:
        """Outside a transaction: make ready to capture, with wanted triggers in place."""
        self.follow_schema()
        if not self._prepared:
            self._prepare()
        if self._wanted:
            self._keep_wanted()

    def _keep_wanted(self) -> None:
        """Make the triggers of tables written lately outlive the next rollback."""
        wanted = [name for name in self._wanted if name not in self.installed]
        self._wanted.clear()
        for name in wanted[: max(0, KEPT_TABLES_MAX - len(self.installed))]:
            with suppress(NotReplicable):  # It was made in a transaction that was undone.
                spec = self.spec(name)
                self._widen(spec)
                self._create_triggers(spec)
        self._changed = False

    def _forget_schema(self) -> None:
        """Drop all triggers and specs: another connection has changed the schema.

        A TEMP trigger whose table was dropped or renamed elsewhere is an orphan that DROP TRIGGER does
        not find, so they are taken out of the catalogue itself.
        """
        if self._made_triggers:
            with self.guard.unlocked():
                self.connection.execute("PRAGMA writable_schema = ON")
                self.connection.execute("DELETE FROM temp.sqlite_master WHERE type = 'trigger'")
                self.connection.execute("PRAGMA writable_schema = RESET")
            self._made_triggers = False
        self.installed.clear()
        self.specs.clear()
        self._forget_specs()
        self._wanted.clear()
        self._cookie = self.cookie()

    def _forget_specs(self) -> None:
        self._spec_cache.clear()
        self._project = None
        self.guard.replicable.clear()
        self.unexecuted.clear()
        self._version = None

    def follow_version(self, snapshot: Callable[[], Snapshot]) -> int:
        """Outside a transaction: the replicated schema's version, for an entry that is made from specs.

        Specs of an older schema are forgotten after it was read, not before: so a spec may be of a
        newer schema than the version says, which is a conflict at apply, and never of an older one.
        """
        version = snapshot().schema_version
        if version != self._version:
            self.follow_schema()
            self._version = version
        return version

    # -- triggers -------------------------------------------------------------------------------

    def spec(self, name: str) -> TableSpec:
        """The table's spec under the present schema."""
        spec = self._spec_cache.get(name)
        if spec is None:
            with self.connection.lock:  # All of it from inside the transaction, or from outside.
                self.connection.refuse_own_functions(name)
                spec = self._spec_cache[name] = read_spec(self.connection, name)
        return spec

    def install(self, name: str) -> None:
        """In a transaction: capture a table from here on, where its rows need capturing."""
        spec = self.spec(name)
        if self.guard.keeps_rows:
            self.guard.replicable.add(spec.name)
            return
        self._widen(spec)
        self._create_triggers(spec)
        self._changed = True
        self._wanted[name] = None

    def _create_triggers(self, spec: TableSpec) -> None:
        number = self._next_number
        self._next_number += 1
        self.specs[number] = spec
        with self.guard.unlocked():
            for name, (event, body) in _triggers(number, spec).items():
                self.connection.execute(
                    f"CREATE TEMP TRIGGER {TRIGGER_PREFIX}{number}_{name} {event}"
                    f" ON main.{quote(spec.name)} BEGIN {body} END"
                )
        self.installed[spec.name] = spec
        self._made_triggers = True

    def _widen(self, spec: TableSpec) -> None:
        """Give the journal as many columns as the table."""
        needed = len(spec.table.columns)
        if needed <= self._width:
            return
        with self.guard.unlocked():
            for position in range(self._width, needed):
                self.connection.execute(f"ALTER TABLE temp.{JOURNAL} ADD COLUMN c{position}")
        self._width = needed
        self._changed = True

    def drop_triggers(self) -> None:
        """In a transaction, before DDL: they would be renamed, orphaned or in its way."""
        if self.installed:
            with self.guard.unlocked():
                for name in self._trigger_names():
                    self.connection.execute(f"DROP TRIGGER temp.{quote(name)}")
            self.installed.clear()
            self._changed = True
        self._forget_specs()

    def schema_changed(self) -> None:
        """In a transaction, after DDL: what was read about tables no longer holds."""
        self._forget_specs()
        self._changed = True

    def undone(self) -> None:
        """After ROLLBACK or ROLLBACK TO: read what of the bookkeeping was undone with it."""
        if not self._changed:
            return
        self._forget_specs()
        self.installed.clear()
        for name in self._trigger_names():
            number = re.fullmatch(rf"{TRIGGER_PREFIX}(\d+)_insert", name)
            if number:
                spec = self.specs[int(number[1])]
                self.installed[spec.name] = spec
        if self._prepared:
            journal = self.connection.execute(f"SELECT * FROM temp.{JOURNAL}")
            self._width = len(journal.description) - 4
        if not self.connection.in_transaction:
            self._changed = False
            self.specs = {
                number: spec
                for number, spec in self.specs.items()
                if self.installed.get(spec.name) is spec
            }

    def _trigger_names(self) -> list[str]:
        return [
            name
            for (name,) in self.connection.execute(
                "SELECT name FROM temp.sqlite_master WHERE type = 'trigger'"
            ).fetchall()
        ]

    # -- the project's own triggers --------------------------------------------------------------

    @property
    def project(self) -> ProjectTriggers:
        """The project's triggers and virtual tables under the present schema."""
        if self._project is None:
            with self.connection.lock:
                self._project = self.guard.project = read_triggers(self.connection)
        return self._project

    def let_fire(self, sql: str) -> None:
        """In a transaction: have the project's triggers do what a captured write entails."""
        project = self.project
        if project.names_shadow is not None and (shadow := project.names_shadow.search(sql)):
            raise NotReplicable(
                f'Not replicable: "{shadow[0]}" belongs to a virtual table. Write that one.'
            )
        if project.conditional:
            with self.guard.unlocked():
                self.connection.execute(MEET_CONDITION)
        # Only with recursion do capture triggers see the rows that a REPLACE deletes.  The project's must not
        # see them, as on stock SQLite.  So if both may fire, each node replaces these rows for itself.
        recursive, self.guard.conflict = not project.tables or self.guard.wants_recursion, None
        if not recursive and ((says_so := replaces(sql)) or project.replaces):
            recursive = not project.may_fire(sql)
            self.guard.conflict = None if recursive else " OR REPLACE" if says_so else ""
        self._set_recursion(on=recursive)

    def _set_recursion(self, *, on: bool) -> None:
        if on is not self.guard.is_recursive:
            with self.guard.unlocked():
                self.connection.execute(f"PRAGMA recursive_triggers = {int(on)}")
            self.guard.is_recursive = on

    def replicable_trigger(self, sql: str) -> str:
        """In a transaction: a CREATE TRIGGER as it has to be executed."""
        return replicable(self.connection, sql)

    def let_rest(self) -> None:
        """In a transaction: have them do what they do on every node, and nothing else."""
        self.guard.conflict = None
        if self.project.tables:
            self._set_recursion(on=False)
        if self.project.conditional:
            with self.guard.unlocked():
                self.connection.execute(END_CONDITION)

    # -- the journal ----------------------------------------------------------------------------

    def note(self, op: str, number: int, values: Sequence[Value]) -> None:
        """Put a row of our own into the journal."""
        names = ", ".join(f"c{position}" for position in range(len(values)))
        marks = ", ".join("?" for _ in values)
        with self.guard.unlocked():
            self.connection.execute(
                f"INSERT INTO temp.{JOURNAL} (spec, op, guard, {names}) VALUES (?, ?, 1, {marks})",
                (number, op, *values),
            )

    def length(self) -> int:
        """How many rows the journal has; they are numbered from 1, without gaps."""
        if not self._prepared:
            return 0
        return self.connection.execute(f"SELECT max(seq) FROM temp.{JOURNAL}").fetchone()[0] or 0

    def entries(self, after: int = 0) -> list[tuple[int | None, str, Row]]:
        """What was noted after so many rows, in order: spec number, what happened, values."""
        return list(self._read(after).entries)

    def read_journal(self) -> Journal:
        """The entries, and the specs that they name: a rollback forgets both."""
        journal = self._read()
        has_statements = any(op in {REPLACING, STATEMENT} for _, op, _ in journal.entries)
        if not ((journal.has_raw_text or has_statements) and self.minds_foreign_keys()):
            return journal
        written = {self.specs[number].name for number, _, _ in journal.entries if number}
        return journal._replace(keys_hold=foreign_keys_hold(self.connection, written))

    def _read(self, after: int = 0) -> Journal:
        if not self._prepared:
            return Journal([], {})
        # The table is at least `WIDTH_MIN` wide, and fetching its NULLs would take most of the time.
        width = max([4, *(len(spec.table.columns) for spec in self.specs.values())])
        columns = ", ".join(f"c{position}" for position in range(min(width, self._width)))
        sql = f"SELECT spec, op, {columns} FROM temp.{JOURNAL} WHERE seq > {after} ORDER BY seq"
        with self.connection.lock:
            rows, is_raw = read_any_text(self.connection, lambda: self.connection.rows(sql))
        return Journal([(row[0], row[1], row[2:]) for row in rows], dict(self.specs), is_raw)

    def clear(self) -> None:
        """Forget what was noted (inside Django's `TestCase`, where no ROLLBACK does it)."""
        if not self._prepared:
            return
        with self.guard.unlocked():
            self.connection.execute(f"DELETE FROM temp.{JOURNAL}")


def _triggers(number: int, spec: TableSpec) -> dict[str, tuple[str, str]]:
    """The event and the body of each capture trigger of a table, by the end of its name."""
    table = spec.table

    def note(op: str, values: dict[int, str], where: str = "") -> str:
        names, row = ", ".join(f"c{place}" for place in values), ", ".join(values.values())
        row = f"{number}, '{op}', 1, {row}"
        source = f"SELECT {row} WHERE {where}" if where else f"VALUES ({row})"
        return f"INSERT INTO {JOURNAL} (spec, op, guard, {names}) {source};"

    old, new = (
        {place: f"{image}.{quote(column)}" for place, column in enumerate(table.columns)}
        for image in ("OLD", "NEW")
    )
    old_key, new_key = ({place: image[place] for place in table.key} for image in (old, new))
    clause = before = ""
    if spec.amid_triggers:
        unseen = f"{_CONFLICT}() NOT NULL" if spec.resolves_conflicts else f"{_CONFLICT}() != ''"
        moves = " OR ".join(f"{old[at]} IS NOT {new[at]}" for at in table.key)
        clause = note(REPLACING, {0: f"{_CONFLICT}()"}, unseen)
        before = note(BEGUN + REPLACING, old_key, unseen)
        before += note(ENTERS, new_key, f"{unseen} AND ({moves})")
    triggers = {
        "insert": ("AFTER INSERT", clause + note(INSERTED, new)),
        "update": ("AFTER UPDATE", clause + note(OLD, old) + note(NEW, new)),
        "delete": ("AFTER DELETE", note(DELETED, old)),
        "begin": ("BEFORE UPDATE", before + (note(BEGUN, old_key) if spec.watched else "")),
    }
    for place in spec.watched or ():
        event = f"AFTER UPDATE OF {quote(table.columns[place])}"
        triggers[f"of_{place}"] = event, note(f"{ASSIGNED}{place}", old_key)
    return {name: trigger for name, trigger in triggers.items() if trigger[1]}
