"""Run Django's `migrate` for one database while holding the migration lock.

Each migration is committed together with its row in `django_migrations`, and the command waits for
as long as the nodes need to apply that commit. The state of the run is not stored on the command,
because the command may inherit from another app's class and the attribute names could clash.
"""

from __future__ import annotations

import math
import sqlite3
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.core.management.base import CommandError
from django.db import connections, router, transaction
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.recorder import MigrationRecorder
from django.db.migrations.state import ProjectState

from raftdjango.backends.node_client.local_database import adoption_instructions
from raftdjango.backends.sqlite3.capture.project_triggers import triggers_to_recreate
from raftdjango.backends.sqlite3.replication import replication_of
from raftdjango.backends.sqlite3.space_check import wait_for_reports
from raftdjango.conf import database_directory_problem, get_settings, is_shard
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    MigrationLockLost,
    NotEnoughSpace,
    TransactionConflict,
)
from raftdjango.formats.sql.quoting import quote
from raftdjango.integration.migration_lease import migration_lock
from raftdjango.management.migration_progress import StatementTracker, show_progress
from raftdjango.management.migration_transaction import atomic_migration, schema_transaction
from raftdjango.management.missing_tables import (
    create_dropped_tables,
    dropped_models,
    has_unapplied_migrations,
)
from raftdjango.shards.databases import sharded_apps
from raftdjango.transaction import transaction_mode
from raftdjango.utils.files.sqlite_temp import set_sqlite_temp_directory

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from django.apps.registry import Apps
    from django.core.management.base import BaseCommand
    from django.db.backends.base.base import BaseDatabaseWrapper
    from django.db.migrations import Migration

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.integration.migration_lease import MigrationLease

ATTEMPTS_MAX = 3
"""Maximum number of attempts if a migration loses the write lock, e.g. after a leader change."""
ROLLED_BACK_HINT = (
    "The migrations reported as OK above are complete. Any unfinished migration was rolled back, "
    "unless it sets atomic = False. Run migrate again."
)
LOCK_LOST_HINT = (
    "The migrations reported as OK above are complete. The interrupted migration was rolled back, "
    "but if it sets atomic = False, the steps that finished before the lock was lost remain in "
    "effect. Run migrate again to complete the remaining migrations."
)
UNCERTAIN_HINT = (
    "The migrations reported as OK above are complete. The interrupted migration may still be "
    "committed. If so, it will also be recorded as applied, unless it sets atomic = False. When "
    "this machine's raftnode is ready, run migrate again to complete the remaining migrations."
)
RETRY_MESSAGE = (
    "\n  The migration conflicted with another transaction and wrote nothing, so it will be "
    "retried. The error was: {error}"
)


