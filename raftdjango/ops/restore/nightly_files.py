"""Chooses among the backups that the nightly maintenance has written to a directory."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.client.local_database import connect_read_only
from raftdjango.ops.errors import OperationAborted
from raftdjango.system_tables.schema import project_tables_and_views

if TYPE_CHECKING:
    from pathlib import Path


def nightly_files(directory: Path, group: str) -> list[Path]:
    """Return a group's backups, oldest first. For "shop", this excludes the group "shop-2"."""
    return sorted(directory.glob(f"{group}-{'[0-9]' * 8}T[0-9]*.sqlite3"))


def newest_file(directory: Path, group: str) -> Path | None:
    """Return a group's newest backup, or None if it has none.

    Raise `OperationAborted` if that backup comes from a cluster that started empty after an earlier
    backup was made, because restoring it would silently drop the earlier data.
    """
    if not (files := nightly_files(directory, group)):
        return None
    newest = files[-1]
    for earlier in reversed(files[:-1]):
        with suppress(sqlite3.Error, UnicodeDecodeError):  # The chosen file is checked later.
            if _began_after(newest, earlier):
                raise OperationAborted(
                    gettext(
                        "Nothing was changed. %(newest)s is of a site that began without the data "
                        "of %(earlier)s. To bring those back, move the files of all later runs out "
                        "of the folder, of every database. To take the later site, move out those "
                        "of that run and the earlier ones."
                    )
                    % {"newest": newest, "earlier": earlier.name}
                )
    return newest


def _began_after(later: Path, earlier: Path) -> bool:
    """Return whether the database in `later` was created after `earlier` was last migrated.

    A backup has no cluster id, but a restore preserves the times at which migrations were applied.
    """
    new = _migration_times(later)
    old = _migration_times(earlier)
    if new is None:
        return old is not None
    return bool(new and old and min(new) > max(old))


def _migration_times(file: Path) -> list[str] | None:
    """Return when each migration was applied, or None if the file has no tables at all."""
    with closing(connect_read_only(file)) as backup:
        if "django_migrations" not in (tables := project_tables_and_views(backup)):
            return [] if tables else None
        rows = backup.execute("SELECT applied FROM django_migrations")
        return [str(applied) for (applied,) in rows]
