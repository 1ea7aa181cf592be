"""Builds a restore plan using temporary copies of the earlier and current databases."""

from __future__ import annotations

import sqlite3
from contextlib import closing, contextmanager
from functools import partial
from typing import TYPE_CHECKING

from django.utils.translation import gettext

from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.formats.sql.schema import database_path
from raftdjango.node.applier import copy_database, open_for_editing, open_snapshot
from raftdjango.ops.adoption.adopt import copy_file
from raftdjango.ops.backups.database_mark import check_source_database
from raftdjango.ops.backups.full_disk import reporting_full_disk
from raftdjango.ops.backups.shard_files import check_source_shard
from raftdjango.ops.errors import OperationAborted
from raftdjango.ops.missing_rows.files import (
    Upload,
    file_notes,
    find_reused_names,
    keep_only_uploads,
)
from raftdjango.ops.missing_rows.migrating import migrate_file
from raftdjango.ops.missing_rows.migration_effects import check_effects
from raftdjango.ops.missing_rows.plan import RowPlan
from raftdjango.utils.files.temporary import checking_space

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from django.db.backends.base.base import BaseDatabaseWrapper

    from raftdjango.utils.files.progress import ProgressCallback


@contextmanager
def plan_missing_rows(
    live: BaseDatabaseWrapper,
    source: Path,
    tables: Sequence[str],
    directory: Path,
    *,
    confirm_migrations: Callable[[list[str]], None],
    trust_migrations: bool,
    progress: ProgressCallback,
    restore_point_ms: int | None = None,
    includes_uploads: bool = False,
    only_uploads: set[Upload] | None = None,
) -> Iterator[RowPlan]:
    """Yield a plan that restores the missing rows of `tables`, using the backup `source`.

    The scratch databases are created in `directory`. `restore_point_ms` is the time of the data in
    the backup, and defaults to the modification time of `source`. `includes_uploads` means that
    another plan will restore the rows' files. That plan is limited to them by `only_uploads`.
    """
    old_path = directory / "old.sqlite3"
    current_path = directory / "now.sqlite3"
    copy_file(source, old_path, progress)
    check_source_database(live.alias, old_path)
    check_source_shard(live.alias, old_path)
    # Catch up with the cluster, so that rows just deleted on another machine count as missing.
    replication_of(live).refresh()
    try:
        notes = keep_only_uploads(old_path, only_uploads) if only_uploads else []
        effects = migrate_file(live.alias, old_path, confirm_migrations)
        with (
            closing(open_snapshot(database_path(live.connection))) as snapshot,
            reporting_full_disk(directory),
        ):
            copy_database(snapshot, current_path, progress=checking_space(directory, progress))
        with open_for_editing(current_path) as scratch:
            scratch.execute("PRAGMA synchronous = OFF")
            scratch.execute("ATTACH ? AS old", (str(old_path),))
            time_ms = restore_point_ms or int(source.stat().st_mtime * 1000)
            find_conflicts = partial(find_reused_names, since_ms=time_ms)
            plan = RowPlan(scratch, tables, find_conflicts=find_conflicts)
            check_effects(effects, plan, is_trusted=trust_migrations)
            plan.notes += file_notes(plan, live.alias, time_ms, includes_uploads=includes_uploads)
            plan.notes += notes
            yield plan
    except (sqlite3.Error, OSError) as error:
        raise OperationAborted(
            gettext("Could not process the temporary databases in %(directory)s: %(error)s.")
            % {"directory": directory, "error": error}
        ) from error
