"""Django's `sqlmigrate`, which says that it leaves out the shards."""

from __future__ import annotations

from django.core.management.commands import sqlmigrate

from raftdjango.shards.commands import OneDatabaseCommand


class Command(OneDatabaseCommand, sqlmigrate.Command):
    for_shards = "For one of them, add: --database shard_0"
