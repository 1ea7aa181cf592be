"""Shard support for Django management commands that operate on a single database."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import is_shard
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import all_shards, sharded_apps

if TYPE_CHECKING:
    from django.core.management.base import CommandParser


class OneDatabaseCommand(BaseCommand):
    """Mixin for Django commands that have a `--database` option.

    If the database is a shard, it becomes the current shard while the command runs. If no database
    is specified, the command can warn that the shards were skipped. List this mixin before Django's
    command in the base classes.
    """

    shards_hint = ""
    """Instructions for running the command on the shards. If empty, no warning is printed."""
    has_database_option = True
    """Whether `--database` was given. If so, no warning about skipped shards is printed."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Default `--database` to None so that an explicit `--database default` can be detected."""
        super().add_arguments(parser)
        # Don't override a custom default that another app's subclass has set.
        if parser.get_default("database") == DEFAULT_DB_ALIAS:
            parser.set_defaults(database=None)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command on the selected database, and warn if the shards were skipped."""
        self.has_database_option = options.get("database") is not None
        alias = options.get("database") or DEFAULT_DB_ALIAS
        options["database"] = alias
        with using_shard(alias) if is_shard(alias) else nullcontext():
            output = super().execute(*args, **options)
        if self.shards_hint and all_shards() and not self.has_database_option:
            labels = ", ".join(sharded_apps())
            self.warn(
                f"This command skipped the shards, which hold the data for {labels}. "
                f"{self.shards_hint}"
            )
        return output

    def warn(self, text: str) -> None:
        """Print a warning regardless of verbosity. Use stderr because stdout may be redirected."""
        self.stderr.write(text, self.style.WARNING)
