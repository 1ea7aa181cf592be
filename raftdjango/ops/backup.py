"""A backup: the database as of one log index, as an ordinary SQLite file."""

from __future__ import annotations

import os
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.applier import copy_database, open_database, remove_database
from raftdjango.client.local_database import local_state
from raftdjango.node.data_dir import sync_folder
from raftdjango.node.free_space import shortage
from raftdjango.ops import status as cluster_status
from raftdjango.ops.members import CommandRefused
from raftdjango.ops.plain_sqlite import damage, make_ordinary
from raftdjango.system_tables.schema import read_state

if TYPE_CHECKING:
    from collections.abc import Callable

SPARE_BYTES = 16 * 1024 * 1024


def back_up(database: Path, target: Path, progress: Callable[[int, int], None]) -> int:
    """Write this machine's database to `target`, checked and durable; the log index that it shows.

    An earlier file there is replaced once the new one is whole.
    """
    if not database.exists():
        raise CommandRefused(
            gettext(
                "There is no database yet: %(path)s. Start the raftnode of this machine first: manage.py raftnode."
            )
            % {"path": database}
        )
    if target.is_dir():
        raise CommandRefused(
            gettext("%(path)s is a folder. Name a file in it.") % {"path": target.absolute()}
        )
    if local_state(target) is not None:
        raise CommandRefused(
            gettext(
                "%(path)s is the database of a node, and a backup would take its place. Choose another name."
            )
            % {"path": target}
        )
    if not target.parent.is_dir():
        raise CommandRefused(
            gettext("The folder %(path)s does not exist. Make it first.") % {"path": target.parent}
        )
    if why := shortage([target.parent], database.stat().st_size + SPARE_BYTES, 1):
        raise CommandRefused(
            gettext("There is no room for a backup: %(why)s. Choose another folder.") % {"why": why}
        )
    part = target.with_name(f"{target.name}.part")
    remove_database(part)
    try:
        with closing(open_database(database, for_applier=False)) as source:
            # What others write meanwhile is not seen.
            source.execute("BEGIN")
            state = read_state(source)
            if state is None or not state.applied_index:
                raise CommandRefused(
                    gettext(
                        "%(path)s has no data of a cluster yet. See whether this machine's raftnode is ready: manage.py "
                        "raftctl status."
                    )
                    % {"path": database}
                )
            copy_database(source, part, progress=progress)
        finish(part)
        part.replace(target)
        sync_folder(target.parent)
    except (sqlite3.Error, OSError) as error:
        raise CommandRefused(
            gettext("The backup could not be written: %(error)s. %(path)s is as it was.")
            % {"error": error, "path": target}
        ) from error
    finally:
        remove_database(part)
    return state.applied_index


def check_source(alias: str, *, timeout_s: float) -> None:
    """Refuse this machine's database if it is known to be wrong."""
    with suppress(cluster_status.Unreachable):  # The database can be read without a raftnode.
        if why := cluster_status.ask(alias, timeout_s=timeout_s).get("differs"):
            raise CommandRefused(
                gettext(
                    "Make the backup on another machine, since this one's database may be wrong: %(why)s."
                )
                % {"why": why}
            )


def finish(path: Path) -> None:
    """Make a copy ordinary and durable, and look whether it can be read."""
    # Not as the applier does: nothing may be left in a file beside it.
    with closing(open_database(path, for_applier=False)) as copy:
        copy.execute("PRAGMA query_only = OFF")
        copy.execute("PRAGMA journal_mode = DELETE")
        copy.execute("PRAGMA foreign_keys = OFF")
        make_ordinary(copy)
        if wrong := damage(copy):
            raise CommandRefused(
                gettext(
                    "This machine's database is damaged: %(wrong)s. Make the backup on another machine, and run "
                    "here: manage.py raftctl resync. Then this machine copies another member's database."
                )
                % {"wrong": wrong}
            )
    descriptor = os.open(path, os.O_RDWR)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
