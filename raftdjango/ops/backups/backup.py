"""`raftctl backup`: writes the database, as of one log index, to an ordinary SQLite file."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.db import Error, connections
from django.utils.translation import gettext

from raftdjango.applier import copy_database, open_for_editing, open_snapshot, remove_database
from raftdjango.client.local_database import local_state
from raftdjango.conf import database_path, get_settings, group_of, replicated_aliases
from raftdjango.consistency import linearizable
from raftdjango.data_dir.corruption_report import report_corruption
from raftdjango.fileio.durable import replacing
from raftdjango.fileio.modes import PRIVATE_MODE, copy_permissions
from raftdjango.fileio.progress import copying_and_checking, no_progress
from raftdjango.fileio.space import describe_shortage
from raftdjango.ops.backups.plain_sqlite import CorruptCopy, check_and_make_ordinary, make_ordinary
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.shards.databases import KEYS_ALIAS, KEYS_TABLE
from raftdjango.sql.integrity import describe_corruption, may_be_corruption
from raftdjango.system_tables.schema import read_state

if TYPE_CHECKING:
    from collections.abc import Iterator

    from raftdjango.fileio.progress import Progress

SPARE_BYTES = 16 * 1024 * 1024
"""The free space that a backup needs in addition to the size of the database."""


def back_up(database: Path, target: Path, progress: Progress) -> int:
    """Do what `write_backup()` does, and have the raftnode heal a database that is damaged."""
    try:
        return write_backup(database, target, progress)
    except CorruptCopy as damage:
        raise _refuse_damaged(database, str(damage)) from damage


def write_backup(
    database: Path, target: Path, progress: Progress, *, is_checked: bool = False
) -> int:
    """Copy this machine's database to `target`, and return the log index that the copy shows.

    The copy is checked and synced to disk before it replaces an earlier file at `target`.
    `is_checked` says that the caller has had the database checked instead.
    """
    if not database.exists():
        raise OperationAborted(
            gettext(
                "There is no database yet: %(path)s. Start the raftnode of this machine first: "
                "manage.py raftnode."
            )
            % {"path": database}
        )
    copying, checking = (progress, None) if is_checked else copying_and_checking(progress)
    with (
        writing_backup(target, database.stat().st_size, checking) as part,
        closing(open_snapshot(database)) as source,
    ):
        state = read_state(source)
        if state is None or not state.applied_index:
            raise OperationAborted(
                gettext(
                    "%(path)s has no data of a cluster yet. See whether this machine's "
                    "raftnode is ready: manage.py raftctl status."
                )
                % {"path": database}
            )
        copy_database(source, part, progress=copying)
    return state.applied_index


@contextmanager
def writing_backup(
    target: Path, size: int, checking: Progress | None = no_progress
) -> Iterator[Path]:
    """Yield the path for a copy of a node's database, of about `size` bytes, and make it `target`.

    Raise `CorruptCopy` if the copy fails SQLite's check, and `OperationAborted` for all else.
    With `checking=None` there is no check.
    """
    _check_target(target)
    if reason := describe_shortage([target.parent], size + SPARE_BYTES, 1):
        raise OperationAborted(
            gettext("There is not enough free space for a backup: %(why)s. Choose another folder.")
            % {"why": reason}
        )
    # Other machines may write the same backup to a shared folder just now.
    part = target.with_name(f"{target.name}.{get_settings().node_id}.part")
    remove_database(part)
    try:
        with replacing(target, part):
            part.touch(PRIVATE_MODE, exist_ok=False)
            yield part
            if checking is not None:
                check_and_make_ordinary(part, checking)
            else:
                with open_for_editing(part) as copy:
                    make_ordinary(copy)
            copy_permissions(target, part)
    except (sqlite3.Error, OSError, UnicodeDecodeError) as error:
        if may_be_corruption(error):
            raise CorruptCopy(describe_corruption(error)) from error
        raise OperationAborted(
            gettext("The backup could not be written: %(error)s. %(path)s is as it was.")
            % {"error": error, "path": target}
        ) from error
    finally:
        remove_database(part)


def check_not_diverged(alias: str, *, timeout_s: float) -> None:
    """Refuse a backup if the raftnode knows that its database is damaged or differs."""
    with suppress(Unreachable):  # A backup needs no running raftnode.
        status = get_status(alias, timeout_s=timeout_s)
        if reason := status.get("differs") or status.get("damage"):
            raise OperationAborted(
                gettext(
                    "Make the backup on another machine, since this one's database may be wrong: "
                    "%(why)s."
                )
                % {"why": reason}
            )


def _check_target(target: Path) -> None:
    """Refuse a path at which a backup cannot be written, or would do harm."""
    if target.is_dir():
        raise OperationAborted(
            gettext("%(path)s is a folder. Name a file in it.") % {"path": target.absolute()}
        )
    if local_state(target) is not None:
        raise OperationAborted(
            gettext(
                "%(path)s is the database of a node, and a backup would take its place. Choose "
                "another name."
            )
            % {"path": target}
        )
    for end in ("-wal", "-journal"):
        # SQLite would apply the earlier database's pages to the backup.
        if (log := target.with_name(target.name + end)).exists() and log.stat().st_size:
            raise OperationAborted(
                gettext(
                    "%(log)s belongs to a database that is in use or was not closed, and would "
                    "damage a backup at %(path)s. Choose another name."
                )
                % {"log": log, "path": target}
            )
    if not target.parent.is_dir():
        raise OperationAborted(
            gettext("The folder %(path)s does not exist. Make it first.") % {"path": target.parent}
        )


def backup_order() -> Iterator[str]:
    """Yield the replicated databases, each when its backup may begin.

    The shards' keys come last, so that their backup has every key that has rows in a shard's.
    """
    aliases = replicated_aliases()
    yield from (alias for alias in aliases if alias != KEYS_ALIAS)
    if KEYS_ALIAS in aliases:
        # This machine may show a row before its key. Without a majority, a backup is still wanted.
        with suppress(Error), linearizable(KEYS_ALIAS), connections[KEYS_ALIAS].cursor() as cursor:
            cursor.execute(f"SELECT 1 FROM {KEYS_TABLE} LIMIT 1")
        yield KEYS_ALIAS


def _refuse_damaged(database: Path, damage: str) -> OperationAborted:
    """Have the raftnode check the database, and return the error for the operator."""
    for alias in replicated_aliases():
        if database_path(alias) == database:
            report_corruption(get_settings().group_dir(group_of(alias)))
    return OperationAborted(
        gettext(
            "This machine's database is damaged: %(wrong)s. Its raftnode has been told, and takes "
            "another member's copy if there is one. Make the backup on another machine, or when "
            "this one is ready again: manage.py raftctl status."
        )
        % {"wrong": damage}
    )
