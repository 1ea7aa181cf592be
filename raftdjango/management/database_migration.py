"""Runs Django's `migrate` for one database, under the migration lock.

Each migration is committed together with its record, and the command waits for that commit for as
long as the nodes need to apply it. The state is kept here and not on the command, because the
command may also be an instance of another app's class, whose attributes are unknown.
"""

from __future__ import annotations

import math
import sqlite3
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from django.core.management.base import CommandError
from django.db import connections

from raftdjango.client.local_database import adoption_instructions
from raftdjango.conf import database_directory_problem, get_settings, is_shard
from raftdjango.exceptions import (
    ClusterUnavailable,
    CommitUncertain,
    MigrationLockLost,
    TransactionConflict,
)
from raftdjango.management.late_apps import late_apps, run_recorded_migrations
from raftdjango.management.migration_lease import migration_lock
from raftdjango.management.migration_progress import Activity, showing_progress
from raftdjango.management.migration_transaction import with_its_record
from raftdjango.management.missing_tables import (
    create_dropped_tables,
    dropped_models,
    has_unapplied_migrations,
)
from raftdjango.transaction import transaction_mode

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from django.core.management.base import BaseCommand
    from django.db.migrations import Migration

    from raftdjango.backends.sqlite3.replication import Replication
    from raftdjango.management.migration_lease import MigrationLease

ATTEMPTS = 3
"""How often a migration is tried if it loses the write lock, as it does when the leader changes."""
LOST = (
    "The migrations reported as OK above are done. One without an OK was undone, unless it is "
    "marked atomic = False. Run migrate again."
)
FENCED_OFF = (
    "The migrations reported as OK above are done. The last one was undone; if it is marked atomic = False, "
    "the steps before the lock was lost are done. Run migrate again: it does what is left."
)
UNCERTAIN = (
    "The migrations reported as OK above are done. The nodes may still apply one without an OK, "
    "and then they record it too, unless it is marked atomic = False. Run migrate again once this "
    "machine's raftnode is ready: it does what is left."
)
AGAIN = "\n  Another transaction came first; nothing was written, trying again. It said: {error}"


