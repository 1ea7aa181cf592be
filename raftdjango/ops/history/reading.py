"""Replays a part of the archive, and yields what each transaction has changed."""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING

from raftdjango.applier import remove_database
from raftdjango.archive import ArchiveError
from raftdjango.client.ids import MACHINE, PROCESS, machine_mark
from raftdjango.conf import get_settings
from raftdjango.entries import (
    ChangeMember,
    FormCluster,
    MalformedCommand,
    Restore,
    Statement,
    WriteSet,
    decode_command,
    member_name,
)
from raftdjango.entries.packed import has_operation
from raftdjango.ops.backups.replay import Replay, ReplayFailed, batches, replay_to
from raftdjango.ops.history.counting import Counts, RowCounter, TableCount
from raftdjango.ops.history.terms import BOOKKEEPING
from raftdjango.ops.restore.preview import table_changes
from raftdjango.sql.schema import fold_case, foreign_keys, names
from raftdjango.system_tables.schema import MEMBER

if TYPE_CHECKING:
    import sqlite3
    from collections.abc import Generator, Iterable, Iterator
    from pathlib import Path

    from raftdjango.archive import Timeline
    from raftdjango.entries import Command
    from raftdjango.entries.feed import FeedEntry
    from raftdjango.fileio.progress import Progress

BATCH_ENTRIES = 250
"""So few that the applier finds the commands in the cache of `decode_command()`."""


@dataclass(slots=True)
class Change:
    """One transaction, or several small ones that a process has made in a row."""

    index: int
    time_ms: int
    machine: str
    """Empty if the worker was of a release that did not mark its proposals."""
    process: bytes
    kind: str
    """One of "write", "migration" and "restore"."""
    tables: dict[str, TableCount]
    named: dict[tuple[str, str], TableCount]
    """The files, tasks and keys among those rows, by table and name."""
    last_index: int
    last_time_ms: int
    transactions: int = 1

    @property
    def total(self) -> TableCount:
        """The counts of all tables together, except those of bookkeeping."""
        total = TableCount()
        for name in self.tables.keys() - BOOKKEEPING:
            total = total.plus(self.tables[name])
        return total


class HistoryReader:
    """Reads one timeline, with scratch files in `folder`."""

    def __init__(self, timeline: Timeline, directory: Path) -> None:
        self._timeline = timeline
        self._path = directory / "history.sqlite3"
        self._machines = {machine_mark(name): name for name in get_settings().nodes}
        self._position = 0
        self.problems: list[str] = []
        """Why some entries are left out."""
        self.parents: dict[str, set[str]] = {}
        """Each table that was seen, with those to which it refers, all by their folded names."""

    def changes(self, after: int, last: int, progress: Progress) -> Generator[Change]:
        """Yield the changes after one index and up to another. Go on behind a damaged piece."""
        self._position = after
        while self._position < last:
            try:
                remove_database(self._path)
                replay_to(self._timeline, self._position, self._path)
                while self._position < last:
                    for change in self._until_restore(last):
                        yield change
                        progress(self._position - after, last - after)
            except (ArchiveError, MalformedCommand, ReplayFailed) as error:
                self.problems.append(str(error))
                later = [base.last for base in self._timeline.bases if base.last > self._position]
                self._position = min(later, default=last)

    def _until_restore(self, last: int) -> Iterator[Change]:
        restore = None
        with closing(Replay(self._path)) as replay:
            self._note_names(replay.connection)
            counter = RowCounter(replay)
            for run in _runs(self._timeline.entries(self._position + 1, last)):
                entry, command = run[0]
                if command and isinstance(command.body, Restore):
                    restore = entry, command
                    break
                if command and isinstance(command.body, WriteSet) and _is_alone(command):
                    counts = {entry.index: counter.apply_statements(entry, command.body)}
                else:
                    counts = counter.apply([entry for entry, _ in run])
                if _is_alone(command):
                    self._note_names(replay.connection)
                for entry, command in run:
                    if command and (changed := counts.get(entry.index)) and changed.tables:
                        yield self._change(entry, command, changed)
                self._position = entry.index
        if restore is not None:
            yield self._change(*restore, Counts(self._restore(restore[0].index), {}))

    def _restore(self, index: int) -> dict[str, TableCount]:
        """Go on from the base copy that the archive has of a restore, and compare the two."""
        restored = self._path.with_name("restored.sqlite3")
        remove_database(restored)
        replay_to(self._timeline, index, restored)
        tables = {}
        for name, before, after, added, removed, changed in table_changes(self._path, restored):
            if added is None:
                growth = (after or 0) - (before or 0)
                schema = "created" if before is None else "dropped" if after is None else "altered"
                tables[name] = TableCount(max(growth, 0), 0, max(-growth, 0), schema)
            else:
                tables[name] = TableCount(added, changed or 0, removed or 0)
        remove_database(self._path)
        restored.rename(self._path)
        self._position = index
        return tables

    def _change(self, entry: FeedEntry, command: Command, counts: Counts) -> Change:
        index, time_ms, proposal_id = entry.index, entry.time_ms, command.proposal_id
        machine, body = self._machines.get(proposal_id[MACHINE], ""), command.body
        kind = (
            "restore" if not isinstance(body, WriteSet) else "migration" if body.fence else "write"
        )
        return Change(index, time_ms, machine, proposal_id[PROCESS], kind, *counts, index, time_ms)

    def _note_names(self, connection: sqlite3.Connection) -> None:
        """Learn the members and the tables that the database has now."""
        for (member,) in connection.execute(f"SELECT node_id FROM main.{MEMBER}"):
            self._machines[machine_mark(member_name(member))] = member_name(member)
        for name in names(connection, "table"):
            self.parents.setdefault(fold_case(name), set())
        for key in foreign_keys(connection):
            self.parents[fold_case(key.child)].add(fold_case(key.parent))


def _runs(entries: Iterable[FeedEntry]) -> Iterator[list[tuple[FeedEntry, Command | None]]]:
    """Yield the entries that can be counted together, each with its command if that was applied."""
    for batch in batches(entries, BATCH_ENTRIES):
        decoded = [
            (each, decode_command(each.command) if each.is_applied and each.command else None)
            for each in batch
        ]
        for _, run in groupby(decoded, lambda pair: _is_alone(pair[1]) and pair[0].index):
            yield list(run)


def _is_alone(command: Command | None) -> bool:
    """Return whether the command may change the schema or the members."""
    body = command and command.body
    if isinstance(body, WriteSet):
        return has_operation(body, Statement)
    return isinstance(body, Restore | FormCluster | ChangeMember)
