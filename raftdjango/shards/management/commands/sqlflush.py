"""Extend Django's `sqlflush` command to warn when the shards are skipped."""

from __future__ import annotations

from django.core.management.commands import sqlflush

from raftdjango.shards.commands import OneDatabaseCommand


class Command(OneDatabaseCommand, sqlflush.Command):
    shards_hint = "To print the SQL for a shard, add an option such as --database shard_0."
