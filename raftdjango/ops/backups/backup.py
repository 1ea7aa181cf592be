"""Writes the database, as of one log index, to an ordinary SQLite file."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.db import Error, connections
from django.utils.translation import gettext

from raftdjango.backends.node_client.local_database import local_state
from raftdjango.conf import (
    backed_up_aliases,
    database_path,
    get_settings,
    group_of,
    replicated_aliases,
)
from raftdjango.consistency import linearizable
from raftdjango.formats.data_dir.corruption_report import report_corruption
from raftdjango.formats.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.formats.system_tables.schema import read_state
from raftdjango.node.applier import copy_database, open_for_editing, open_snapshot, remove_database
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.order import in_backup_order
from raftdjango.ops.backups.plain_sqlite import CorruptCopy, check_and_make_ordinary, make_ordinary
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE
from raftdjango.utils.advice import HERE, command
from raftdjango.utils.files import unsynced
from raftdjango.utils.files.durable import replacing
from raftdjango.utils.files.modes import copy_permissions
from raftdjango.utils.files.progress import no_progress, split_copy_and_check_progress
from raftdjango.utils.files.temporary import check_space, checking_space

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.formats.wire.status import Status
    from raftdjango.utils.files.progress import ProgressCallback

FREE_SPACE_MARGIN_BYTES = 16 * 1024 * 1024
"""The free space that a backup needs in addition to the size of the database."""


def back_up(database: Path, target: Path, progress: ProgressCallback) -> int:
    """Write a backup like `write_backup()`, and report any corruption to the raftnode."""
    try:
        return write_backup(database, target, progress)
    except CorruptCopy as error:
        raise _report_corrupt_database(database, str(error)) from error


def write_backup(
    database: Path,
    target: Path,
    progress: ProgressCallback,
    *,
    skip_integrity_check: bool = False,
) -> int:
    """Back up the local database to `target`, and return the last log index in the backup.

    The backup is checked for corruption and synced to disk before it replaces any existing file at
    `target`. Pass `skip_integrity_check=True` if the database itself has just been checked.
    """
    if not database.exists():
        raise OperationAborted(
            gettext(
                "The database %(path)s does not exist yet. Start this machine's raftnode first: "
                "%(command)s"
            )
            % {"path": database, "command": command("start", node=HERE)}
        )
    copy_progress = progress
    check_progress: ProgressCallback | None = None
    if not skip_integrity_check:
        copy_progress, check_progress = split_copy_and_check_progress(progress)
    with (
        writing_backup(target, database.stat().st_size, check_progress) as partial_path,
        closing(open_snapshot(database)) as source,
    ):
        state = read_state(source)
        if state is None or not state.applied_index:
            raise OperationAborted(
                gettext(
                    "%(path)s does not contain any cluster data yet. To see whether this "
                    "machine's raftnode is ready, run: %(command)s"
                )
                % {"path": database, "command": command("status")}
            )
        copy_database(source, partial_path, progress=checking_space(target.parent, copy_progress))
    return state.applied_index


@contextmanager
def writing_backup(
    target: Path,
    size: int,
    check_progress: ProgressCallback | None = no_progress,
) -> Iterator[Path]:
    """Yield a temporary path for a copy of a node's database, and then make the copy a backup.

    On exit, the copy is checked, converted to an ordinary SQLite file and renamed to `target`.
    `size` is the expected size in bytes. Pass `check_progress=None` to skip the integrity check.

    Raise `CorruptCopy` if the copy is corrupt, or `OperationAborted` if it cannot be written.
    """
    check_target(target)
    unsynced.remove_abandoned(target.parent)
    # Include the node id, because other machines may be writing the same backup to a shared
    # directory at the same time.
    partial_path = target.with_name(
        f"{target.name}.{get_settings().node_id}{unsynced.PARTIAL_SUFFIX}"
    )
    remove_database(partial_path)
    try:
        with (
            replacing(target, partial_path),
            reporting_full_disk(target.parent, is_destination=True),
        ):
            check_space(target.parent, size + FREE_SPACE_MARGIN_BYTES)
            unsynced.open_file(partial_path, "xb").close()
            yield partial_path
            if check_progress is not None:
                check_and_make_ordinary(partial_path, check_progress)
            else:
                with open_for_editing(partial_path) as copy:
                    make_ordinary(copy)
            copy_permissions(target, partial_path)
    except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
        if may_be_corruption(error):
            raise CorruptCopy(describe_corruption(error)) from error
        raise OperationAborted(
            gettext("The backup could not be written: %(error)s. %(path)s was not changed.")
            % {"error": error, "path": target}
        ) from error
    finally:
        remove_database(partial_path)


def check_not_diverged(alias: str, *, timeout_s: float) -> Status | None:
    """Raise `OperationAborted` if the raftnode reports that its database is corrupt or diverged.

    Return the raftnode's status, or None if it is not running, which a backup does not require.
    """
    try:
        status = get_status(alias, timeout_s=timeout_s)
    except Unreachable:
        return None
    if reason := status.get("differs") or status.get("damage"):
        raise OperationAborted(
            gettext(
                "This machine's database may be corrupt or may have diverged, so make the "
                "backup on another machine. The raftnode reports: %(reason)s"
            )
            % {"reason": reason}
        )
    return status


def check_target(target: Path) -> None:
    """Raise `OperationAborted` if writing a backup to `target` is impossible or unsafe."""
    if target.is_dir():
        raise OperationAborted(
            gettext("%(path)s is a directory. Specify a file name for the backup.")
            % {"path": target.absolute()}
        )
    if local_state(target) is not None:
        raise OperationAborted(
            gettext(
                "%(path)s is the database of a node, and the backup would overwrite it. Choose "
                "another name."
            )
            % {"path": target}
        )
    for suffix in ("-wal", "-journal"):
        # SQLite would apply the pages in a leftover log or journal to the new backup.
        log = target.with_name(target.name + suffix)
        if log.exists() and log.stat().st_size:
            raise OperationAborted(
                gettext(
                    "%(log)s belongs to a database that is in use or was not closed cleanly. This "
                    "file would corrupt a backup written to %(path)s. Choose another name."
                )
                % {"log": log, "path": target}
            )
    if not target.parent.is_dir():
        raise OperationAborted(
            gettext("The directory %(path)s does not exist. Create it first.")
            % {"path": target.parent}
        )


def backup_order() -> Iterator[str]:
    """Yield the alias of each database that needs a backup, when it is ready for the backup.

    The uploads and the shard keys come after the rows that refer to them (see `order.py`).
    """
    aliases = in_backup_order(backed_up_aliases())
    yield from (alias for alias in aliases if alias != KEYS_ALIAS)
    if KEYS_ALIAS in aliases:
        # This machine may have received a row in a shard before the row's shard key, so catch up
        # with a consistent read. Ignore errors, because a backup is still useful when no majority
        # is available.
        with suppress(Error), linearizable(KEYS_ALIAS), connections[KEYS_ALIAS].cursor() as cursor:
            cursor.execute(f"SELECT 1 FROM {KEYS_TABLE} LIMIT 1")
        yield KEYS_ALIAS


def _report_corrupt_database(database: Path, corruption: str) -> OperationAborted:
    """Ask the raftnode to check the database, and return the error to show to the operator."""
    for alias in replicated_aliases():
        if database_path(alias) == database:
            report_corruption(get_settings().group_dir(group_of(alias)))
    return OperationAborted(
        gettext(
            "This machine's database is corrupt: %(error)s. The raftnode has been notified and "
            "will resync from another member if one is available. Make the backup on another "
            "machine, or wait until '%(command)s' shows that this machine is ready again."
        )
        % {"error": corruption, "command": command("status")}
    )