class DatabaseMigration:
    """One run of `migrate` for the database in `options`.

    `handle` is the method of the next command class, which applies the migrations.
    """

    _commits: int
    """How many commits this connection had made before the running migration began."""
    _running: ExitStack
    """What encloses the running migration: its transaction, and the display of its progress."""
    _activity: Activity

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
        """Take the migration lock and migrate. A command that only shows its plan needs no lock."""
        options = self._options
        replication = getattr(connections[self.alias], "replication", None)
        if replication is None:
            return self._handle(*self._args, **options)
        file = Path(connections[self.alias].settings_dict["NAME"])
        # A file that was not adopted keeps the raftnode from starting, so say that instead of
        # timing out.
        if problem := database_directory_problem(self.alias, file.absolute()) or _not_adopted(file):
            raise CommandError(problem)
        only_looks = options.get("plan") or options.get("check_unapplied")
        if only_looks and not options.get("prune"):  # Django prunes first.
            return self._handle(*self._args, **options)
        try:
            with ExitStack() as stack:
                with ExitStack() as waiting:
                    self._show(waiting, "Waiting for the migration lock...", lambda: ("", ""))
                    lock = migration_lock(replication, on_wait=self._say_wait)
                    self._lock = stack.enter_context(lock)
                return self._migrate(replication)
        except TransactionConflict as error:
            raise CommandError(f"{error}\n{LOST}") from error
        except MigrationLockLost as error:
            raise CommandError(f"{error}\n{FENCED_OFF}") from error
        except CommitUncertain as error:
            raise CommandError(f"{error}\n{UNCERTAIN}") from error
        except ClusterUnavailable as error:
            raise CommandError(f"{error}\n{LOST}" if self._lock else str(error)) from error

    def _migrate(self, replication: Replication) -> Any:
        """Migrate, and try again after a conflict in a migration that has written nothing."""
        _use_temporary_folder_of_raftnode()
        self._activity = Activity(replication)
        for attempt in range(1, ATTEMPTS + 1):
            self._commits = -1
            try:
                with (
                    transaction_mode("IMMEDIATE", self.alias, timeout=math.inf),
                    replication.transaction.local.migrating(),
                    ExitStack() as self._running,
                ):
                    return self._attempt()
            except TransactionConflict as error:
                # If SQLite has rolled back, as on a full disk, it would only do so again.
                is_last = attempt == ATTEMPTS or isinstance(error.__cause__, sqlite3.Error)
                if is_last or replication.proposer.commits != self._commits:
                    raise
                self._command.stderr.write(AGAIN.format(error=error))
            except KeyboardInterrupt:
                if self._commits >= 0:
                    self._command.stderr.write(f"\nInterrupted. {UNCERTAIN}")
                raise
        raise AssertionError("unreachable")  # pragma: no cover

    def _attempt(self) -> Any:
        options = self._options
        if is_shard(self.alias) and not options.get("fake"):
            self._add_late_apps()
        output = self._handle(*self._args, **options)
        if not any(options.get(name) for name in ("app_label", "fake", "prune")):
            self._restore_dropped_tables()
        return output

    def _add_late_apps(self) -> None:
        if labels := late_apps(connections[self.alias]):
            self._say(
                f"Running the earlier migrations of {', '.join(labels)}, since {self.alias} has "
                "none of the tables."
            )
            run_recorded_migrations(connections[self.alias], labels)

    def _restore_dropped_tables(self) -> None:
        connection = connections[self.alias]
        for label, models in dropped_models(connection).items():
            self._say(f"Creating the tables of {label} again, because they have been dropped.")
            if has_unapplied_migrations(connection, label):
                self._handle(*self._args, **{**self._options, "app_label": label})
            else:
                create_dropped_tables(connection, models)

    @contextmanager
    def reporting(self, action: str, migration: Any, *, fake: bool) -> Iterator[None]:
        """Enclose a report of Django's executor, which marks where a migration begins or ends."""
        if self._lock is not None and action in {"apply_success", "unapply_success"}:
            self._running.close()
        yield
        if self._lock is not None and action in {"apply_start", "unapply_start"}:
            verb = "Applying" if action == "apply_start" else "Unapplying"
            self._begin(self._lock, migration, f"  {verb} {migration}...", fake=fake)

    def _begin(
        self, lock: MigrationLease, migration: Migration, heading: str, *, fake: bool
    ) -> None:
        running, connection = self._running, lock.replication.django.wrapper
        lock.renew()
        self._commits = lock.replication.proposer.commits
        self._show(running, heading, self._activity.describe, is_written=True)
        running.enter_context(connection.execute_wrapper(self._activity))
        running.enter_context(with_its_record(connection, migration, fake=fake))

    def _show(
        self,
        stack: ExitStack,
        heading: str,
        describe: Callable[[], tuple[str, str]],
        *,
        is_written: bool = False,
    ) -> None:
        """Show progress until the stack is closed, unless the verbosity is 0."""
        if self._options["verbosity"] >= 1:
            stack.enter_context(
                showing_progress(self._command.stdout, heading, describe, is_written=is_written)
            )

    def _say(self, text: str) -> None:
        if self._options["verbosity"] >= 1:
            self._command.stdout.write(text)

    def _say_wait(self, holder: str) -> None:
        self._command.stderr.write(
            f"{holder} is migrating this database; waiting for it to finish."
        )


def _use_temporary_folder_of_raftnode() -> None:
    """SQLite sorts the keys of a large index in temporary files, and `/tmp` may be read-only."""
    directory = get_settings().data_dir
    if directory.is_dir():  # Tests need no raftnode, and run on systems that lack its modules.
        from raftdjango.node.resources import keep_temporary_files_in

        keep_temporary_files_in(directory)


def _not_adopted(file: Path) -> str | None:
    try:
        return adoption_instructions(file)
    except sqlite3.Error:
        return ""  # Django will report the unreadable file.
