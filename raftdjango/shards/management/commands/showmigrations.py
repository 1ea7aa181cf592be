"""Django's `showmigrations`, which says that it leaves out the shards."""

from __future__ import annotations

from django.core.management.commands import showmigrations

from raftdjango.shards.commands import OneDatabaseCommand


class Command(OneDatabaseCommand, showmigrations.Command):
    for_shards = "To see what they lack, run: manage.py migrate --plan"
