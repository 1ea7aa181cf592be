"""Extend Django's `showmigrations` command to warn when the shards are skipped."""

from __future__ import annotations

from django.core.management.commands import showmigrations

from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.utils.advice import command


class Command(OneDatabaseCommand, showmigrations.Command):
    shards_hint = (
        f"To list the shards' unapplied migrations, run: {command('manage', 'migrate', '--plan')}"
    )
