"""Override Django's `migrate` command to hold the migration lock on replicated databases.

A deployment may run `migrate` on every machine at the same time. One process applies the
migrations, while the others wait and then find nothing left to do. If `--database` is omitted, the
shards are migrated after the default database.

If another app subclasses Django's command, `integration/patches/commands.py` inserts that app's
class between `Command` and `Innermost` in the method resolution order.
"""

from __future__ import annotations

import os
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any

from django.core.management import CommandError
from django.core.management.commands import migrate
from django.db import DEFAULT_DB_ALIAS, connections

from raftdjango.backends.node_client.consistency_scopes import unchecked
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.conf import (
    DEPLOYING_VARIABLE,
    extra_aliases,
    followed_alias,
    is_shard,
    replicated_aliases,
)
from raftdjango.exceptions import ClusterUnavailable, ReplicationError
from raftdjango.management.database_migration import DatabaseMigration, only_reports
from raftdjango.management.missing_tables import explain_missing_cache_table
from raftdjango.shards.current import using_shard
from raftdjango.shards.databases import KEYS_ALIAS, all_shards

if TYPE_CHECKING:
    from collections.abc import Callable

    from django.core.management.base import CommandParser

SKIPPED_MESSAGE = (
    "Skipped database {alias} because most raftnodes do not serve it yet. Run migrate again after "
    "they have been restarted."
)
RESERVED_MESSAGE = "The database {alias!r} holds no models, so there is nothing to migrate."
READ_ONLY_MESSAGE = (
    "The database {alias!r} is a read-only alias of {followed!r}, so there is nothing to migrate."
)
OWN_APPS = ("raftdjango", "raftdjango_celery")
"""The apps of the channel layer and the broker, which may share a reserved database."""
STATUS_TIMEOUT_S = 10.0
INCOMPATIBLE_WITH_GUARDED = ("app_label", "fake", "plan", "check_unapplied", "prune")


class Command(migrate.Command):
    """Django's `migrate` command, run while holding the migration lock."""

    database_migration: DatabaseMigration | None = None
    """The `DatabaseMigration` that is currently in progress."""

    def add_arguments(self, parser: CommandParser) -> None:
        """Add `--guarded`. If there are shards, set the default of `--database` to None."""
        super().add_arguments(parser)
        parser.add_argument(
            "--guarded",
            action="store_true",
            help="Fail without migrating if a migration may break the running code, or if the "
            "cluster is empty although the archive or the backups contain a site.",
        )
        if all_shards() and parser.get_default("database") == DEFAULT_DB_ALIAS:
            parser.set_defaults(database=None)

    def get_check_kwargs(self, options: dict[str, Any]) -> dict[Any, Any]:
        """Run the database checks for every database that will be migrated."""
        aliases = _aliases_to_migrate(options) or [DEFAULT_DB_ALIAS]
        return {**super().get_check_kwargs(options), "databases": aliases}

    def execute(self, *args: Any, **options: Any) -> Any:
        """Run the command, and raise an actionable error if a cache table is missing."""
        if os.environ.get(DEPLOYING_VARIABLE):
            # Build scripts that were written for other hosting services often end with `migrate`.
            raise CommandError(
                "A build command cannot run 'migrate', because the previous code is still serving. "
                "Remove 'migrate' from your build script. The deploy applies the migrations itself."
            )
        with explain_missing_cache_table():
            try:
                return super().execute(*args, **options)
            except ClusterUnavailable:
                if not only_reports(options):
                    raise
            # A start script that runs `migrate --check` must also start the site in an outage.
            with unchecked():
                return super().execute(*args, **options)

    def handle(self, *args: Any, **options: Any) -> Any:
        """Migrate each selected database in turn."""
        if not options.get("guarded") or not replicated_aliases():
            return self._migrate_selected_databases(args, options)
        if any(map(options.get, INCOMPATIBLE_WITH_GUARDED)):
            raise CommandError(
                "--guarded checks and applies all pending migrations, so it cannot be combined "
                "with an app label, --fake, --plan, --check or --prune."
            )
        # The guards import the archive's code, which an ordinary `migrate` does not need.
        from raftdjango.management.migration_guards import guarded

        with guarded(self.stderr.write):
            return self._migrate_selected_databases(args, {**options, "guarded": False})

    def _migrate_selected_databases(self, args: tuple[Any, ...], options: dict[str, Any]) -> Any:
        aliases = _aliases_to_migrate(options)
        if not aliases:
            # Another app's `handle()` selects the databases, and `Innermost` acquires their locks.
            return super().handle(*args, **options)
        output = None
        for alias in aliases:
            if len(aliases) > 1 and options["verbosity"] >= 1:
                self.stdout.write(self.style.MIGRATE_HEADING(f"Database {alias}:"))
            if len(aliases) > 1 and _is_being_added(alias):
                self.stderr.write(SKIPPED_MESSAGE.format(alias=alias))
                continue
            output = _migrate(self, super().handle, args, {**options, "database": alias})
        return output

    def migration_progress_callback(
        self,
        action: str,
        migration: Any = None,
        fake: bool = False,  # noqa: FBT001, FBT002
    ) -> None:
        """Report progress, and use the callback to detect when each migration starts and ends."""
        current = self.database_migration
        with (
            current.wrap_progress_callback(action, migration, fake=fake)
            if current
            else nullcontext()
        ):
            super().migration_progress_callback(action, migration, fake)


class Innermost(migrate.Command):
    """Acquires the correct lock if another app's `handle()` changes the `database` option."""

    database_migration: DatabaseMigration | None

    def handle(self, *args: Any, **options: Any) -> Any:
        """Call Django's `handle()` while holding the migration lock of the target database."""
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
    """Migrate `options["database"]`. For a shard, run data migrations inside `using_shard()`."""
    alias = options["database"]
    if alias in extra_aliases() and options.get("app_label") not in OWN_APPS:
        # Succeed, because scripts often migrate every alias in `DATABASES`.
        if options["verbosity"] >= 1:
            command.stdout.write(RESERVED_MESSAGE.format(alias=alias))
        return None
    if (followed := followed_alias(alias)) != alias and not only_reports(options):
        if options["verbosity"] >= 1:
            command.stdout.write(READ_ONLY_MESSAGE.format(alias=alias, followed=followed))
        return None
    previous = command.database_migration
    command.database_migration = DatabaseMigration(command, handle, args, options)
    try:
        with using_shard(alias if is_shard(alias) else None):
            return command.database_migration.run()
    finally:
        command.database_migration = previous


def _aliases_to_migrate(options: dict[str, Any]) -> list[str]:
    """Return the aliases to migrate, or an empty list if another app's command selects them."""
    if (alias := options.get("database")) is not None:
        return [alias]
    if "database" in options and all_shards():
        return [DEFAULT_DB_ALIAS, KEYS_ALIAS, *all_shards()]
    return []


def _is_being_added(alias: str) -> bool:
    """Return whether a new database is still waiting for the raftnodes to be restarted.

    `migrate` must not wait for such a database, because the deployment may in turn be waiting for
    `migrate` to finish before it restarts the raftnodes.
    """
    try:
        client = replication_of(connections[alias]).client
        return bool(client.status(timeout_s=STATUS_TIMEOUT_S).get("being_added"))
    except (ReplicationError, OSError):
        # Acquiring the migration lock will either wait for the raftnode or report the error.
        return False
