"""Sets up the two scratch databases on which a plan is made."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.applier import copy_database, open_for_editing, open_snapshot
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.ops.adoption.adopt import copy_file
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.files import file_notes
from raftdjango.ops.missing_rows.migrating import migrate_file
from raftdjango.ops.missing_rows.migration_effects import check_effects
from raftdjango.ops.missing_rows.plan import Plan
from raftdjango.ops.restore.database_mark import check_is_of
from raftdjango.ops.restore.shard_files import check_is_of_shard
from raftdjango.sql.schema import database_path

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.fileio.progress import Progress


@contextmanager
def planned(
    live: BaseDatabaseWrapper,
    source: Path,
    tables: Sequence[str],
    directory: Path,
    *,
    confirm_migrations: Callable[[list[str]], None],
    trust_migrations: bool,
    progress: Progress,
    moment_ms: int | None = None,
) -> Iterator[Plan]:
    """Yield the plan for the rows that the backup `source` has. Files are made in `folder`.

    `moment_ms` is the time of those rows, by default that at which `source` was written.
    """
    old, now = directory / "old.sqlite3", directory / "now.sqlite3"
    copy_file(source, old, progress)
    check_is_of(live.alias, old)
    check_is_of_shard(live.alias, old)
    replication_of(live).refresh()  # A row that another machine has just deleted is gone too.
    try:
        effects = migrate_file(live.alias, old, confirm_migrations)
        with closing(open_snapshot(database_path(live.connection))) as cluster:
            copy_database(cluster, now, progress=progress)
        with open_for_editing(now) as scratch:
            scratch.execute("PRAGMA synchronous = OFF")
            scratch.execute("ATTACH ? AS old", (str(old),))
            plan = Plan(scratch, tables)
            check_effects(effects, plan, is_trusted=trust_migrations)
            plan.notes += file_notes(
                plan, live.alias, moment_ms or int(source.stat().st_mtime * 1000)
            )
            yield plan
    except (sqlite3.Error, OSError) as error:
        raise OperationAborted(
            gettext("The work on the copies in %(folder)s has failed: %(error)s.")
            % {"folder": directory, "error": error}
        ) from error
