"""`raftctl set-aside`: move a stopped node's databases and logs out of its way, and keep them.

The files are moved one at a time, so a marker keeps the raftnode from starting until all of them
have been moved. Otherwise, the node could serve an incomplete database or vote with an incomplete
log. The marker also lets an interrupted command continue with the same destinations.

SQLite never opens the files here. They may be corrupt, and a checkpoint would change them.
"""

from __future__ import annotations

import itertools
import shlex
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Literal

from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.set_aside_marker import SetAsideMarker
from raftdjango.node.database.quarantine import JOURNAL_SUFFIXES, has_data, is_lost, move_database
from raftdjango.node.raft.watermarks import mark_entries_lost
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.files import durable


def site_paths(*, is_member: bool) -> set[Path]:
    """Return the paths in `DATA_DIR` that may tie this machine to its current site."""
    settings = get_settings()
    data_dir = settings.data_dir
    paths = {settings.group_dir(group_of(alias)) for alias in replicated_aliases()}
    paths |= {identity_file.parent for identity_file in data_dir.glob(f"*/{layout.IDENTITY}")}
    paths.add(data_dir / layout.KNOWN_ADDRESSES)
    if is_member:
        paths.add(data_dir / layout.REPLICA_MARKER)
    return paths


@dataclass(frozen=True)
class Selection:
    """The files that the operator wants to set aside."""

    aliases: list[str]
    """Either one database or all databases."""
    only: Literal["database", "log"] | None

    @property
    def options(self) -> str:
        """The command-line options that select these files."""
        words = ["--all"] if self.aliases == replicated_aliases() else ["--database", *self.aliases]
        if self.only:
            words += ["--only", self.only]
        return shlex.join(words)

    @property
    def is_everything(self) -> bool:
        """Whether the machine will be empty afterward."""
        return self.aliases == replicated_aliases() and not self.only

    def databases(self) -> list[Path]:
        """Return the selected database files, with symbolic links resolved."""
        if self.only == "log":
            return []
        return [database_path(alias).resolve() for alias in self.aliases]

    def data_dir_paths(self) -> list[Path]:
        """Return the selected files and directories in `DATA_DIR`, which need not exist."""
        settings = get_settings()
        if self.is_everything:
            return sorted(site_paths(is_member=True) | {settings.data_dir / layout.CLONE_MARKER})
        if self.only == "database":
            return []
        group_dirs = [settings.group_dir(group_of(alias)) for alias in self.aliases]
        if self.only == "log":
            return [directory / layout.LOG_DIR for directory in group_dirs]
        return group_dirs


class Plan:
    """The moves that remain to be made. The caller must hold the lock on the data directory."""

    def __init__(self, selection: Selection) -> None:
        self._selection = selection
        self._data_dir = get_settings().data_dir
        unfinished = SetAsideMarker.read(self._data_dir)
        if unfinished and unfinished.options != selection.options and not selection.is_everything:
            raise OperationAborted(f"Nothing was changed. {unfinished.advice}")
        self._timestamp = unfinished.timestamp if unfinished else self._unused_timestamp()
        self._directory = self._data_dir / layout.SET_ASIDE_DIR.format(self._timestamp)

    def _unused_timestamp(self) -> str:
        now = f"{datetime.now(UTC):%Y%m%d-%H%M%S}"
        timestamp = now
        numbers = itertools.count(2)
        while (self._data_dir / layout.SET_ASIDE_DIR.format(timestamp)).exists():
            timestamp = f"{now}-{next(numbers)}"
        return timestamp

    def moves(self) -> dict[Path, Path]:
        """Return the destination of each database and each path in `DATA_DIR` that has data."""
        moves = {
            database: self._database_destination(database)
            for database in self._selection.databases()
            if has_data(database)
        }
        for path in self._selection.data_dir_paths():
            if _list_files(path):
                moves[path] = self._destination(path)
        return moves

    def carry_out(self) -> None:
        """Move the files durably."""
        SetAsideMarker(self._timestamp, self._selection.options).write(self._data_dir)
        for database in filter(has_data, self._selection.databases()):
            move_database(database, self._database_destination(database))
        for path in self._selection.data_dir_paths():
            files = _list_files(path)
            if files and self._selection.only == "log":
                # The identity stays, but must never vote again, even if a new log is created.
                mark_entries_lost(path.parent)
            # Move the identity last, because `site_paths()` finds a former database by that file.
            files.sort(key=lambda file: file == path / layout.IDENTITY)
            # The directories stay, because they may be mount points or links to another disk.
            for file in files:
                self._move_file(file)
        durable.remove(self._data_dir / layout.SET_ASIDE_MARKER)

    def _move_file(self, file: Path) -> None:
        destination = self._destination(file)
        durable.make_directory(self._directory)
        durable.make_directory(destination.parent, parents=True)
        durable.move(file, destination)

    def _destination(self, path: Path) -> Path:
        return self._directory / path.relative_to(self._data_dir)

    def _database_destination(self, database: Path) -> Path:
        """Return a path in the database's own directory, so that the move needs no free space."""
        name = f"{database}.set-aside-{self._timestamp}"
        destination = Path(name)
        numbers = itertools.count(2)
        while _is_taken(destination, database):
            destination = Path(f"{name}-{next(numbers)}")
        return destination


def _is_taken(destination: Path, database: Path) -> bool:
    """Return whether a move would overwrite a file, or pair a database with a foreign journal.

    After an interruption, an application process may have created a new database.
    """
    if destination.exists() and not is_lost(database):
        return True
    for suffix in JOURNAL_SUFFIXES:
        kept = Path(f"{destination}{suffix}")
        current = Path(f"{database}{suffix}")
        if kept.exists() and not (current.exists() and current.samefile(kept)):
            return True
    return False


def _list_files(path: Path) -> list[Path]:
    """Return the regular files at or below a path, except for databases that are stored there."""
    if path.name == "lost+found":  # A mount point has this directory, which only root can read.
        return []
    if path.is_dir():
        return [file for child in sorted(path.iterdir()) for file in _list_files(child)]
    return [path] if path.is_file() and not _belongs_to_database(path) else []


def _belongs_to_database(path: Path) -> bool:
    path = path.resolve()
    databases = (database_path(alias).resolve() for alias in replicated_aliases())
    return any(
        path.parent == database.parent and path.name.lstrip(".").startswith(database.name)
        for database in databases
    )
