"""Django's `dumpdata`, without raftdjango's own tables."""

from __future__ import annotations

from typing import Any

from django.core.management.commands import dumpdata
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import replicated_aliases
from raftdjango.routers import ReplicatedRouter


class Command(dumpdata.Command):
    """Django's command, with two differences.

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
        is_live = database in {DEFAULT_DB_ALIAS, *replicated_aliases()}
        ReplicatedRouter.dumped_alias = "" if is_live else database
        try:
            return super().handle(*app_labels, **options)
        finally:
            ReplicatedRouter.dumped_alias = ""
