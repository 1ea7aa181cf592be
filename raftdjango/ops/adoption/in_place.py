"""Converts the ordinary database in `NAME` into the database of a single-node cluster.

This implements `raftctl adopt` without a file argument. No raftnode is involved.

1. A cluster database is built from a copy in `DATA_DIR`, by applying the same entries as a restore.
2. All other programs are locked out, and the original file is copied to `NAME.before`.
3. A new directory is created for the group. Its log starts after the last entry applied in step 1.
4. The contents of the file are replaced in a single SQLite transaction. See
   `node/applier/restoring.py` for why the file itself is not replaced.

Until the last step, the file remains an ordinary database, so the backend rejects writes and the
raftnode refuses to start. If the command is killed, it can simply be run again.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import shutil
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.conf import settings as django_settings
from django.db import connections
from django.utils.translation import gettext

from raftcore.storage.errors import StorageError
from raftdjango.backends.node_client import proposal_ids
from raftdjango.backends.node_client.local_database import adoption_instructions, connect_read_only
from raftdjango.conf import database_path, get_settings, group_of, raw_settings
from raftdjango.formats.data_dir import layout
from raftdjango.formats.data_dir.errors import StartupError
from raftdjango.formats.data_dir.lock import DataDirLock
from raftdjango.formats.entries import (
    FORMAT_VERSION,
    Command,
    FormCluster,
    RaiseFormatVersion,
    Restore,
    encode_command,
)
from raftdjango.node.applier import Applier, EnvironmentFault, LogEntry, open_database
from raftdjango.node.applier.restoring import match_page_size
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.sole_member import check_logs
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.backups.database_mark import is_marked
from raftdjango.ops.backups.older_layouts import read_record
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.inert import make_inert
from raftdjango.ops.repair.recover import start_new_cluster
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import replacing, sync_directory
from raftdjango.utils.files.modes import create_private
from raftdjango.utils.files.sqlite_wal import leave_wal_mode, limit_wal_size
from raftdjango.utils.files.unix import IS_UNIX, UNIX_REQUIRED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from io import BufferedReader
    from pathlib import Path

    from raftdjango.formats.entries import Body
    from raftdjango.utils.files.progress import ProgressCallback

BUSY_TIMEOUT_S = 2.0


class Adopted(NamedTuple):
    """The paths of the adopted database, the backup of the original file, and any previous log."""

    database: Path
    original: Path
    old_log: Path | None
    removed_work: list[str]
    """Messages about the tasks and schedules that a copy of another site omits."""


def needs_adopting(alias: str) -> bool:
    """Return whether the file for this alias is an ordinary SQLite database that has tables."""
    database = database_path(alias)
    if is_lost(database):
        return False
    with _abort_on_error(database):
        return bool(adoption_instructions(database))


def is_unadopted_own_file(alias: str, path: Path) -> bool:
    """Return whether `path` is the database file for this alias and has yet to be adopted."""
    return path.resolve() == database_path(alias).resolve() and needs_adopting(alias)


def adopt_in_place(
    alias: str, progress: ProgressCallback, settle_tasks: Callable[[Path], None] | None = None
) -> Adopted:
    """Adopt the database file for this alias.

    If the file is a backup, its tasks may have run since, so `settle_tasks` may edit its copy.
    On failure, raise `OperationAborted` and leave the data in the file unchanged.
    """
    settings = get_settings()
    group = group_of(alias)
    database = database_path(alias)
    if not IS_UNIX:
        raise OperationAborted(f"This operating system is not supported. {UNIX_REQUIRED}")
    if len(settings.nodes) > 1:
        # Adopting in place would not send the data to the other machines.
        raise OperationAborted(adoption_instructions(database))
    with _abort_on_error(database), ExitStack() as stack:
        lock = DataDirLock(settings.data_dir)
        lock.acquire()
        stack.callback(lock.release)
        lock.add_databases(settings.node_id, [database])
        if not needs_adopting(alias):
            raise OperationAborted(
                gettext("The database has already been adopted by another command.")
            )
        check_logs(settings, [group])
        # A single server may have no `NODES` either. There, adopting a backup is a recovery.
        is_development = django_settings.DEBUG and not raw_settings().get("NODES")
        if not is_backup(database):
            return adopt_while_locked(alias, progress, is_copy=False)
        return adopt_while_locked(
            alias, progress, is_copy=is_development, settle_tasks=settle_tasks
        )


def adopt_while_locked(
    alias: str,
    progress: ProgressCallback,
    *,
    is_copy: bool,
    settle_tasks: Callable[[Path], None] | None = None,
) -> Adopted:
    """Adopt the file of a cluster's only member. The caller must have locked the node's files.

    If the file is a copy of another site, its queued tasks and its schedules will not run.
    """
    settings = get_settings()
    group = group_of(alias)
    database = database_path(alias)
    with _abort_on_error(database), ExitStack() as stack:
        work_dir = settings.data_dir / layout.ADOPT_WORK_FILE.format(group)
        unsynced.make_empty_directory(work_dir)
        stack.callback(unsynced.remove_tree, work_dir)
        # Closing any descriptor for a file releases the locks that SQLite holds on that file. Open
        # the file before the connection, so that the file is closed last.
        file = stack.enter_context(database.open("rb"))
        live = stack.enter_context(closing(_connect(database)))
        version = _data_version(live)
        prepare_file(database, work_dir / "prepared", alias, progress, is_open=True)
        connections[alias].close()
        removed_work = make_inert(work_dir / "prepared") if is_copy else []
        if settle_tasks and not is_copy:
            settle_tasks(work_dir / "prepared")
        make_cluster_database(work_dir / "new", work_dir / "prepared", live, group)
        _lock_exclusively(live, database, version)
        original = _back_up_original(file, database)
        old_log = start_new_cluster(settings, group, work_dir / "new")
        _replace_content(live, work_dir / "new")
        # Switching to WAL mode deletes the rollback journal, and SQLite does not sync the deletion.
        live.close()
        sync_directory(database.resolve().parent)
    return Adopted(database, original, old_log, removed_work)


def is_backup(database: Path) -> bool:
    """Return whether raftdjango wrote this ordinary SQLite file as a backup."""
    if read_record(database):
        return True
    with closing(connect_read_only(database)) as connection:
        return is_marked(connection)


@contextmanager
def _abort_on_error(database: Path) -> Iterator[None]:
    try:
        yield
    except (StartupError, sqlite3.Error, EnvironmentFault, StorageError, OSError) as error:
        raise OperationAborted(
            gettext("Could not adopt %(path)s: %(error)s. The data in the file is unchanged.")
            % {"path": database, "error": str(error).rstrip(".")}
        ) from error


def _connect(database: Path) -> sqlite3.Connection:
    connection = sqlite3.connect(database, isolation_level=None, timeout=BUSY_TIMEOUT_S)
    limit_wal_size(connection)
    return connection


def _data_version(live: sqlite3.Connection) -> int:
    """Return a number that changes whenever another connection commits."""
    return int(live.execute("PRAGMA data_version").fetchone()[0])


def make_cluster_database(path: Path, prepared: Path, live: sqlite3.Connection, group: str) -> None:
    """Create the database that a new cluster would have after restoring the prepared file."""
    create_private(path)
    with closing(_connect(path)) as empty:
        match_page_size(live, empty)
    # The cluster id and the member list are placeholders, which `start_new_cluster()` replaces.
    bodies: list[Body] = [
        FormCluster(os.urandom(16), group, ()),
        RaiseFormatVersion(FORMAT_VERSION),
        Restore(bytes(32)),
    ]
    with closing(open_database(path)) as new:
        applier = Applier(new)
        applier.prepare()
        applier.find_file = lambda digest: prepared
        for index, body in enumerate(bodies, 1):
            command = encode_command(Command(proposal_ids.next(), 1, body))
            applier.apply_batch([LogEntry(index, 1, 1, command)])
        applier.finish_checkpoint()


def _lock_exclusively(live: sqlite3.Connection, database: Path, version: int) -> None:
    """Acquire an exclusive lock on the file. The lock is held until `live` is closed.

    Raise `OperationAborted` if the file is in use or has been modified since `version` was read.
    """
    in_use_error = OperationAborted(
        gettext(
            "Another program is using %(path)s. Nothing was changed. Stop that program and run "
            "the command again."
        )
        % {"path": database}
    )
    live.execute("PRAGMA locking_mode = EXCLUSIVE")
    try:
        live.execute("BEGIN EXCLUSIVE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
            raise
        raise in_use_error from error
    live.execute("COMMIT")
    if _data_version(live) != version:
        raise in_use_error
    # Checkpoint the WAL so that the backup of the original file includes the latest writes.
    if live.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
        raise in_use_error


def _back_up_original(file: BufferedReader, database: Path) -> Path:
    """Copy the database file to the first unused backup name, and return the path of the copy.

    If an earlier attempt left an identical copy, return its path instead.
    """
    for number in itertools.count(1):
        suffix = ".before" if number == 1 else f".before-{number}"
        backup = database.with_name(database.name + suffix)
        if any(os.path.lexists(f"{backup}{journal}") for journal in ("-wal", "-journal")):
            continue
        if not os.path.lexists(backup):
            break
        if backup.is_file() and not backup.samefile(database):
            with backup.open("rb") as existing:
                if _digest(existing) == _digest(file):
                    return backup
    temporary = database.with_name(f"{database.name}.before.part")
    unsynced.remove(temporary)
    with replacing(backup, temporary), unsynced.open_file(temporary, "xb") as copy:
        file.seek(0)
        shutil.copyfileobj(file, copy)
    return backup


def _digest(file: BufferedReader) -> bytes:
    file.seek(0)
    return hashlib.file_digest(file, "sha256").digest()


def _replace_content(live: sqlite3.Connection, path: Path) -> None:
    with closing(_connect(path)) as new:
        # Copying from a WAL database would change the destination file's journal mode without
        # updating the state of the `live` connection.
        leave_wal_mode(new, path)
        live.execute("PRAGMA synchronous = FULL")
        new.backup(live)
    live.execute("PRAGMA journal_mode = WAL")
