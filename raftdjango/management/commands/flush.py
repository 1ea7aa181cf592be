"""Django's `flush`, with `--all` for a site of several databases.

It skips replication when a `TransactionTestCase` empties its database. Django creates content types
and permissions again after each such test. Replicating them would take most of the time, and would
test nothing of the project.
"""

from __future__ import annotations

from argparse import ArgumentError
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.management import CommandError
from django.core.management.commands import flush
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.replication import part_overrides
from raftdjango.conf import is_shard, replicated_aliases
from raftdjango.consistency import linearizable
from raftdjango.management.uploaded_files import delete_all, file_databases
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import KEYS_ALIAS, all_shards, is_sharded

if TYPE_CHECKING:
    from django.core.management.base import CommandParser

FOR_ALL = "To empty the whole site, run: manage.py flush --all"
WITH_ROWS_IN_SHARDS = {
    DEFAULT_DB_ALIAS: "so automatic keys do not begin anew: no new user or tenant gets old rows",
    KEYS_ALIAS: "but no key leads to them any more",
}
QUESTION = """This will IRREVERSIBLY DESTROY all rows and uploaded files in these databases: {}.
Are you sure you want to do this?

    Type 'yes' to continue, or 'no' to cancel: """


class Command(OneDatabaseCommand, flush.Command):
    """Django's `flush` command."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add Django's arguments, and `--all`."""
        super().add_arguments(parser)
        with suppress(ArgumentError):  # An app's `flush` has its own `--all`; `check` reports that.
            parser.add_argument(
                "--all",
                action="store_true",
                dest="all_databases",
                help="Flushes the default database and all replicated ones, with the uploaded "
                "files.",
            )

    def handle(self, **options: Any) -> None:
        """Empty all tables."""
        alias = options["database"]
        if options.get("all_databases"):
            self._flush_all(options)
        elif options.get("reset_sequences", True):
            if alias in WITH_ROWS_IN_SHARDS and _shards_have_rows():
                options["reset_sequences"] = False
                self.warn(f"The shards keep their rows, {WITH_ROWS_IN_SHARDS[alias]}. {FOR_ALL}")
            if alias in file_databases() or (file_databases() and not self.has_database_option):
                self.warn(f"This leaves out the uploaded files. {FOR_ALL}")
            super().handle(**options)
        else:
            # Only `TransactionTestCase` keeps the sequences. A flush that a test calls itself is
            # replicated.
            creation: Any = connections[alias].creation
            is_replicated = hasattr(creation, "unreplicated")
            with creation.unreplicated() if is_replicated else nullcontext():
                super().handle(**options)
                if alias in part_overrides:  # Only a test database has these.
                    delete_all(alias, self.style)
            if is_replicated:
                creation.forget_changes()

    def _flush_all(self, options: dict[str, Any]) -> None:
        if self.has_database_option:
            raise CommandError("Give either --all or --database.")
        # The shards go first, so that an interruption leaves no row without its user or its key.
        aliases = list(dict.fromkeys([*all_shards(), DEFAULT_DB_ALIAS, *replicated_aliases()]))
        if options["interactive"] and input(QUESTION.format(", ".join(aliases))) != "yes":
            self.stdout.write("Flush cancelled.")
            return
        for alias in aliases:
            with linearizable(), using_shard(alias if is_shard(alias) else None):
                super().handle(**{**options, "database": alias, "interactive": False})
                delete_all(alias, self.style)


def _shards_have_rows() -> bool:
    for alias in all_shards():
        with linearizable(alias):
            tables = connections[alias].introspection.table_names()
            for model in filter(is_sharded, apps.get_models()):
                if model._meta.db_table in tables and model._base_manager.using(alias).exists():
                    return True
    return False
