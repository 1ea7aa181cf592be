"""Extend Django's `sqlmigrate` command to warn when the shards are skipped."""

from __future__ import annotations

from django.core.management.commands import sqlmigrate

from raftdjango.shards.commands import OneDatabaseCommand


class Command(OneDatabaseCommand, sqlmigrate.Command):
    shards_hint = "To print the SQL for a shard, add an option such as --database shard_0."
