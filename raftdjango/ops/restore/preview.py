"""Describes what a restore would change, such as the rows that each table gains and loses."""

from __future__ import annotations

import sqlite3
from contextlib import contextmanager
from typing import TYPE_CHECKING, NamedTuple

from django.utils.translation import gettext

from raftdjango.conf import database_arguments
from raftdjango.formats.sql.integrity import describe_corruption
from raftdjango.formats.system_tables.site_tables import HOSTING_TABLES
from raftdjango.ops.backups.comparison import (
    TableChange,
    table_changes,
)
from raftdjango.ops.errors import OperationAborted
from raftdjango.utils.advice import HERE, command

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from raftdjango.ops.restore.tasks import RestoredTasks


class DatabasePreview(NamedTuple):
    """The effect of a restore on one database."""

    alias: str
    source_name: str
    """The name of the backup, or the log index in the archive."""
    tables: list[TableChange]
    """The tables that the restore changes. Unchanged tables are omitted."""
    tasks: RestoredTasks

    @property
    def overwrites_rows(self) -> bool:
        """Whether any of the affected tables currently contains rows."""
        return any(table.before for table in self.tables)


def preview(database: Path, new_path: Path) -> list[TableChange]:
    """Compare `new_path` with the local database. Raise `OperationAborted` if reading fails."""
    with translate_read_errors(database):
        changes = table_changes(database, new_path)
    # `releases.py` rewrites these tables later, and reports the effect itself.
    return [table for table in changes if table.name not in HOSTING_TABLES]


@contextmanager
def translate_read_errors(database: Path) -> Iterator[None]:
    """Convert errors from reading the local database into `OperationAborted`, with advice."""
    try:
        yield
    except (sqlite3.Error, UnicodeDecodeError) as error:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because this machine's database cannot be read: %(error)s. "
                "Run the command on another machine, or check and repair this machine's database "
                "with: %(verify)s"
            )
            % {
                "error": describe_corruption(error),
                "verify": command("verify", *database_arguments(database), node=HERE),
            }
        ) from error
