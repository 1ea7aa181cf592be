"""Replays one database from before a change to the present, and records the writes that matter.

Comparing values cannot show that nobody has written since the change: a value may have been changed
and changed back, and a key may belong to a new row. The journal therefore has every write to the
change's tables. Of the tables at the other end of their references, it has only the keys and the
referenced columns. No other table is watched, so the number of tables hardly affects the cost.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import ExitStack, closing
from functools import lru_cache
from itertools import count, groupby
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.formats.archive import ArchiveError
from raftdjango.formats.entries import Restore, Statement, Update, WriteSet
from raftdjango.formats.entries.origins import read_origin
from raftdjango.formats.entries.packed import has_operation
from raftdjango.formats.sql.quoting import quote
from raftdjango.formats.sql.raw_text import decode_text
from raftdjango.formats.sql.schema import fold_case, names, read_table
from raftdjango.node.applier import open_database
from raftdjango.node.applier.database import OPEN_TIMEOUT_S
from raftdjango.ops.backups.replay import Replay, ReplayFailed, batches, replay_to
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.history.changes import ChangeId
from raftdjango.ops.missing_rows.scratch_tables import ordinary_tables
from raftdjango.ops.timelines.restore_points import now_ms
from raftdjango.ops.undo.commits import (
    Commit,
    applied_command,
    may_be_migration,
    read_commit,
    row_tables,
    statement_effects,
)
from raftdjango.ops.undo.writes import PREFIX, WriteLog, equal_sql, is_same
from raftdjango.storage.tables import CHUNK_TABLE, FILE_TABLE
from raftdjango.utils.advice import instruction
from raftdjango.utils.files.modes import create_private

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence
    from pathlib import Path

    from raftdjango.formats.archive import Timeline
    from raftdjango.formats.entries import Command
    from raftdjango.formats.entries.feed import FeedEntry
    from raftdjango.formats.sql.schema import TableDefinition
    from raftdjango.ops.undo.commits import Undo
    from raftdjango.ops.undo.rows import Key, Values
    from raftdjango.ops.undo.scope import Scope
    from raftdjango.utils.files.progress import ProgressCallback

    Decoded = tuple[FeedEntry, Command | None]
    StepProgress = Callable[[str], ProgressCallback]

BATCH_ENTRIES_MAX = 250
"""Few enough that the applier still finds the commands in the cache of `decode_command()`."""
_SCHEMA = f"""
CREATE TABLE journal.{PREFIX}_commits (log_index INTEGER PRIMARY KEY, time_ms, origin_id, named);
CREATE INDEX journal.{PREFIX}_times ON {PREFIX}_commits (time_ms);
CREATE TABLE journal.{PREFIX}_origins (origin_id PRIMARY KEY, first_index) WITHOUT ROWID;
CREATE TABLE journal.{PREFIX}_contents (content text PRIMARY KEY);
CREATE TABLE journal.{PREFIX}_chunks (content text, start, data, PRIMARY KEY (content, start));
"""
_KEEP_CONTENT = (
    f"ON main.{FILE_TABLE} WHEN {PREFIX}_is_own()"
    f" BEGIN INSERT OR IGNORE INTO {PREFIX}_contents VALUES (OLD.content); END"
)
_CHUNK_TRIGGERS = (
    f"AFTER DELETE {_KEEP_CONTENT}",
    f"AFTER UPDATE {_KEEP_CONTENT}",
    f"AFTER DELETE ON main.{CHUNK_TABLE} WHEN OLD.content IN {PREFIX}_contents BEGIN"
    f" INSERT OR IGNORE INTO {PREFIX}_chunks VALUES (OLD.content, OLD.start, OLD.data); END",
)
"""Keep the chunks of the files that the change removed, which are purged an hour later."""


class Journal:
    """A replayed copy of a database, and the writes since the change."""

    def __init__(
        self, scope: Scope, timeline: Timeline, path: Path, progress: StepProgress
    ) -> None:
        """Rebuild the database as it was before the change, in a new file."""
        self.alias = scope.alias
        self.timeline_name = timeline.name
        self.index = scope.start
        """The log index up to which the database has been replayed."""
        self.logs: dict[str, WriteLog] = {}
        self.migrated: set[str] = set()
        """The tables that a migration has altered or written to."""
        self.unwatched: set[str] = set()
        """The tables among `migrated` whose later writes are unknown."""
        self.undos: dict[bytes, Undo] = {}
        """The undos since the change, by origin id, in log order."""
        self.commit = lru_cache(maxsize=1024)(self._read_commit)
        self._scope = scope
        self._tables: dict[str, TableDefinition] | None = None
        self._steps = count(1)
        self._recorded_commits: set[int] = set()
        if not timeline.is_reachable(self.index):
            raise OperationAborted(
                gettext(
                    "Nothing was changed, because the archive of the database %(alias)s does not "
                    "have the data from just before the change. To list the backups from which "
                    "you can restore rows, %(advice)s."
                )
                % {"alias": self.alias, "advice": instruction("backups")}
            )
        with ExitStack() as resources:
            try:
                fetched = progress(gettext("Unpacking the base backup"))
                replay_to(
                    timeline, self.index, path, fetched, progress(gettext("Replaying the log"))
                )
            except (ArchiveError, ReplayFailed) as error:
                raise self._gap_error() from error
            self._replay = resources.enter_context(closing(Replay(path)))
            self.copy = resources.enter_context(
                closing(open_database(path, timeout_s=OPEN_TIMEOUT_S))
            )
            """A connection to the copy and the journal that has none of the journal's triggers."""
            self._prepare(path.with_suffix(".writes"))
            self._resources = resources.pop_all()

    def _prepare(self, journal_path: Path) -> None:
        self.copy.text_factory = decode_text
        self.copy.execute("PRAGMA foreign_keys = OFF")
        self.copy.execute("PRAGMA synchronous = OFF")
        create_private(journal_path)
        for connection in (self._replay.connection, self.copy):
            connection.execute("ATTACH ? AS journal", (str(journal_path),))
            connection.execute("PRAGMA journal.synchronous = OFF")
            connection.execute("PRAGMA journal.journal_mode = MEMORY").fetchall()
        self._replay.connection.executescript(_SCHEMA)
        create_function = self._replay.connection.create_function
        create_function(f"{PREFIX}_index", 0, self._note_commit)
        create_function(f"{PREFIX}_step", 0, self._steps.__next__)
        create_function(f"{PREFIX}_is_own", 0, self._is_own)
        self.written_tables, self._columns_by_table = self._scope.watched_tables(self.copy)
        self._watch_new_tables()

    def close(self) -> None:
        """Close the databases."""
        self._resources.close()

    # Reading

    @property
    def tables(self) -> dict[str, TableDefinition]:
        """The copy's current tables, by case-folded name."""
        if self._tables is None:
            self._tables = ordinary_tables(self.copy, "main")
        return self._tables

    def row(self, table: TableDefinition, key: Key) -> Values | None:
        """Return the row that has exactly this key now, whatever the key's collation is."""
        sql = (
            f"SELECT {', '.join(map(quote, table.column_names))} FROM main.{quote(table.name)}"
            f" WHERE {equal_sql(map(quote, table.key_names), key)}"
        )
        for row in self.copy.execute(sql, key).fetchall():
            if all(map(is_same, key, [row[position] for position in table.key])):
                return dict(zip(table.column_names, row, strict=True))
        return None

    def _read_commit(self, index: int) -> Commit:
        sql = f"SELECT time_ms, origin_id, named FROM {PREFIX}_commits WHERE log_index = ?"
        ((time_ms, origin_id, named),) = self.copy.execute(sql, (index,))
        return Commit(time_ms, origin_id, json.loads(named))

    def change_id(self, commit: int) -> ChangeId:
        """Return the id under which the history lists the change of a recorded commit."""
        sql = f"SELECT first_index FROM {PREFIX}_origins WHERE origin_id = ?"
        rows = self.copy.execute(sql, (self.commit(commit).origin_id,)).fetchall()
        return ChangeId(self.alias, rows[0][0] if rows else commit)

    def watching(self, table: str, columns: Iterable[str]) -> WriteLog | None:
        """Return a table's log if it has all writes to these columns."""
        log = None if table in self.unwatched else self.logs.get(table)
        return log if log and set(columns) <= set(log.columns) else None

    def unrecorded_tables(self) -> set[str]:
        """Return the tables that the change has written in a way that the journal cannot follow."""
        return self._scope.unrecorded_tables(self.tables) - self.unwatched

    def first_commit_since(self, time_ms: int) -> int:
        """Return the log index from which the recorded writes are not earlier than a time."""
        sql = f"SELECT log_index FROM {PREFIX}_commits WHERE time_ms >= ? ORDER BY time_ms LIMIT 1"
        rows = self.copy.execute(sql, (time_ms,)).fetchall()
        return int(rows[0][0]) if rows else self.index + 1

    def chunks(self, content: str) -> Iterator[tuple[int, bytes]]:
        """Yield the offsets and chunks of a file that the change removed, even if it was purged."""
        sql = "SELECT start, data FROM {} WHERE content = ?1"
        return self.copy.execute(
            f"{sql.format(CHUNK_TABLE)} UNION ALL {sql.format(f'{PREFIX}_chunks')}"
            f" AND start NOT IN (SELECT start FROM {CHUNK_TABLE} WHERE content = ?1) ORDER BY 1",
            (content,),
        )

    # Replaying

    def advance(self, entries: Iterable[FeedEntry], report: Callable[[int], None]) -> set[str]:
        """Replay the next entries, and return the case-folded tables that may have changed."""
        try:
            for batch in batches(entries, BATCH_ENTRIES_MAX):
                decoded = [(entry, applied_command(entry)) for entry in batch]
                for _, group in groupby(decoded, self._migration_index):
                    self._apply(list(group))
                report(self.index)
        except (ArchiveError, ReplayFailed) as error:
            raise self._gap_error() from error
        return set(map(fold_case, self._replay.take_changed_tables()))

    def _migration_index(self, decoded: Decoded) -> int:
        """Return the index of an entry that has to be applied alone, or else 0."""
        entry, command = decoded
        body = command.body if command else None
        if isinstance(body, Restore):
            reason = gettext("the database was restored in change %(id)s")
            raise self._cannot_undo(reason % {"id": ChangeId(self.alias, entry.index)})
        return entry.index if isinstance(body, WriteSet) and may_be_migration(body) else 0

    def _apply(self, group: Sequence[Decoded]) -> None:
        entry, command = group[0]
        if command and isinstance(command.body, WriteSet) and may_be_migration(command.body):
            self._apply_migration(entry, command.body)
        else:
            self._replay.apply([entry for entry, _ in group])
        self.copy.execute("BEGIN")
        for entry, command in group:
            if command and isinstance(command.body, WriteSet):
                self._record_unchanged_rows(entry.index, command.body)
                self._record_commit(entry, command)
        self.copy.execute("COMMIT")
        self._recorded_commits.clear()
        self.index = entry.index

    def next_step(self) -> int:
        """Return a step number that lies between the recorded writes and all future writes."""
        return next(self._steps)

    def _note_commit(self) -> int:
        index = self._replay.current_index()
        self._recorded_commits.add(index)
        return index

    def _is_own(self) -> bool:
        return self._replay.current_index() in self._scope.commits

    def _record_unchanged_rows(self, index: int, write_set: WriteSet) -> None:
        if index in self._scope.commits or not has_operation(write_set, Update):
            return
        for operation in write_set.operations:
            if isinstance(operation, Update) and not operation.changes:
                log = self.logs.get(fold_case(operation.table.name))
                if log and log.is_complete and len(operation.key) == len(log.table.key):
                    log.add_unchanged(index, next(self._steps), operation.key)
                    self._recorded_commits.add(index)

    def _record_commit(self, entry: FeedEntry, command: Command) -> None:
        commit, undo = read_commit(entry, command)
        if undo and entry.index not in self._scope.commits:
            first = self.undos.get(undo.origin_id, undo).first_commit
            self.undos[undo.origin_id] = undo._replace(first_commit=first)
        if read_origin(entry.command or b""):
            sql = f"INSERT OR IGNORE INTO {PREFIX}_origins VALUES (?, ?)"
            self.copy.execute(sql, (commit.origin_id, entry.index))
        if entry.index in self._recorded_commits:
            # An entry that comes straight from the raftnode has no time.
            self.copy.execute(
                f"INSERT INTO {PREFIX}_commits VALUES (?, ?, ?, ?)",
                (
                    entry.index,
                    commit.time_ms or now_ms(),
                    commit.origin_id,
                    json.dumps(commit.named),
                ),
            )

    # Migrations

    def _apply_migration(self, entry: FeedEntry, write_set: WriteSet) -> None:
        """Apply an entry that may change the schema.

        A migration can convert a column without changing each value, as from 0 euros to 0 cents.
        Any write to a table therefore counts for all its rows.
        """
        created, altered, written, _ = statement_effects(write_set)
        logs = {table: self.logs[table] for table in altered & self.logs.keys() - self.unwatched}
        # The triggers would prevent a migration from dropping their columns.
        self._drop_triggers(log.name for log in logs.values())
        fingerprints = {table: self._fingerprint(log) for table, log in logs.items()}
        self._replay.apply([entry])
        is_own = entry.index in self._scope.commits
        if not is_own and any((write_set.fence, created, altered)):
            self.migrated |= written | row_tables(write_set)
        for table, log in logs.items():
            if self._fingerprint(log) == fingerprints[table]:
                self._create_triggers(log)
            else:
                self._stop_watching(table, entry.index)
        if has_operation(write_set, Statement):
            self._record_new_tables(entry.index, is_own=is_own)

    def _record_new_tables(self, index: int, *, is_own: bool) -> None:
        """Watch the tables that a commit has created, which it may also have filled."""
        for table in self._watch_new_tables():
            self._replay.connection.execute(self.logs[table].backfill_sql(), (index, is_own))
            self._recorded_commits.add(index)

    def _fingerprint(self, log: WriteLog) -> object:
        """Return a value that changes if a migration affects what a log describes."""
        table = read_table(self.copy, log.table.name)
        if table is None or not set(log.columns) <= set(table.column_names):
            return None
        columns = ", ".join(map(quote, log.columns))
        key = ", ".join(map(quote, log.table.key_names))
        digest = hashlib.sha256()
        for row in self.copy.execute(
            f"SELECT {columns} FROM main.{quote(table.name)} ORDER BY {key}"
        ):
            digest.update(repr(row).encode())
        # The constraints may differ, because the trial checks those that the table has now.
        return table.key_names, table.all_columns if log.is_complete else (), digest.digest()

    def _stop_watching(self, table: str, index: int) -> None:
        if self._scope.last_commit_by_table.get(table, 0) >= index:
            raise OperationAborted(
                gettext(
                    "Nothing was changed. Commit %(id)s altered the table %(table)s before the "
                    "last of the selected commits wrote to it. Undo the later commits separately."
                )
                % {"id": ChangeId(self.alias, index), "table": table}
            )
        self._drop_triggers([self.logs[table].name])
        self.migrated.add(table)
        self.unwatched.add(table)

    def _watch_new_tables(self) -> list[str]:
        """Start to watch the tables that matter and that exist by now, and return their names."""
        connection = self._replay.connection
        self._tables = None
        existing = set(map(fold_case, names(connection, "table")))
        new_tables = []
        for name in sorted(existing & self._columns_by_table.keys() - self.logs.keys()):
            table = read_table(connection, name)
            if table and table.key:
                columns = self._columns_by_table[name]
                is_complete = name in self.written_tables
                log = WriteLog(
                    self.copy, table, columns, number=len(self.logs), is_complete=is_complete
                )
                connection.execute(log.table_sql())
                self._create_triggers(log)
                self.logs[name] = log
                new_tables.append(name)
        if FILE_TABLE in self.written_tables and {FILE_TABLE, CHUNK_TABLE} <= existing:
            for number, sql in enumerate(_CHUNK_TRIGGERS):
                connection.execute(
                    f"CREATE TEMP TRIGGER IF NOT EXISTS {PREFIX}_chunks_{number} {sql}"
                )
        return new_tables

    def _create_triggers(self, log: WriteLog) -> None:
        for sql in log.trigger_sql():
            self._replay.connection.execute(sql)

    def _drop_triggers(self, log_names: Iterable[str]) -> None:
        if prefixes := tuple(f"{name}_" for name in log_names):
            for name in names(self._replay.connection, "trigger", database="temp"):
                if name.startswith(prefixes):
                    self._replay.connection.execute(f"DROP TRIGGER temp.{name}")

    # Errors

    def _gap_error(self) -> OperationAborted:
        # The original error advises another restore point, which an undo cannot use.
        reason = gettext(
            "some of the archive's entries around %(id)s are missing or unusable, so the later "
            "writes are unknown"
        )
        return self._cannot_undo(reason % {"id": ChangeId(self.alias, self.index + 1)})

    def _cannot_undo(self, reason: str) -> OperationAborted:
        point = self._scope.start
        export = instruction("backup", "FILE", "--as-of", point, "--database", self.alias)
        return OperationAborted(
            gettext(
                "Nothing was changed. The change cannot be undone, because %(reason)s. To write "
                "the earlier data to an SQLite file from which you can copy values, %(export)s."
            )
            % {"reason": reason, "export": export}
        )
