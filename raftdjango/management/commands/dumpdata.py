"""Override Django's `dumpdata` command to exclude raftdjango's own tables."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from django.core.management.commands import dumpdata
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import replicated_aliases
from raftdjango.management.uploaded_files import file_databases, reject_files_only_database
from raftdjango.routers import ReplicatedRouter
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.databases import sharded_apps
from raftdjango.utils.advice import command
from raftdjango.utils.files import durable

FILES_HINT = f"To export the files, run: {command('backup', 'BACKUP', '--uploads', 'DIRECTORY')}"
SHARDS_HINT = (
    "Use --database to dump shard_keys and each shard separately, or back up the whole site with: "
    f"{command('backup', 'DIRECTORY')}"
)


class Command(OneDatabaseCommand, dumpdata.Command):
    """Django's `dumpdata` command, adapted to replicated databases.

    * The command warns if the dump omits uploaded files or shards.
    * A full dump excludes the `raftdjango` app. Its tables hold cluster state rather than project
      data and cannot be loaded into another database, and the models of its admin pages have no
      tables.
    * The file that `--output` names is synced to disk.
    * If a backup file has its own alias in `DATABASES`, its dump includes the replicated models,
      which `ReplicatedRouter` would otherwise exclude.
    """

    def handle(self, *app_labels: str, **options: Any) -> Any:
        """Dump the data. If app labels are given, exclude only the models without tables."""
        excluded = ["raftdjango.Cluster", "raftdjango.History"] if app_labels else ["raftdjango"]
        options["exclude"] = [*(options.get("exclude") or ()), *excluded]
        database = options["database"]
        reject_files_only_database(database, FILES_HINT)
        if file_databases() and not (app_labels or self.has_database_option):
            self.warn(f"The dump does not include uploaded files. {FILES_HINT}")
        requested_apps = {label.partition(".")[0] for label in app_labels} or set(sharded_apps())
        if requested_apps.intersection(sharded_apps()).difference(options["exclude"]):
            self.shards_hint = SHARDS_HINT
        is_live = database in {DEFAULT_DB_ALIAS, *replicated_aliases()}
        ReplicatedRouter.dumped_alias = "" if is_live else database
        try:
            result = super().handle(*app_labels, **options)
        finally:
            ReplicatedRouter.dumped_alias = ""
        _sync_output(options.get("output"))
        return result


def _sync_output(output: str | None) -> None:
    if not output:
        return
    path = Path(output)
    # Django drops the extension of a compression format that it cannot write, such as ".zip".
    if path.suffix == ".zip" or not path.exists():
        path = path.with_suffix("")
    if path.is_file():  # The output may also be a pipe or a device.
        durable.sync_with_parents(path)
