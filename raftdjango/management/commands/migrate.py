"""Django's `migrate`, which holds the migration lock on a replicated database.

A deployment may start it on every machine at once. One command works, and the others wait and then
find nothing left to do. Without `--database`, the shards are migrated after `default`.

If an app subclasses Django's command, `patches/commands.py` places the app's class between
`Command` and `Innermost`.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from django.core.management.commands import migrate
from django.db import DEFAULT_DB_ALIAS

from raftdjango.conf import is_shard
from raftdjango.management.database_migration import DatabaseMigration
from raftdjango.management.missing_tables import explaining_missing_cache_table
from raftdjango.ops.health.status import Unreachable, get_status
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import KEYS_ALIAS, all_shards

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import CommandParser

SKIPPED = (
    "{alias} is not migrated, since most raftnodes do not have it yet. Run migrate again when they "
    "have been restarted."
)
STATUS_S = 10.0


class Command(migrate.Command):
    """Django's `migrate` command, under the migration lock."""

    database_migration: DatabaseMigration | None = None
    """The run for the database that is being migrated now."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add Django's arguments. With shards, tell a missing `--database` from `default`."""
        super().add_arguments(parser)
        if all_shards() and parser.get_default("database") == DEFAULT_DB_ALIAS:
            parser.set_defaults(database=None)

    def get_check_kwargs(self, options: dict[str, Any]) -> dict[Any, Any]:
        """Have the checks of databases run for all that are migrated."""
        aliases = _aliases(options) or [DEFAULT_DB_ALIAS]
        return {**super().get_check_kwargs(options), "databases": aliases}

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the system checks and the migrations, either of which may use the cache."""
        with explaining_missing_cache_table():
            return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> Any:
        """Migrate one database after the other."""
        aliases = _aliases(options)
        if not aliases:  # An app's `handle()` chooses them, and `Innermost` takes their locks.
            return super().handle(*args, **options)
        output = None
        for alias in aliases:
            if len(aliases) > 1 and options["verbosity"] >= 1:
                self.stdout.write(self.style.MIGRATE_HEADING(f"Database {alias}:"))
            if len(aliases) > 1 and _is_being_added(alias):
                self.stderr.write(SKIPPED.format(alias=alias))
                continue
            output = _migrate(self, super().handle, args, {**options, "database": alias})
        return output

    def migration_progress_callback(
        self,
        action: str,
        migration: Any = None,
        fake: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        """Report progress as Django does. This is also where each migration begins and ends."""
        current = self.database_migration
        with current.reporting(action, migration, fake=fake) if current else nullcontext():
            super().migration_progress_callback(action, migration, fake)


class Innermost(migrate.Command):
    """Takes the lock of another database if an app's `handle()` has changed `database`."""

    database_migration: DatabaseMigration | None

    def handle(self, *args: Any, **options: Any) -> Any:
        """Run Django's `handle()` under the lock of the database that it will migrate."""
        current = self.database_migration
        if current is not None and current.alias == options["database"]:
            return super().handle(*args, **options)
        return _migrate(self, super().handle, args, options)


def _migrate(
    command: Command | Innermost,
    handle: Callable[..., Any],
    args: tuple[Any, ...],
    options: dict[str, Any],
) -> Any:
    """Migrate the database in `options`. Data migrations run inside their shard."""
    alias = options["database"]
    outer = command.database_migration
    command.database_migration = DatabaseMigration(command, handle, args, options)
    try:
        with using_shard(alias if is_shard(alias) else None):
            return command.database_migration.run()
    finally:
        command.database_migration = outer


def _aliases(options: dict[str, Any]) -> list[str]:
    """Return the databases to migrate, or none if an app's command has no default for them."""
    if (chosen := options.get("database")) is not None:
        return [chosen]
    if "database" in options and all_shards():
        return [DEFAULT_DB_ALIAS, KEYS_ALIAS, *all_shards()]
    return []


def _is_being_added(alias: str) -> bool:
    """Return whether a database waits for restarts, which may wait for this command."""
    try:
        return bool(get_status(alias, timeout_s=STATUS_S).get("being_added"))
    except Unreachable:
        return False  # Taking the migration lock waits for the raftnode, or says what is wrong.
