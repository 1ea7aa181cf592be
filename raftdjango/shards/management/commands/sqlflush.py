"""Django's `sqlflush`, which says that it leaves out the shards."""

from __future__ import annotations

from django.core.management.commands import sqlflush

from raftdjango.shards.commands import OneDatabaseCommand


class Command(OneDatabaseCommand, sqlflush.Command):
    for_shards = "For one of them, add: --database shard_0"
