"""Has Django's commands for one database say which of the site's data they leave out."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from django.core.management.base import BaseCommand
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import is_shard
from raftdjango.shards.current import inside
from raftdjango.shards.databases import all_shards, sharded_apps

if TYPE_CHECKING:
    from django.core.management.base import CommandParser


class OneDatabaseCommand(BaseCommand):
    """Comes before one of Django's commands with `--database`. For a shard, it runs inside that."""

    for_shards = ""
    """How to cover the shards, for a command that leaves them out unless it names one."""
    is_named = True
    """Whether `--database` was given. Who names a database expects no other."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add Django's arguments, and tell a missing `--database` from `default`."""
        super().add_arguments(parser)
        # An app's subclass may have chosen another default.
        if parser.get_default("database") == DEFAULT_DB_ALIAS:
            parser.set_defaults(database=None)

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command."""
        self.is_named = options.get("database") is not None
        alias = options["database"] = options.get("database") or DEFAULT_DB_ALIAS
        with inside(alias) if is_shard(alias) else nullcontext():
            output = super().execute(*args, **options)
        if self.for_shards and all_shards() and not self.is_named:
            labels = ", ".join(sharded_apps())
            self.note(f"This leaves out the shards, which hold {labels}. {self.for_shards}")
        return output

    def note(self, text: str) -> None:
        """Write to stderr at any verbosity, since the output may go to a file or a pipe."""
        self.stderr.write(text, self.style.WARNING)