class DatabaseMigration:
    """One run of `migrate` for the database `options["database"]`.

    `handle` is the `handle()` method of the next command class in the method resolution order. It
    applies the migrations.
    """

    _commits_at_start: int | None
    """The connection's commit count when the current migration began, or None if none has begun."""
    _runs_python: bool
    """Whether the current migration calls the project's code, which may have side effects."""
    _migration_stack: ExitStack
    """The context managers of the current migration, such as its transaction and progress line."""
    _tracker: StatementTracker

    def __init__(
        self,
        command: BaseCommand,
        handle: Callable[..., Any],
        args: tuple[Any, ...],
        options: dict[str, Any],
    ) -> None:
        self.alias: str = options["database"]
        self._command = command
        self._handle = handle
        self._args = args
        self._options = options
        self._lock: MigrationLease | None = None

    def run(self) -> Any:
        """Migrate the database, holding the migration lock unless the run is read-only."""
        replication = getattr(connections[self.alias], "replication", None)
        if replication is None:
            return self._handle(*self._args, **self._options)
        _check_database_file(self.alias)
        if only_reports(self._options):
            return self._handle(*self._args, **self._options)
        try:
            return self._migrate_with_lock(replication)
        except (TransactionConflict, NotEnoughSpace) as error:
            raise CommandError(f"{error}\n{ROLLED_BACK_HINT}") from error
        except MigrationLockLost as error:
            raise CommandError(f"{error}\n{LOCK_LOST_HINT}") from error
        except CommitUncertain as error:
            raise CommandError(f"{error}\n{UNCERTAIN_HINT}") from error
        except ClusterUnavailable as error:
            message = f"{error}\n{ROLLED_BACK_HINT}" if self._lock else str(error)
            raise CommandError(message) from error

    def _migrate_with_lock(self, replication: Replication) -> Any:
        with ExitStack() as lock_stack:
            with ExitStack() as progress_stack:
                self._start_progress(
                    progress_stack, "Waiting for the migration lock...", lambda: ("", "")
                )
                lock = migration_lock(
                    replication, on_wait=self._report_lock_holder, must_release=True
                )
                self._lock = lock_stack.enter_context(lock)
            return self._migrate_with_retries(replication)

    def _migrate_with_retries(self, replication: Replication) -> Any:
        """Run the migrations. Retry after a conflict if the failed migration had no effect."""
        _use_raftnode_temp_directory()
        self._tracker = StatementTracker(replication)
        for attempt in range(1, ATTEMPTS_MAX + 1):
            self._commits_at_start = None
            self._runs_python = False
            try:
                with (
                    transaction_mode("IMMEDIATE", self.alias, timeout=math.inf),
                    replication.transaction.local.migrating(),
                    ExitStack() as self._migration_stack,
                ):
                    return self._migrate_once()
            except TransactionConflict as error:
                # If SQLite itself rolled back the transaction, for example because the disk is
                # full, a retry would fail too.
                is_final = attempt == ATTEMPTS_MAX or isinstance(error.__cause__, sqlite3.Error)
                has_committed = replication.proposer.commit_count != self._commits_at_start
                if is_final or has_committed or self._runs_python:
                    raise
                self._command.stderr.write(RETRY_MESSAGE.format(error=error))
            except KeyboardInterrupt:
                if self._commits_at_start is not None:
                    self._command.stderr.write(f"\nInterrupted. {UNCERTAIN_HINT}")
                raise
        raise AssertionError("unreachable")  # pragma: no cover

    def _migrate_once(self) -> Any:
        options = self._options
        if is_shard(self.alias) and not options.get("fake"):
            self._migrate_late_apps()
        output = self._handle(*self._args, **options)
        if not any(options.get(name) for name in ("app_label", "fake", "prune")):
            self._restore_dropped_tables()
            self._recreate_old_triggers()
        return output

    def _recreate_old_triggers(self) -> None:
        connection = connections[self.alias]
        connection.ensure_connection()
        replication = replication_of(connection)
        if triggers := triggers_to_recreate(replication.capture.connection):
            self._write_message("Recreating the triggers that an earlier release has stored.")
            with (
                replication.as_statements(),
                transaction.atomic(self.alias),
                connection.cursor() as cursor,
            ):
                for trigger in triggers:
                    cursor.execute(f"DROP TRIGGER {quote(trigger.name)}")
                    cursor.execute(trigger.sql)

    def _migrate_late_apps(self) -> None:
        if labels := find_late_apps(connections[self.alias]):
            self._write_message(
                f"Running the existing migrations for {', '.join(labels)}, because their tables "
                f"are missing from {self.alias}."
            )
            run_recorded_migrations(connections[self.alias], labels)

    def _restore_dropped_tables(self) -> None:
        connection = connections[self.alias]
        for label, models in dropped_models(connection).items():
            self._write_message(f"Recreating the tables for {label}, because they were dropped.")
            if has_unapplied_migrations(connection, label):
                self._handle(*self._args, **{**self._options, "app_label": label})
            else:
                create_dropped_tables(connection, models)

    @contextmanager
    def wrap_progress_callback(self, action: str, migration: Any, *, fake: bool) -> Iterator[None]:
        """Wrap Django's progress callback to open and close the context of each migration.

        The context is closed before the callback reports success, so that Django prints "OK" only
        after the migration has been committed.
        """
        if self._lock is not None and action in {"apply_success", "unapply_success"}:
            self._migration_stack.close()
        yield
        if self._lock is not None and action in {"apply_start", "unapply_start"}:
            label = "Applying" if action == "apply_start" else "Unapplying"
            self._start_migration(self._lock, migration, f"  {label} {migration}...", fake=fake)

    def _start_migration(
        self, lock: MigrationLease, migration: Migration, heading: str, *, fake: bool
    ) -> None:
        stack = self._migration_stack
        connection = lock.replication.django.wrapper
        wait_for_reports()
        lock.renew()
        self._commits_at_start = lock.replication.proposer.commit_count
        self._runs_python = not fake and not _is_only_sql(migration.operations)
        self._start_progress(stack, heading, self._tracker.describe, is_heading_written=True)
        stack.enter_context(connection.execute_wrapper(self._tracker))
        stack.enter_context(atomic_migration(connection, migration, fake=fake))

    def _start_progress(
        self,
        stack: ExitStack,
        heading: str,
        describe: Callable[[], tuple[str, str]],
        *,
        is_heading_written: bool = False,
    ) -> None:
        """Show progress until `stack` is closed, unless the verbosity is 0."""
        if self._options["verbosity"] >= 1:
            progress = show_progress(
                self._command.stdout, heading, describe, is_heading_written=is_heading_written
            )
            stack.enter_context(progress)

    def _write_message(self, text: str) -> None:
        if self._options["verbosity"] >= 1:
            self._command.stdout.write(text)

    def _report_lock_holder(self, holder: str) -> None:
        self._command.stderr.write(
            f"{holder} is migrating this database. Waiting for it to finish."
        )


