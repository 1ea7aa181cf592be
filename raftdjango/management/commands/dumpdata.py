"""Django's `dumpdata`, without raftdjango's own tables."""

from __future__ import annotations

from typing import Any

from django.core.management.commands import dumpdata
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import replicated_aliases
from raftdjango.management.uploaded_files import file_databases, refuse_if_only_files
from raftdjango.routers import ReplicatedRouter
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.databases import sharded_apps

FOR_FILES = "To copy them, run: manage.py raftfiles export FOLDER"
FOR_SHARDS = (
    "Dump shard_keys and each shard with --database, or save the whole site: "
    "manage.py raftctl backup FOLDER --all"
)


class Command(OneDatabaseCommand, dumpdata.Command):
    """Django's command, which says what it leaves out, and has two more differences.

    A full dump leaves out the app `raftdjango`: its tables hold the state of the cluster, not the
    project's data, and cannot be loaded anywhere. Its model `Cluster` has no table at all.

    A backup file that has an alias of its own in `DATABASES` is dumped with its replicated models,
    which `ReplicatedRouter` would otherwise leave out.
    """

    def handle(self, *app_labels: str, **options: Any) -> Any:
        """Dump the data. If apps are named, only the model `Cluster` is left out."""
        excluded = "raftdjango.Cluster" if app_labels else "raftdjango"
        options["exclude"] = [*(options.get("exclude") or ()), excluded]
        database = options["database"]
        refuse_if_only_files(database, FOR_FILES)
        if file_databases() and not (app_labels or self.has_database_option):
            self.warn(f"This leaves out the uploaded files. {FOR_FILES}")
        wanted = {label.partition(".")[0] for label in app_labels} or set(sharded_apps())
        if wanted.intersection(sharded_apps()).difference(options["exclude"]):
            self.shards_hint = FOR_SHARDS
        is_live = database in {DEFAULT_DB_ALIAS, *replicated_aliases()}
        ReplicatedRouter.dumped_alias = "" if is_live else database
        try:
            return super().handle(*app_labels, **options)
        finally:
            ReplicatedRouter.dumped_alias = ""
