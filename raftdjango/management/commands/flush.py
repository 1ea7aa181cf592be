"""Override Django's `flush` command to add `--all` for sites with multiple databases.

The command bypasses replication when a `TransactionTestCase` flushes its database. Django recreates
the content types and permissions after each such test. Replicating those writes would dominate the
test time without exercising any of the project's code.
"""

from __future__ import annotations

from argparse import ArgumentError
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.management import CommandError
from django.core.management.commands import flush
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.sqlite3.replication import component_overrides
from raftdjango.conf import extra_aliases, is_shard, replicated_aliases
from raftdjango.consistency import linearizable
from raftdjango.formats.system_tables.transient import TRANSIENT_TABLES, existing_transient_tables
from raftdjango.management.uploaded_files import delete_uploaded_files, file_databases
from raftdjango.shards.commands import OneDatabaseCommand
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import KEYS_ALIAS, all_shards, is_sharded
from raftdjango.utils.advice import command

if TYPE_CHECKING:
    from django.core.management.base import CommandParser

FLUSH_ALL_HINT = f"To flush the whole site, run: {command('manage', 'flush', '--all')}"
SHARD_WARNINGS = {
    DEFAULT_DB_ALIAS: (
        "The shards still contain data. Auto-increment primary keys will not be reset, so that new "
        "users or tenants do not inherit existing rows."
    ),
    KEYS_ALIAS: "The shards still contain data, but no shard key will refer to that data.",
}
CONFIRMATION_PROMPT = """\
This will IRREVERSIBLY DESTROY all rows and uploaded files in these databases: {}.
Are you sure you want to do this?

    Type 'yes' to continue, or 'no' to cancel: """


class Command(OneDatabaseCommand, flush.Command):
    """Django's `flush` command, with support for shards and uploaded files."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add `--all` to Django's arguments."""
        super().add_arguments(parser)
        # Another app's `flush` command may already define `--all`. A system check reports this.
        with suppress(ArgumentError):
            parser.add_argument(
                "--all",
                action="store_true",
                dest="all_databases",
                help="Flushes the default database and all replicated databases, including "
                "uploaded files.",
            )

    def handle(self, **options: Any) -> None:
        """Flush the selected database, or all databases if `--all` was given."""
        if options.get("all_databases"):
            self._flush_all(options)
        elif options.get("reset_sequences", True):
            self._flush_one(options)
        else:
            # Only `TransactionTestCase` passes `reset_sequences=False`. If a test calls `flush`
            # explicitly, the flush is replicated as usual.
            self._flush_after_test(options)

    def _flush_models(self, options: dict[str, Any]) -> None:
        if options["database"] in extra_aliases():
            # The receivers of `post_migrate` expect the project's tables.
            options = {**options, "inhibit_post_migrate": True}
        super().handle(**options)

    def _flush_one(self, options: dict[str, Any]) -> None:
        alias = options["database"]
        if alias in SHARD_WARNINGS and _shards_have_rows():
            options["reset_sequences"] = False
            self.warn(f"{SHARD_WARNINGS[alias]} {FLUSH_ALL_HINT}")
        if alias in file_databases() or (file_databases() and not self.has_database_option):
            self.warn(f"This flush does not delete uploaded files. {FLUSH_ALL_HINT}")
        self._flush_models(options)

    def _flush_after_test(self, options: dict[str, Any]) -> None:
        alias = options["database"]
        creation: Any = connections[alias].creation
        is_replicated = hasattr(creation, "unreplicated")
        with creation.unreplicated() if is_replicated else nullcontext():
            self._flush_models(options)
            if alias in component_overrides:  # This is true only for test databases.
                delete_uploaded_files(alias, self.style)
                _empty_transient_tables(alias, self.style)
        if is_replicated:
            creation.forget_changes()

    def _flush_all(self, options: dict[str, Any]) -> None:
        if self.has_database_option:
            raise CommandError("The --all and --database options cannot be used together.")
        # Flush the shards first, so that an interruption cannot leave rows whose user or shard key
        # has already been deleted.
        aliases = list(dict.fromkeys([*all_shards(), DEFAULT_DB_ALIAS, *replicated_aliases()]))
        if (
            options["interactive"]
            and input(CONFIRMATION_PROMPT.format(", ".join(aliases))) != "yes"
        ):
            self.stdout.write("Flush cancelled.")
            return
        for alias in aliases:
            with linearizable(), using_shard(alias if is_shard(alias) else None):
                self._flush_models({**options, "database": alias, "interactive": False})
                delete_uploaded_files(alias, self.style)
                _empty_transient_tables(alias, self.style)


def _empty_transient_tables(alias: str, style: Any) -> None:
    """Delete all cache entries and channel messages in a database, if it is replicated."""
    if alias not in replicated_aliases():
        return
    connection = connections[alias]
    # `table_names()` waits for the active consistency level, whereas the raw connection does not.
    if set(TRANSIENT_TABLES).isdisjoint(connection.introspection.table_names()):
        return
    if tables := existing_transient_tables(connection.connection):
        connection.ops.execute_sql_flush(connection.ops.sql_flush(style, tables))


def _shards_have_rows() -> bool:
    for alias in all_shards():
        with linearizable(alias):
            tables = connections[alias].introspection.table_names()
            for model in filter(is_sharded, apps.get_models()):
                if model._meta.db_table in tables and model._base_manager.using(alias).exists():
                    return True
    return False