def _is_only_sql(operations: Iterable[Any]) -> bool:
    return all(
        operation.reduces_to_sql and _is_only_sql(getattr(operation, "database_operations", ()))
        for operation in operations
    )


def only_reports(options: dict[str, Any]) -> bool:
    """Return whether `migrate` changes nothing with these options."""
    if options.get("prune"):  # Django handles `--prune` before `--plan` and `--check`.
        return False
    return bool(options.get("plan") or options.get("check_unapplied"))


def _check_database_file(alias: str) -> None:
    """Raise `CommandError` if the database file is inaccessible or has not been adopted.

    The raftnode cannot start in either case, so `migrate` would otherwise fail with a timeout that
    does not explain the cause.
    """
    path = Path(connections[alias].settings_dict["NAME"])
    if problem := database_directory_problem(alias, path.absolute()):
        raise CommandError(problem)
    try:
        instructions = adoption_instructions(path)
    except sqlite3.Error:
        return  # Django will report the unreadable file.
    if instructions:
        raise CommandError(instructions)


def _use_raftnode_temp_directory() -> None:
    """Store SQLite's temporary files under `DATA_DIR`, because `/tmp` may be read-only.

    SQLite needs temporary files to sort the keys of a large index.
    """
    directory = get_settings().data_dir
    # Tests run without a raftnode, so the directory may not exist.
    if directory.is_dir():
        set_sqlite_temp_directory(directory)


def find_late_apps(connection: BaseDatabaseWrapper) -> list[str]:
    """Return the sharded apps that have recorded migrations but no tables in this shard.

    Django records every migration as applied in every database, even if the router prevented it
    from running there. `migrate` alone would therefore never create the tables of such an app in
    the shards.
    """
    recorded = {label for label, _ in MigrationRecorder(connection).applied_migrations()}
    # Check the current models first. That is cheap and almost always rules out every app.
    labels = _apps_without_tables(connection, apps, recorded.intersection(sharded_apps()))
    if not labels:
        return []
    state, migrations = _recorded_migrations(connection)
    for migration in migrations:
        migration.mutate_state(state, preserve=False)
    return _apps_without_tables(connection, state.apps, labels)


def run_recorded_migrations(connection: BaseDatabaseWrapper, labels: list[str]) -> None:
    """Run the recorded migrations of the given apps in a single transaction."""
    state, migrations = _recorded_migrations(connection)
    with schema_transaction(connection):
        for migration in migrations:
            if migration.app_label in labels:
                with connection.schema_editor() as editor:
                    state = migration.apply(state, editor)
            else:
                migration.mutate_state(state, preserve=False)


def _recorded_migrations(connection: BaseDatabaseWrapper) -> tuple[ProjectState, list[Migration]]:
    """Return the initial project state and the recorded migrations in dependency order."""
    executor = MigrationExecutor(connection)
    loader = executor.loader
    plan = executor.migration_plan(loader.graph.leaf_nodes(), clean_start=True)
    migrations = [
        migration
        for migration, _ in plan
        if (migration.app_label, migration.name) in loader.applied_migrations
    ]
    return ProjectState(real_apps=loader.unmigrated_apps), migrations


def _apps_without_tables(
    connection: BaseDatabaseWrapper, registry: Apps, labels: Iterable[str]
) -> list[str]:
    tables = set(connection.introspection.table_names(include_views=True))
    metas = [
        model._meta
        for model in registry.get_models()
        if model._meta.can_migrate(connection)
        and router.allow_migrate_model(connection.alias, model)
    ]
    apps_with_models = {meta.app_label for meta in metas}
    apps_with_tables = {meta.app_label for meta in metas if meta.db_table in tables}
    return sorted(apps_with_models.intersection(labels) - apps_with_tables)
