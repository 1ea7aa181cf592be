"""`raftctl adopt` without a file: makes the ordinary database in `NAME` that of a cluster of one.

No raftnode takes part. Until the last step the database is the ordinary one, which every write and
every raftnode refuses, so a command that was killed can simply be run again.

1. A copy in `DATA_DIR` becomes a cluster's database, by the entries that a restore would apply.
2. With all other programs locked out, the original is copied to `NAME.before`.
3. The group gets a new folder, whose log begins where the new database ends.
4. One transaction of SQLite replaces the content of the file. `applier/restoring.py` says why the
   file itself stays.
"""

from __future__ import annotations

import hashlib
import itertools
import os
import shutil
import sqlite3
from contextlib import ExitStack, closing, contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.db import connections
from django.utils.translation import gettext

from raftcore.storage.errors import StorageError
from raftdjango.applier import Applier, EnvironmentFault, LogEntry, open_database
from raftdjango.applier.restoring import match_page_size
from raftdjango.client import proposal_ids
from raftdjango.client.local_database import adoption_instructions
from raftdjango.conf import database_path, get_settings, group_of
from raftdjango.data_dir import layout
from raftdjango.data_dir.errors import StartupError
from raftdjango.data_dir.lock import DataDirLock
from raftdjango.entries import (
    FORMAT_VERSION,
    Command,
    FormCluster,
    RaiseFormatVersion,
    Restore,
    encode_command,
)
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.modes import create_private, private_opener
from raftdjango.fileio.unix import IS_UNIX, UNIX_REQUIRED
from raftdjango.node.database.quarantine import is_lost
from raftdjango.node.sole_member import check_logs
from raftdjango.ops.adoption.adopt import prepare_file
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.repair.recover import start_new_cluster

if TYPE_CHECKING:
    from collections.abc import Iterator
    from io import BufferedReader
    from pathlib import Path

    from raftdjango.entries import Body
    from raftdjango.fileio.progress import Progress

BUSY_TIMEOUT_S = 2.0


class Adopted(NamedTuple):
    """A database that was adopted, and where the earlier files are now."""

    database: Path
    original: Path
    old_log: Path | None


def needs_adopting(alias: str) -> bool:
    """Return whether the alias' file is an ordinary database with tables."""
    database = database_path(alias)
    if is_lost(database):
        return False
    with _refusing(database), closing(_connect(database)) as connection:
        # Only a connection that may write can roll back what a killed command has left.
        _data_version(connection)
        return bool(adoption_instructions(database))


def is_unadopted_own_file(alias: str, path: Path) -> bool:
    """Return whether `path` is the alias' own file, and that needs adopting."""
    return path.resolve() == database_path(alias).resolve() and needs_adopting(alias)


def adopt_in_place(alias: str, progress: Progress) -> Adopted:
    """Adopt the alias' own file, or raise `OperationAborted` and leave its content as it is."""
    settings, group, database = get_settings(), group_of(alias), database_path(alias)
    if not IS_UNIX:
        raise OperationAborted(f"This system is not supported. {UNIX_REQUIRED}")
    if len(settings.nodes) > 1:
        raise OperationAborted(adoption_instructions(database))  # All machines need the data.
    with _refusing(database), ExitStack() as stack:
        lock = DataDirLock(settings.data_dir)
        lock.acquire()
        stack.callback(lock.release)
        lock.add_databases(settings.node_id, [database])
        if not needs_adopting(alias):
            raise OperationAborted(gettext("Another command has just adopted the database."))
        check_logs(settings, [group])
        work = settings.data_dir / layout.ADOPT_WORK_FILE.format(group)
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir(mode=0o700)
        stack.callback(shutil.rmtree, work, ignore_errors=True)
        # Closing any descriptor of a file releases SQLite's locks on it, so this one closes last.
        file = stack.enter_context(database.open("rb"))
        live = stack.enter_context(closing(_connect(database)))
        version = _data_version(live)
        prepare_file(database, work / "prepared", alias, progress, is_open=True)
        connections[alias].close()
        make_cluster_database(work / "new", work / "prepared", live, group)
        _lock_others_out(live, database, version)
        original = _keep_original(file, database)
        old_log = start_new_cluster(settings, group, work / "new")
        _replace_content(live, work / "new")
    return Adopted(database, original, old_log)


@contextmanager
def _refusing(database: Path) -> Iterator[None]:
    try:
        yield
    except (StartupError, sqlite3.Error, EnvironmentFault, StorageError, OSError) as error:
        raise OperationAborted(
            gettext("%(path)s was not adopted, and keeps its data: %(error)s.")
            % {"path": database, "error": f"{error}".rstrip(".")}
        ) from error


def _connect(database: Path) -> sqlite3.Connection:
    return sqlite3.connect(database, isolation_level=None, timeout=BUSY_TIMEOUT_S)


def _data_version(live: sqlite3.Connection) -> int:
    """Return a number that changes whenever another connection commits."""
    return int(live.execute("PRAGMA data_version").fetchone()[0])


def make_cluster_database(path: Path, prepared: Path, live: sqlite3.Connection, group: str) -> None:
    """Make the database that a new cluster has after it has restored the prepared file."""
    create_private(path)
    with closing(_connect(path)) as empty:
        match_page_size(live, empty)
    # `start_new_cluster` will put in the cluster's id and its member.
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


def _lock_others_out(live: sqlite3.Connection, database: Path, version: int) -> None:
    """Lock the file until `live` is closed. Refuse if it is in use, or was written to meanwhile."""
    in_use = OperationAborted(
        gettext(
            "Nothing was changed, since another program uses %(path)s. Stop it, and run the "
            "command again."
        )
        % {"path": database}
    )
    live.execute("PRAGMA locking_mode = EXCLUSIVE")
    try:
        live.execute("BEGIN EXCLUSIVE")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:
            raise
        raise in_use from error
    live.execute("COMMIT")
    if _data_version(live) != version:
        raise in_use
    # The copy of the file must have the latest writes, too.
    if live.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchone()[0]:
        raise in_use


def _keep_original(file: BufferedReader, database: Path) -> Path:
    """Copy the database's bytes to the first free name, unless an earlier attempt has done so."""
    for number in itertools.count(1):
        end = ".before" if number == 1 else f".before-{number}"
        kept = database.with_name(database.name + end)
        if any(os.path.lexists(f"{kept}{other}") for other in ("-wal", "-journal")):
            continue
        if not os.path.lexists(kept):
            break
        if kept.is_file() and not kept.samefile(database):
            with kept.open("rb") as earlier:
                if _digest(earlier) == _digest(file):
                    return kept
    part = database.with_name(f"{database.name}.before.part")
    part.unlink(missing_ok=True)
    with replacing(kept, part), open(part, "xb", opener=private_opener) as copy:
        file.seek(0)
        shutil.copyfileobj(file, copy)
    return kept


def _digest(file: BufferedReader) -> bytes:
    file.seek(0)
    return hashlib.file_digest(file, "sha256").digest()


def _replace_content(live: sqlite3.Connection, path: Path) -> None:
    with closing(_connect(path)) as new:
        # Otherwise the copy would switch the file's mode behind the back of its connection.
        new.execute("PRAGMA journal_mode = DELETE")
        live.execute("PRAGMA synchronous = FULL")
        new.backup(live)
    live.execute("PRAGMA journal_mode = WAL")
