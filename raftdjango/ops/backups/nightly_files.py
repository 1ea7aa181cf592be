"""Names the daily backups, and selects a backup from the directory that contains them.

Each name ends with a *series*, which identifies the writer: `cluster-ID` for a cluster's
`raftctl autobackup`, and `task-ID` for its Celery task. Up to release 0.5, the task wrote names
without a series.
"""

from __future__ import annotations

import re
import sqlite3
from contextlib import closing, suppress
from typing import TYPE_CHECKING, Literal

from django.utils.translation import gettext

from raftdjango.client.local_database import connect_read_only
from raftdjango.ops.errors import OperationAborted
from raftdjango.system_tables.schema import project_tables_and_views
from raftdjango.system_tables.transient import existing_transient_tables

if TYPE_CHECKING:
    from datetime import datetime
    from pathlib import Path

TIME_FORMAT = "%Y%m%dT%H%M%S%f"
CLUSTER_ID_DIGITS = 8
Writer = Literal["cluster", "task"]
_RUN_NAME = re.compile(
    rf"[0-9]{{8}}T[0-9]{{12}}(?:-((?:cluster|task)-[0-9a-f]{{{CLUSTER_ID_DIGITS}}}))?"
)


def format_series(writer: Writer, cluster_id: bytes) -> str:
    """Return the name of the series of backups that a cluster's command or task writes."""
    return f"{writer}-{cluster_id.hex()[:CLUSTER_ID_DIGITS]}"


def format_run_name(time: datetime, series: str) -> str:
    """Return the part of a daily backup's name that says when and by whom it was made."""
    return f"{time:{TIME_FORMAT}}-{series}"


def series_of_run(run_name: str) -> str | None:
    """Return the series in a name that `format_run_name()` has returned.

    Return "" if the name is only a time. Return None for any other name, such as
    `TIME-before-upgrade`, which an operator has chosen.
    """
    match = _RUN_NAME.fullmatch(run_name)
    return None if match is None else match[1] or ""


def files_by_series(directory: Path, group: str) -> dict[str, list[Path]]:
    """Return a group's backups in each series, oldest first. Omit files named by an operator."""
    files: dict[str, list[Path]] = {}
    for file in nightly_files(directory, group):
        series = series_of_run(file.stem.removeprefix(f"{group}-"))
        if series is not None:
            files.setdefault(series, []).append(file)
    return files


def nightly_files(directory: Path, group: str) -> list[Path]:
    """Return the paths of a group's nightly backups, oldest first."""
    # Match the timestamp too, so that the pattern for the group "shop" excludes the backups of
    # "shop-2".
    return sorted(directory.glob(f"{group}-{'[0-9]' * 8}T[0-9]*.sqlite3"))


def newest_file(directory: Path, group: str) -> Path | None:
    """Return a group's newest backup, or None if the group has no backups.

    Raise `OperationAborted` if that backup comes from a cluster that started empty after an earlier
    backup was made, because restoring the newest backup would silently discard the earlier data.
    Also raise it if several clusters have written to the directory.
    """
    _check_single_cluster(directory, group)
    if not (files := nightly_files(directory, group)):
        return None
    newest = files[-1]
    for earlier in reversed(files[:-1]):
        # Skip unreadable files here. The integrity of the selected backup is checked later.
        with suppress(sqlite3.Error, UnicodeDecodeError):
            if was_created_after(migration_times(newest), migration_times(earlier)):
                raise OperationAborted(
                    gettext(
                        "Nothing was changed. The newest backup, %(newest)s, comes from a site "
                        "that started without the data in %(earlier)s. To restore the earlier "
                        "data, move all later backups out of the directory. To restore the newer "
                        "site instead, move %(earlier)s and all earlier backups out of the "
                        "directory. In either case, do this for every database."
                    )
                    % {"newest": newest, "earlier": earlier.name}
                )
    return newest


def _check_single_cluster(directory: Path, group: str) -> None:
    # The newest backup may come from a staging site. Nothing in the files distinguishes a staging
    # site from a site that was restored onto new machines, so the operator has to choose.
    newest_files = _newest_file_of_each_cluster(directory, group)
    if len(newest_files) > 1:
        raise OperationAborted(
            gettext(
                "Nothing was changed, because %(directory)s may contain daily backups of more than "
                "one site. The newest backup of each cluster is: %(files)s. Choose a cluster, and "
                "move the backups of the other clusters out of the directory. Do this for every "
                "database, and then run the command again."
            )
            % {
                "directory": directory,
                "files": ", ".join(file.name for file in newest_files),
            }
        )


def _newest_file_of_each_cluster(directory: Path, group: str) -> list[Path]:
    newest_by_cluster: dict[str, Path] = {}
    all_series = files_by_series(directory, group)
    for series, files in sorted(all_series.items(), key=lambda item: item[1][-1]):
        writer, _, cluster = series.partition("-")
        if writer == "task":
            # After an upgrade, the task's series continues its earlier backups, which have no id.
            newest_by_cluster.pop("", None)
        newest_by_cluster[cluster] = files[-1]
    return list(newest_by_cluster.values())


def was_created_after(later_times: list[str] | None, earlier_times: list[str] | None) -> bool:
    """Return whether one backup's database was created after another's was last migrated.

    A backup does not contain a cluster id, so the times at which migrations were applied are
    compared instead. A restore preserves these times, whereas a new database gets later times.
    """
    if later_times is None:
        return earlier_times is not None
    if not later_times or not earlier_times:
        return False
    return min(later_times) > max(earlier_times)


def migration_times(file: Path) -> list[str] | None:
    """Return when each migration was applied, or None if the file has no tables for site data."""
    with closing(connect_read_only(file)) as backup:
        tables = set(project_tables_and_views(backup)).difference(existing_transient_tables(backup))
        if "django_migrations" not in tables:
            return [] if tables else None
        rows = backup.execute("SELECT applied FROM django_migrations")
        return [str(applied) for (applied,) in rows]
